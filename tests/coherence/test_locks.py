"""Locks of several hosts: one of them has what it was given, and nobody else, whatever happens to the
others."""

import os
from contextlib import suppress

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.file_locks.delegations import is_delegation
from aspenfs.file_locks.rows import BY_KERNEL, unpack
from aspenfs.limits import SESSION_TTL_MS
from tests.support.coherence.hosts import POLL_S, Host, Hosts, run, together, with_hosts
from tests.support.coherence.locks import CUT_OFF_S, lock, tries
from tests.support.files.volumes import CALLER
from tests.support.sizes import sized
from tests.support.trees.subject import whole
from tests.support.waiting import until

SEEDS = range(sized(2, long=6))
INCREMENTS = sized(4, long=10)  # by each of six owners


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("flock", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_counter_under_a_lock_loses_nothing(seed: int, flock: bool, waits: bool) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"counter", b"0")).ino
        await hosts.everywhere()
        for host in (a, b, c):
            host.mount.sends_flush = seed % 2 == 0

        async def count(host: Host, owner: int) -> None:
            file = await host.tree.open(ino, os.O_RDWR, CALLER)
            for _ in range(INCREMENTS):
                while True:
                    with suppress(errors.WouldBlock):
                        await host.tree.lock(ino, lock(owner, flock=flock), waits=waits)
                        break
                    await trio.sleep(0.001)
                number = int(await whole(file)) + 1
                await file.write(0, b"%d" % number)
                await host.tree.unlock(ino, lock(owner, flock=flock))
            await file.release()

        await together(
            *[lambda host=host, owner=owner: count(host, owner) for host in (a, b, c) for owner in (1, 2)]
        )
        await hosts.everywhere()
        assert await a.mounted.read(b"counter") == b"%d" % (6 * INCREMENTS)
        # Only the last host's delegation may be left, and it is given back before a session could end.
        for _, row in hosts.rows(layout.LOCK_PREFIX):
            _, locks = unpack(0, row.value)
            assert all(map(is_delegation, locks))
        await until(lambda: not list(hosts.rows(layout.LOCK_PREFIX)), SESSION_TTL_MS / 1000)

    with_hosts(test, seed)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("readers", [False, True])
def test_everybody_has_his_turn_while_others_lock_without_a_pause(seed: int, readers: bool) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"f", b"")).ino
        turns = 0

        async def greedy(owner: int) -> None:
            nonlocal turns
            mine = lock(owner, write=not readers)
            while turns < 1000:
                await a.tree.lock(ino, mine, waits=True)
                turns += 1
                await trio.sleep(hosts.random.uniform(0, 0.02))
                await a.tree.unlock(ino, mine)

        async with trio.open_nursery() as nursery:
            for owner in (1, 2, 3):
                nursery.start_soon(greedy, owner)
            await until(lambda: turns > 5, pause_max_s=POLL_S)
            before = turns
            await b.tree.lock(ino, lock(), waits=True)
            assert turns - before < 10
            nursery.cancel_scope.cancel()

    with_hosts(test, seed)


@pytest.mark.parametrize("how", ["kill", "unmount"])
def test_the_locks_of_a_host_that_is_gone_are_free(how: str) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"f", b"")).ino
        await a.tree.lock(ino, lock(), waits=False)
        assert not await tries(b, ino, lock())
        hosts.hosts.remove(a)
        began = trio.current_time()
        if how == "unmount":
            await a.unmount()
        a.kill()
        await b.tree.lock(ino, lock(), waits=True)
        # After an unmount, the waiter may have to wait for the next round of upkeep.
        assert trio.current_time() - began < (1 if how == "unmount" else SESSION_TTL_MS / 1000 + 1)

    with_hosts(test)


