"""A call that began under a lock and waits through a partition changes nothing once the lock is lost."""

import os
from collections.abc import Awaitable, Callable

import pytest
import trio

from aspenfs import errors
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.vfs.tree import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, OpenFile, SetAttr, Tree
from tests.support.coherence.hosts import Hosts, run, together
from tests.support.coherence.locks import lock
from tests.support.trees.subject import ROOT, Mounted

Call = Callable[[Tree, int, OpenFile], Awaitable[object]]
CALLS: dict[str, Call] = {
    "write": lambda tree, ino, file: file.write(0, b"late", False, True),
    "ftruncate": lambda tree, ino, file: tree.setattr(ino, SetAttr(size=1), ROOT),
    "O_TRUNC": lambda tree, ino, file: tree.open(ino, os.O_WRONLY | os.O_TRUNC, ROOT),
    "fallocate": lambda tree, ino, file: file.allocate(0, 0, 100, False),
    "punch": lambda tree, ino, file: file.allocate(FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 0, 3, False),
    "copy": lambda tree, ino, file: file.copy(0, file, 20, 3, False),
}
CASES = [("files", call) for call in CALLS]
CASES += [("kv", call) for call in ("write", "ftruncate", "O_TRUNC")]


@pytest.mark.parametrize("mode", ["", "wsync", "nowsync"])
@pytest.mark.parametrize(("tree", "call"), CASES)
def test_a_call_that_waits_while_its_lock_is_lost_changes_nothing(tree: str, call: str, mode: str) -> None:
    async def test(hosts: Hosts) -> None:
        a, b = some = [await hosts.host(node, mode=mode) for node in (1, 2)]
        a.mount.sends_flush = True
        here, there = (
            Mounted(KVTree(store=host.store, clock=hosts.clock, locks=host.tree.locks))
            if tree == "kv"
            else host.mounted
            for host in some
        )
        ino = (await here.create(b"f", b"first")).ino
        file = await here.open(b"f")
        await here.tree.lock(ino, lock(flock=mode == "wsync"), waits=False)
        await hosts.everywhere()
        a.store.paused = True
        await there.tree.lock((await there.stat(b"f")).ino, lock(flock=mode == "wsync"), waits=True)
        await there.append(b"f", b" W")
        await b.tree.sync()

        async def heal() -> None:
            await trio.sleep(1)
            a.store.leap()

        async def change() -> None:
            await CALLS[call](here.tree, ino, file)

        results = await together(change, heal)
        assert isinstance(results[0], errors.LockLost)
        await trio.sleep(2)
        assert await there.read(b"f") == b"first W"

    run(test)


def test_a_write_that_follows_a_run_keeps_its_fence_while_it_waits() -> None:
    async def test(hosts: Hosts) -> None:
        a, b = [await hosts.host(node) for node in (1, 2)]
        ino = (await a.mounted.create(b"f", b"first")).ino
        file = await a.mounted.open(b"f")
        await a.tree.lock(ino, lock(), waits=False)
        a.store.paused = True
        await b.tree.lock(ino, lock(), waits=True)

        async def heal() -> None:
            await trio.sleep(1)
            a.store.leap()

        results = await together(*[lambda: file.write(0, b"late")] * 5, heal)
        assert [type(result) for result in results[:5]] == [errors.LockLost] * 5
        assert await b.mounted.read(b"f") == b"first"

    run(test)


@pytest.mark.parametrize("end", ["unlock", "close", "release", "lock", "unlock while cut off"])
@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_lost_lock_stops_new_descriptors_until_its_owner_gives_it_up(tree: str, end: str) -> None:
    """As under `flock file command`, where the command opens the file by itself."""

    async def test(hosts: Hosts) -> None:
        a, b = some = [await hosts.host(node) for node in (1, 2)]
        here, there = (
            Mounted(KVTree(store=host.store, clock=hosts.clock, locks=host.tree.locks))
            if tree == "kv"
            else host.mounted
            for host in some
        )
        ino = (await here.create(b"f", b"first")).ino
        await hosts.everywhere()
        theirs = (await there.stat(b"f")).ino

        async def release_theirs() -> None:
            await trio.sleep(1)
            await there.tree.unlock(theirs, lock())

        async def assert_refused() -> None:
            with pytest.raises(errors.LockLost):
                await here.append(b"f", b" late")
            with pytest.raises(errors.LockLost):
                await here.open(b"f", os.O_WRONLY | os.O_TRUNC)
            with pytest.raises(errors.LockLost):
                await here.set(b"f", SetAttr(size=0))

        await there.tree.lock(theirs, lock(), waits=False)
        await together(
            lambda: here.tree.lock(ino, lock(), waits=True), release_theirs
        )  # the other node grants
        a.store.cut = True
        await there.tree.lock(theirs, lock(), waits=True)
        if end == "unlock while cut off":
            await here.tree.unlock(ino, lock())
        a.store.leap()
        await trio.sleep(15)
        if end == "unlock while cut off":
            await release_theirs()
        else:
            await assert_refused()
            await release_theirs()
            with pytest.raises(errors.WouldBlock):
                await here.tree.lock(ino, lock(2), waits=False)
            with trio.move_on_after(5) as waiting:
                await here.tree.lock(ino, lock(2), waits=True)
            assert waiting.cancelled_caught
            await assert_refused()
        if end in ("close", "release"):
            here.tree.release_locks(ino, **{"owner" if end == "close" else "handle": 1})
        elif end == "lock":
            await here.tree.lock(ino, lock(write=False), waits=False)
        elif end == "unlock":
            await here.tree.unlock(ino, lock())
        await here.append(b"f", b" again")
        await b.store.barrier()
        assert await there.read(b"f") == b"first again"

    run(test)


def test_a_lock_whose_session_ends_before_the_reply_is_requested_again() -> None:
    async def test(hosts: Hosts) -> None:
        a, b = [await hosts.host(node) for node in (1, 2)]
        ino = (await a.mounted.create(b"f")).ino

        async def stall() -> None:
            a.store.paused = True
            await b.tree.lock(ino, lock(), waits=True)
            a.store.leap()

        with pytest.raises(errors.WouldBlock):
            await a.tree.locks.lock(ino, lock(), waits=False, readable=stall)

    run(test)


@pytest.mark.parametrize("by_handle", [False, True])
def test_a_lock_is_not_reported_after_its_close_on_the_same_host(by_handle: bool) -> None:
    async def test(hosts: Hosts) -> None:
        a, _ = [await hosts.host(node) for node in (1, 2)]
        ino = (await a.mounted.create(b"f")).ino
        await a.tree.lock(ino, lock(1, end=9), waits=False)
        await a.tree.lock(ino, lock(2, start=10), waits=False)
        assert a.tree.blocking_lock(ino, lock(3, end=9)) is not None
        a.tree.release_locks(ino, **{"handle" if by_handle else "owner": 1})
        assert a.tree.blocking_lock(ino, lock(3, end=9)) is None
        assert a.tree.blocking_lock(ino, lock(3)) is not None

    run(test)
