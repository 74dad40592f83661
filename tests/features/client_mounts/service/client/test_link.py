"""The changes of a client that wait for a member while their job loses its lock."""

import os
from contextlib import suppress
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES
from aspenfs.features.client_mounts.service.client import credentials_file
from aspenfs.features.client_mounts.service.client.link import MemberLink
from aspenfs.features.client_mounts.tree.files import RemoteFile, RemoteFiles
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.features.client_mounts.tree.tree import RemoteTree
from aspenfs.vfs.ledger import plain_table
from aspenfs.vfs.locks.check import run_guarded
from tests.support.trees.subject import ROOT
from tests.support.trio_loop import in_trio


async def attempt(job_check, change):
    with suppress(errors.LockLost):
        await run_guarded(job_check, change)


@pytest.mark.parametrize("loss", ["never", "before", "meanwhile"])
@pytest.mark.parametrize("name", ["write", "open"])
@in_trio
async def test_a_change_is_sent_to_the_next_member_only_if_its_lock_has_lasted(
    tmp_path, monkeypatch, name, loss
):
    monkeypatch.setattr(credentials_file, "read", lambda path: Mock(login=None))
    link = MemberLink(tmp_path, {}, is_hard=True)
    files = RemoteFiles(link, plain_table, Mock())

    def call_by_path(name, *arguments, check, **_):
        return link.run_call(RemoteCall(name, arguments, check=check))

    remote = Mock(link=link, files=files, call_by_path=call_by_path)
    tree = RemoteTree(FILES, remote, 0, Mock(inode_of=int, ino_offset=0))
    inode = tree._inodes.given(5, b"ticket", 0)
    files.add(file := RemoteFile(files, inode, 1, os.O_RDWR))
    changes = {
        "write": partial(file.write, 0, b"x"),
        "open": partial(tree.open, inode.ino, os.O_WRONLY | os.O_TRUNC, ROOT),
    }
    job_check = Mock(return_value=(), side_effect=errors.LockLost if loss == "before" else None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(attempt, job_check, changes[name])
        await trio.testing.wait_all_tasks_blocked()
        assert [call.name for call in link.waiting()] == ([] if loss == "before" else [name])
        if loss == "meanwhile":
            job_check.side_effect = errors.LockLost
        await link._recover(Mock(), AsyncMock())
        assert [call.name for call in link.waiting()] == ([name] if loss == "never" else [])
        nursery.cancel_scope.cancel()
