"""A recovery at a member that loses its majority for a moment."""

import os
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES
from aspenfs.features.client_mounts.tree.files import RemoteFile, RemoteFiles
from aspenfs.features.client_mounts.tree.inodes import RemoteInode, RemoteInodes
from aspenfs.features.client_mounts.tree.recovery import Recovery
from aspenfs.vfs.ledger import plain_table
from aspenfs.vfs.lock_table import END_MAX, Lock


def test_a_reopen_without_a_quorum_is_repeated_and_costs_no_lock() -> None:
    reopens = [errors.NoQuorum("an election"), None]

    def answer(call, is_first):
        if call.name == "reopen":
            call.error = reopens.pop(0)
            call.done(call)
        elif call.name == "reclaim" and reopens:
            call.error = errors.BadHandle("not open")
        else:
            call.result = (2, b"new", None, True) if call.name == "recover" else 0
        return Mock(wait=trio.lowlevel.checkpoint)

    def connect():
        files.resume((), ())
        return trio.run(Recovery(files).run, b"mount", (1, b"old"))

    files = RemoteFiles(Mock(start=answer, waiting=list, now_s=float), plain_table, Mock())
    inode = RemoteInode(RemoteInodes(FILES, Mock(inode_of=int)), 5, b"ticket")
    files.add(file := RemoteFile(files, inode, 1, os.O_RDWR))
    files.held[file.key] = held = (Lock(0, 7, True, True, 0, END_MAX, file.number, 0, 0),)
    with pytest.raises(errors.NoQuorum):
        connect()
    assert connect() == (2, b"new")
    assert (reopens, files.held[file.key], files.losses) == ([], held, {})