@pytest.mark.parametrize("seed", SEEDS)
def test_an_interrupted_request_leaves_nothing_behind(seed: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"f", b"")).ino
        await b.tree.lock(ino, lock(write=False, end=9), waits=False)
        for _ in range(20):
            assert await tries(a, ino, lock(start=10))
            with trio.move_on_after(hosts.random.uniform(0, 0.02)) as scope:
                await b.tree.lock(ino, lock(), waits=True)
            await a.tree.unlock(ino, lock())
            if scope.cancelled_caught:
                await trio.sleep(0.1)
                mine = [one for _, one in b.tree.locks.all() if one.host == 2]
                assert [(one.start, one.end, one.is_exclusive, one.turn) for one in mine] == [
                    (0, 9, False, 0)
                ]
            else:
                await b.tree.lock(ino, lock(write=False, end=9), waits=False)
                await b.tree.unlock(ino, lock(start=10))

    with_hosts(test, seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_of_processes_that_wait_for_each_other_one_is_refused(seed: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        files = [(await a.mounted.create(b"%d" % n, b"")).ino for n in range(3)]
        await hosts.everywhere()

        async def first_and_then(at: int, host: Host) -> None:
            await host.tree.lock(files[at], lock(), waits=True)
            await trio.sleep(0.05)
            try:
                await host.tree.lock(files[(at + 1) % 3], lock(), waits=True)
                await host.tree.unlock(files[(at + 1) % 3], lock())
            finally:
                await host.tree.unlock(files[at], lock())

        results = await together(
            *[lambda at=at, host=host: first_and_then(at, host) for at, host in enumerate((a, b, c))]
        )
        assert [type(result) for result in results if result].count(errors.WouldDeadlock) == 1
        await trio.sleep(1)
        assert list(hosts.rows(layout.LOCK_PREFIX)) == []

    with_hosts(test, seed)


def test_of_those_who_find_the_circle_at_the_same_time_one_gives_way() -> None:
    async def test(hosts: Hosts, *three: Host) -> None:
        files = [(await three[0].mounted.create(b"%d" % n, b"")).ino for n in range(3)]
        await hosts.everywhere()
        for ino, host in zip(files, three, strict=True):
            await host.tree.lock(ino, lock(), waits=True)
        await hosts.everywhere()
        for host in three:
            host.store.paused = True
        length = len(hosts.log)

        async def second(at: int) -> None:
            try:
                await three[at].tree.lock(files[(at + 1) % 3], lock(), waits=True)
            finally:
                await three[at].tree.unlock(files[at], lock())

        async def go_on() -> None:
            await until(lambda: len(hosts.log) >= length + 3, pause_max_s=POLL_S)
            for host in three:
                host.store.leap()

        results = await together(go_on, *[lambda at=at: second(at) for at in range(3)])
        assert [type(result) for result in results if result] == [errors.WouldDeadlock]

    with_hosts(test)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_host_that_was_cut_off_writes_nothing_under_the_locks_that_it_had(seed: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"f", b"old")).ino
        file = await a.tree.open(ino, os.O_RDWR, CALLER)
        a.mount.sends_flush = seed % 2 == 0
        await a.tree.lock(ino, lock(), waits=False)
        a.store.cut, a.store.belated = True, []
        async with trio.open_nursery() as nursery:

            async def write() -> None:
                with suppress(errors.AspenError):
                    await file.write(0, b"late")

            nursery.start_soon(write)
            await trio.sleep(hosts.random.uniform(0, 1))
            await b.tree.lock(ino, lock(), waits=True)
            theirs = await b.tree.open(ino, os.O_RDWR, CALLER)
            a.store.go_on()
            await trio.sleep(2)
            assert await whole(theirs) == b"old"
            await theirs.write(0, b"new")
        with pytest.raises(errors.LockLost):
            await file.write(0, b"later")
        await theirs.sync(False)
        assert await whole(theirs) == b"new"
        await b.tree.unlock(ino, lock())
        await a.tree.lock(ino, lock(), waits=True)
        file.lock_granted()
        with suppress(errors.AspenError):  # what became of the late one is told once
            await file.sync(False)
        await file.write(0, b"again")
        await file.sync(False)
        await hosts.everywhere()
        assert await b.mounted.read(b"f") == b"again"

    with_hosts(test, seed)


def test_a_host_that_comes_back_has_the_locks_that_nobody_took() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"f", b"")).ino
        await a.tree.lock(ino, lock(), waits=False)
        before = a.tree.orphans.session.created
        a.store.cut = True
        await trio.sleep(CUT_OFF_S)
        a.store.go_on()
        await until(lambda: a.tree.orphans.session.created > before, pause_max_s=POLL_S)
        await a.volume.fences.wait_for_reclaims()
        assert not await tries(b, ino, lock())

    with_hosts(test)


def test_locks_of_a_host_that_was_alone_are_there_before_others_get_any() -> None:
    async def main(hosts: Hosts) -> None:
        hosts.alone = True
        a = await hosts.host(1)
        files = [(await a.mounted.create(b"%d" % n, b"")).ino for n in range(30)]
        length = len(hosts.log)
        for ino in files:
            await a.tree.lock(ino, lock(), waits=False)
        await a.tree.unlock(files[0], lock())
        assert len(hosts.log) == length, "they are kept in memory"
        hosts.alone = False
        a.mount.sends_flush = True
        b = await hosts.host(2)
        assert (
            await together(*[lambda ino=ino: tries(b, ino, lock()) for ino in files]) == [True] + [False] * 29
        )
        assert not await tries(a, files[0], lock())
        hosts.alone = True  # and again: from now on they stay in rows
        await a.tree.unlock(files[1], lock())
        await a.tree.lock(files[1], lock(), waits=False)
        assert [host for host, _ in hosts.rows(layout.lock_prefix(files[1]))]
        hosts.alone = False

    run(main)


def test_where_a_kernel_keeps_locks_for_itself_others_get_none() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino = (await a.mounted.create(b"f", b"")).ino
        await a.tree.locks.tables.declare(BY_KERNEL)
        with pytest.raises(errors.NoLocks):
            await tries(b, ino, lock())
        await a.tree.locks.end()
        assert await tries(b, ino, lock())

    with_hosts(test)
