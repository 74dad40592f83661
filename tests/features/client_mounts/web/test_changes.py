"""A page's change of a file, which a program locks while the page waits."""

import stat
from unittest.mock import AsyncMock, Mock

import pytest

from aspenfs import errors
from aspenfs.features.client_mounts.web.files.changes import Change
from aspenfs.features.client_mounts.web.files.history import PathHistory
from tests.support.trio_loop import in_trio

FILE = Mock(is_file=True, is_folder=False, attr=Mock(mode=stat.S_IFREG | 0o644))


async def replace(change):
    async with change.writing():
        pass


@pytest.mark.parametrize(
    ("act", "locked_during", "left_out"),
    [
        pytest.param(lambda change: change.rename(b"new"), "start", "rename", id="rename"),
        pytest.param(Change.delete, "start", "record", id="delete at once"),
        pytest.param(Change.delete, "record", "unlink", id="delete"),
        pytest.param(replace, "link", "rename", id="replace"),
    ],
)
@in_trio
async def test_a_file_that_is_locked_during_the_last_wait_stays(monkeypatch, act, locked_during, left_out):
    calls = ["start"]

    async def call(name, *arguments):
        calls.append(name)
        if name == "getxattr":
            raise errors.NoAttribute
        return name == "test_lock" and locked_during in calls

    mount = AsyncMock(stamp=id, call=call, call_if=lambda check, *arguments: call(*arguments))
    mount.child.return_value, mount.create_unnamed.return_value = FILE, (Mock(), 1)
    monkeypatch.setattr(PathHistory, "__init__", lambda *_: None)
    monkeypatch.setattr(PathHistory, "record", lambda *_: call("record"))
    with pytest.raises(errors.Conflict, match="has locked"):
        await act(Change(mount, Mock(), (b"notes",), FILE, without_undo=False))
    assert left_out not in calls
