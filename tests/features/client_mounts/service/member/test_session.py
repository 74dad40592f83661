"""The bounds of a session's open files and locks. `--long` reaches them on a real member, too."""

from contextlib import nullcontext
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.features.client_mounts.core.export import ExportPath
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.handlers import content, dispatch, opens
from aspenfs.features.client_mounts.service.member.session import LOCKS_MAX, Opened, Session
from aspenfs.vfs.locks.table import Lock, without_range
from aspenfs.vfs.tree import OpenFile


def opened(number: int) -> Opened:
    return Opened(ExportPath(b"files", True), number, 0, OpenFile(), fh=number)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_loss_is_reported_again_if_its_answer_may_have_ended_with_the_connection(is_resumed: bool) -> None:
    session = Session(Mock(), b"key", b"salt", 1)
    session.grant, session.user, session.handles[1] = Mock(), Mock(), opened(1)
    session.handles[1].target.sync = AsyncMock(side_effect=[errors.Lost(), None, None])
    call = ClientCall(session, Mock(), Mock(), Mock(), Mock())
    with pytest.raises(errors.Lost):
        trio.run(content.fsync, call, 1, False)
    if is_resumed:
        trio.run(opens.reopen, call, None, 1, 0)
        with pytest.raises(errors.Lost):
            trio.run(content.fsync, call, 1, False)
    trio.run(content.fsync, call, 1, False)


def test_opens_under_way_count_as_open_files(caplog) -> None:
    session = Session(Mock(), b"key", b"salt", 1)
    session.grant = Mock(**{"stored.export.open_files": 9000})
    session.handles.update(dict.fromkeys(range(8999), opened(1)))
    for _ in range(2):  # a failure gives its room back
        with pytest.raises(errors.TooManyFiles), session.opening(), session.opening():
            pass
    with session.opening():
        assert caplog.text.count("may open only 9000 files") == 1


@pytest.mark.parametrize("files", [1, LOCKS_MAX // limits.LOCKS_MAX])
def test_an_unlock_splits_no_range_beyond_the_bound_of_a_file_or_a_session(files: int) -> None:
    session = Session(None, b"key", b"salt", 1)
    table = tuple(Lock(0, 1, False, True, 9 * at, 9 * at + 5, 1, 0, 0) for at in range(limits.LOCKS_MAX))
    for number in range(files):
        session.note_locks(opened(number), lambda _: table)
    unlock = partial(without_range, owner=table[0])
    with pytest.raises(errors.NoLocks, match="a file" if files == 1 else "this client"):
        session.note_locks(opened(0), partial(unlock, start=2, end=2), may_grow=False)
    session.note_locks(opened(0), partial(unlock, start=0, end=5), may_grow=False)
    session.check_lock_room()


@pytest.mark.parametrize("others", [0, 1])
def test_a_read_waits_for_the_commit_only_if_another_program_may_have_written(others: int) -> None:
    session = Session(Mock(), b"key", b"salt", 1)
    session.grant, session.user, session.slots = Mock(), Mock(), Mock(done={})
    file = session.handles[1] = opened(1)
    file.target.read, files = AsyncMock(return_value=b"new"), session.member.files.tree
    session.open_counts[file.number], files.open_files.counts = 1, {file.ino: 1 + others}
    files.volume.delegations.wait_committed = AsyncMock(side_effect=errors.Lost())
    files.store.alone, wire = False, Mock(arguments=(1, 0, 3))
    wire.name = "read"
    with pytest.raises(errors.Lost) if others else nullcontext():
        assert trio.run(dispatch.run, ClientCall(session, Mock(), Mock(), Mock(), wire)) == b"new"
