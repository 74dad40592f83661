"""Calls that files/ and kv/ refuse: each has its own error and changes nothing."""

import os
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.limits import (
    FILE_BYTES_MAX,
    KEY_BYTES_MAX,
    SYMLINK_BYTES_MAX,
    VALUE_BYTES_MAX,
    XATTR_VALUE_BYTES_MAX,
)
from aspenfs.state_machine.types import absent, delete, put
from aspenfs.vfs.tree import FALLOC_ZERO_RANGE, OpenFile, SetAttr
from aspenfs.vfs.values.paths import CONTINUED, PIECE_BYTES
from tests.support.coherence.locks import lock
from tests.support.files.volumes import Setup, run
from tests.support.trees.subject import ROOT, Mounted, User

GONE = 9999  # an inode that another node has deleted


async def prepared(setup: Setup, name: str) -> SimpleNamespace:
    """A tree with the directory d, the link l and the open file f."""
    tree = setup.tree if name == "files" else KVTree(store=setup.store, clock=setup.clock)
    at = Mounted(tree)
    directory, attr = await at.mkdir(b"d"), await at.create(b"f", b"data", 0o4755)
    await tree.setxattr(attr.ino, b"user.old", b"")
    await at.symlink(b"f", b"l")
    await setup.store.txn([], [put(b"k/long/" + b"a/" * (KEY_BYTES_MAX // 2 - 3) + b"z", b"")])
    return SimpleNamespace(tree=tree, at=at, d=directory.ino, f=attr.ino, file=await at.open(b"f"))


def gone(it: SimpleNamespace) -> Any:
    return it.tree.open_files.new_handle(GONE, os.O_RDWR, User(1000))


Call = Callable[[SimpleNamespace], Awaitable[object]]
REFUSED: dict[str, list[tuple[type[Exception], Call]]] = {
    "files": [
        (
            errors.ArgumentTooLong,
            lambda it: it.tree.setxattr(it.f, b"user.a", bytes(XATTR_VALUE_BYTES_MAX + 1)),
        ),
        (errors.NameTooLong, lambda it: it.at.symlink(b"x" * (SYMLINK_BYTES_MAX + 1), b"new")),
        (errors.NotADirectory, lambda it: it.at.mkdir(b"f/new")),
        (errors.NotFound, lambda it: it.tree.link(GONE, it.d, b"new")),
        (errors.NotPermitted, lambda it: it.at.link(b"d", b"new")),
        (errors.NotPermitted, lambda it: it.tree.attributes.change(it.f, {"mode": 0o777}, owner=1000)),
        (errors.NotSupported, lambda it: it.file.copy(0, OpenFile(), 0, 4, False)),
        (errors.Stale, lambda it: it.tree.readlink(GONE)),
        (errors.Stale, lambda it: it.tree.setattr(GONE, SetAttr(size=0), ROOT)),
        (errors.Stale, lambda it: it.tree.setattr(GONE, SetAttr(mode=0), User(1000))),
        (errors.Stale, lambda it: gone(it).allocate(FALLOC_ZERO_RANGE, 0, 1, True)),
        (errors.Stale, lambda it: gone(it).seek(0, os.SEEK_DATA)),
        (errors.TooLarge, lambda it: it.file.copy(0, it.file, FILE_BYTES_MAX - 1, 4, False)),
    ],
    "kv": [
        (errors.InvalidArgument, lambda it: it.at.rename(b"d", b"long/%value")),
        (errors.LoopDetected, lambda it: it.at.open(b"l")),
        (errors.LoopDetected, lambda it: it.at.write(b"l", b"x")),
        (errors.NameTooLong, lambda it: it.at.symlink(b"x" * (SYMLINK_BYTES_MAX + 1), b"new")),
        (errors.NameTooLong, lambda it: it.at.rename(b"long", b"longer")),
        (errors.NameTooLong, lambda it: it.at.mkdir(b"long/" + b"a/" * 400 + b"x" * PIECE_BYTES + CONTINUED)),
        (errors.NoAttribute, lambda it: it.tree.getxattr(it.tree.root, b"user.a")),
        (errors.NoLocks, lambda it: it.tree.lock(it.f, lock(), waits=False)),
        (errors.Stale, lambda it: it.tree.open(GONE, os.O_RDONLY, ROOT)),
        (errors.TooLarge, lambda it: it.at.set(b"f", SetAttr(size=VALUE_BYTES_MAX + 1))),
    ],
}


@pytest.mark.parametrize(
    ("tree", "error", "call"), [(tree, *row) for tree in REFUSED for row in REFUSED[tree]]
)
def test_a_refused_call_changes_nothing(
    tree: str, error: type[Exception], call: Callable[..., Awaitable[object]]
) -> None:
    async def test(setup: Setup) -> None:
        it = await prepared(setup, tree)
        revision = setup.store.revision
        with pytest.raises(error):
            await call(it)
        assert setup.store.revision == revision

    run(test)


IN_BOTH: dict[str, Call] = {
    "chmod": lambda it: it.at.set(b"d", SetAttr(mode=0o700)),
    "create": lambda it: it.at.create(b"new"),
    "mkdir": lambda it: it.at.mkdir(b"new"),
    "rename": lambda it: it.at.rename(b"f", b"new"),
    "rmdir": lambda it: it.at.rmdir(b"d"),
    "symlink": lambda it: it.at.symlink(b"f", b"new"),
    "truncate": lambda it: it.at.set(b"f", SetAttr(size=1)),
    "unlink": lambda it: it.at.unlink(b"f"),
    "write": lambda it: it.file.write(0, b"x" * 20_000),
}
IN_FILES: dict[str, Call] = {
    **IN_BOTH,
    "fallocate": lambda it: it.file.allocate(FALLOC_ZERO_RANGE, 0, 2, False),
    "link": lambda it: it.at.link(b"f", b"new"),
    "removexattr": lambda it: it.tree.removexattr(it.f, b"user.old"),
    "session": lambda it: it.tree.orphans.round(),
    "setxattr": lambda it: it.tree.setxattr(it.f, b"user.a", b""),
    "tmpfile": lambda it: it.tree.make_unnamed(it.d, 0o600, os.O_RDWR, ROOT),
    "write to a set-user-ID file": lambda it: it.file.write(0, b"x", unprivileged=True),
}


@pytest.mark.parametrize(
    ("tree", "call"), [*(("kv", call) for call in IN_BOTH), *(("files", call) for call in IN_FILES)]
)
def test_a_call_that_loses_every_race_gives_up_and_can_be_repeated(tree: str, call: str) -> None:
    async def test(setup: Setup) -> None:
        it = await prepared(setup, tree)
        txn, never = setup.store.txn, absent(layout.USAGE_KEY)
        setup.store.txn = lambda compares, *rest, **named: txn([never], *rest, **named)  # type: ignore[method-assign]
        with pytest.raises(errors.Conflict):
            await IN_FILES[call](it)
        assert not setup.volume.chunks.pinned
        setup.store.txn = txn  # type: ignore[method-assign]
        await IN_FILES[call](it)

    run(test)


@pytest.mark.parametrize("looked_up", [False, True])
def test_an_open_key_that_was_replaced_without_an_event_is_stale(looked_up: bool) -> None:
    async def test(setup: Setup) -> None:
        it = await prepared(setup, "kv")
        await setup.store.txn([], [delete(b"k/f")])
        await setup.store.txn([], [put(b"k/f", b"new")])
        if looked_up:
            assert (await it.at.stat(b"f")).ino != it.f
        with pytest.raises(errors.Stale):
            await it.file.write(0, b"old")
        assert await it.at.read(b"f") == b"new"

    run(test)
