"""Errors of LMDB and of the disk below it."""

import errno
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import lmdb
import pytest

from aspenfs import errors
from aspenfs.cluster.state import database, read_view
from aspenfs.cluster.transfer.blocks import finish_load
from aspenfs.host import disk


@pytest.fixture
def state(tmp_path: Path) -> Any:
    with closing(database.StateDb(tmp_path / "state", syncing=False)) as opened:
        yield opened


def test_a_failed_sync_or_copy_makes_nothing_durable(
    state: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.apply([], 1)
    failing = Mock(side_effect=lmdb.DiskError("no disk"))
    with monkeypatch.context() as patch:
        patch.setattr(state, "_env", Mock(sync=failing, copy=failing))
        for call in (state.sync, lambda: state.copy_to(tmp_path / "copy")):
            with pytest.raises(errors.SyncFailed, match="no disk"):
                call()
    assert state.durable_index == 0


def test_a_fetched_state_that_reads_back_differently_is_refused(state: Any) -> None:
    with pytest.raises(errors.Corrupt, match="mismatch after reading the state back"):
        finish_load(state, 1, 1, None, bytes(32))
    assert state.durable_index == 0


def test_a_verification_that_was_overtaken_starts_again(state: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    summary = state.verify()
    monkeypatch.setattr(database, "verify_file", Mock(side_effect=[LookupError, summary]))
    assert state.verify() == summary


def test_the_map_does_not_shrink_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb, "Environment", Mock(side_effect=[lmdb.MemoryError("map")] * 40))
    with pytest.raises(lmdb.MemoryError):
        read_view.mapped(str(tmp_path), 1 << 40)


def test_eio_while_loading_onto_a_full_disk_is_no_space(state: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    cut_short: Any = lmdb.Error("a short write")
    cut_short.code = errno.EIO
    monkeypatch.setattr(state, "_env", Mock(begin=Mock(side_effect=cut_short)))
    with pytest.raises(errors.SyncFailed):
        state.load([])
    monkeypatch.setattr(state, "free_bytes", lambda: 0)
    with pytest.raises(errors.NoSpace):
        state.load([])


@pytest.mark.parametrize(
    ("code", "expected"),
    [(errno.EDQUOT, errors.NoSpace), (errno.ENOSPC, errors.NoSpace), (errno.EIO, errors.SyncFailed)],
)
def test_eio_under_a_hidden_quota_is_no_space(
    state: Any, monkeypatch: pytest.MonkeyPatch, code: int, expected: type[Exception]
) -> None:
    cut_short: Any = lmdb.Error("a short write")
    cut_short.code = errno.EIO
    probe = MagicMock()
    probe.__enter__.return_value.write.side_effect = OSError(code, "refused")
    with monkeypatch.context() as patch:
        patch.setattr(state, "_env", Mock(begin=Mock(side_effect=cut_short)))
        patch.setattr(disk.tempfile, "TemporaryFile", Mock(return_value=probe))
        with pytest.raises(expected):
            state.apply([], 1)


@pytest.mark.parametrize("interrupted", ["snapshot", "adopt"])
def test_a_read_view_that_races_with_a_replacement_is_of_the_new_state(
    state: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interrupted: str
) -> None:
    newer, old, indices = database.StateDb(tmp_path / "newer"), state._environment, []
    newer.apply([], 7)

    def read_view() -> None:
        with state.read_view() as found:
            indices.append(found.applied_index)

    def adopt_and_take(_: object) -> Any:
        monkeypatch.undo()
        state.adopt(newer)
        return old.take()

    def retire_and_read(_: object) -> None:
        monkeypatch.undo()
        old.retire()
        read_view()

    if interrupted == "snapshot":
        monkeypatch.setattr(type(old), "take", adopt_and_take)
        read_view()
    else:
        monkeypatch.setattr(type(old), "retire", retire_and_read)
        state.adopt(newer)
    assert indices == [7]
