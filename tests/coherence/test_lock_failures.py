"""Lock requests that fail or are refused: they leave no lock behind, and grant none to another process."""

from collections.abc import Awaitable, Callable
from functools import partial
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.file_locks import rows as lock_rows
from aspenfs.limits import LOCKS_MAX
from aspenfs.state_machine.types import put
from aspenfs.vfs.locks.table import Lock
from tests.support.coherence.hosts import POLL_S, Host, Hosts, run, with_hosts
from tests.support.coherence.locks import (
    CUT_OFF_S,
    INO,
    OTHER_INO,
    keep_session,
    lock,
    start_waiting,
    table,
    take_lapsed,
    tries,
)
from tests.support.files.volumes import losing_races
from tests.support.trees.subject import Mounted
from tests.support.waiting import until


async def hold_with_a_fast_clock(host: Host) -> None:
    """Locks INO and leaves a flock request waiting, with a turn that later turns count on from."""
    host.volume.now = lambda: host.hosts.clock.time_ns() + 5 * 10**9
    assert await tries(host, INO, lock())
    assert await tries(host, INO, lock(2, flock=True))
    host.tasks.spawn(partial(host.tree.lock, INO, lock(3, flock=True), waits=True))
    await trio.sleep(1)


def test_a_request_that_commits_after_its_timeout_is_released() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        assert await tries(a, OTHER_INO, lock())
        keep_session(hosts, a, c)
        a.store.cut, a.store.belated = True, []
        with pytest.raises(errors.NoLocks):
            await a.tree.lock(INO, lock(), waits=False)
        await trio.sleep(1)
        a.store.go_on()
        await trio.sleep(CUT_OFF_S)
        assert await tries(b, INO, lock())

    with_hosts(test)


def test_undoing_a_lost_request_spares_another_with_the_same_turn() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await hold_with_a_fast_clock(c)
        keep_session(hosts, a, c)
        a.store.cut = True
        on_a, on_b = start_waiting(a), start_waiting(b)
        await trio.sleep(1)
        a.store.go_on()
        await trio.sleep(CUT_OFF_S)
        assert (on_a, on_b) == ([], [])
        assert table(c) == [(3, False), (2, True), (1, True)]

    with_hosts(test)


def test_a_granted_request_returns_although_its_turn_is_in_use_again() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await hold_with_a_fast_clock(c)
        a.store.paused = True
        on_a = start_waiting(a)
        await until(lambda: (1, True) in table(c), pause_max_s=POLL_S)
        await c.tree.unlock(INO, lock())
        on_b = start_waiting(b)
        await until(lambda: (2, True) in table(c), pause_max_s=POLL_S)
        a.store.leap()
        await trio.sleep(1)
        assert (on_a, on_b) == ([None], [])

    with_hosts(test)


@pytest.mark.parametrize("commits_late", [False, True])
def test_a_deadlock_whose_withdrawal_times_out_grants_nothing(commits_late: bool) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        assert await tries(a, OTHER_INO, lock())
        assert await tries(b, INO, lock())
        start_waiting(b, OTHER_INO)
        keep_session(hosts, a, c)
        await trio.sleep(1)
        a.store.paused = True
        on_a = start_waiting(a)
        await until(lambda: (1, True) in table(c), pause_max_s=POLL_S)
        a.store.catch_up()
        a.store.cut, a.store.belated = True, [] if commits_late else None
        await trio.sleep(CUT_OFF_S)
        a.store.go_on()
        await trio.sleep(CUT_OFF_S)
        assert [type(result) for result in on_a] == [errors.WouldDeadlock]
        assert table(c) == [(2, False)]

    with_hosts(test)


def test_a_waiting_request_queues_again_after_its_session_has_ended() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        assert await tries(b, INO, lock())
        on_a = start_waiting(a)
        await trio.sleep(1)
        await c.store.lease_revoke(a.tree.orphans.session.lease)
        assert table(c) == [(2, False)]
        await trio.sleep(2)
        assert table(c) == [(2, False), (1, True)]
        assert on_a == []
        await b.tree.unlock(INO, lock())
        await trio.sleep(1)
        assert (on_a, table(c)) == ([None], [(1, False)])

    with_hosts(test)


def test_a_node_without_a_majority_refuses_its_first_lock() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        a.store.cut = True
        with pytest.raises(errors.NoLocks, match="cannot reach a quorum"):
            await a.tree.lock(INO, lock(), waits=False)

    with_hosts(test)


@pytest.mark.parametrize(
    ("rows", "error", "text"),
    [
        (lambda session: {2: b"\2"}, errors.NotSupported, "format 2"),
        (
            lambda session: {2: lock_rows.pack(session, [lock(n, end=0) for n in range(LOCKS_MAX)])},
            errors.NoLocks,
            "locked ranges",
        ),
    ],
)
def test_a_blocking_request_fails_at_a_limit_or_an_unknown_format(
    rows: Callable[[int], dict[int, bytes]], error: type[Exception], text: str
) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        values = rows(b.tree.orphans.session.created)
        await a.store.txn([], [put(layout.lock_key(INO, node), value) for node, value in values.items()])
        with pytest.raises(error, match=text):
            await a.tree.lock(INO, lock(start=1), waits=True)
        await trio.sleep(1)
        assert not a.tree.may_have_locks(INO)

    with_hosts(test)


def test_one_host_too_many_is_refused_and_the_others_can_still_unlock():
    async def test(hosts, a, b, c):
        shared = lock(write=False)
        assert [await tries(host, INO, shared) for host in (a, b)] == [True, True]
        with pytest.raises(errors.NoLocks, match=r"too many hosts have locks.*the limit is 2"):
            await tries(c, INO, shared)
        assert await tries(b, INO, lock(2, write=False))
        await a.tree.unlock(INO, shared)
        assert await tries(c, INO, shared)

    with patch.object(lock_rows, "LOCK_HOSTS_MAX", 2):
        with_hosts(test)


def test_a_lock_on_a_key_shows_on_other_nodes_and_fences_writes() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        here, there = [
            Mounted(KVTree(store=host.store, clock=hosts.clock, locks=host.tree.locks)) for host in (a, b)
        ]
        ino = (await here.create(b"key")).ino
        file = await here.open(b"key")

        async def blocking() -> Lock | None:
            await hosts.everywhere()
            return there.tree.blocking_lock((await there.stat(b"key")).ino, lock())

        await here.tree.lock(ino, lock(), waits=False)
        await file.write(0, b"locked")
        holder = await blocking()
        assert holder is not None
        assert holder.host == 1
        await here.tree.unlock(ino, lock())
        assert await blocking() is None
        await here.tree.lock(ino, lock(), waits=False)
        a.store.cut = True
        await trio.sleep(CUT_OFF_S)
        await take_lapsed(b)
        a.store.go_on()
        for _ in ("before the node has seen the loss", "after it"):
            with pytest.raises(errors.LockLost):
                await file.write(0, b"lost")
            await trio.sleep(1)
        assert await there.read(b"key") == b"locked"

    with_hosts(test)


def test_no_lock_is_granted_until_a_node_that_was_alone_has_published_its_own() -> None:
    async def test(hosts: Hosts) -> None:
        hosts.alone = True
        a = await hosts.host(1)
        assert await tries(a, INO, lock())
        hosts.alone = a.rounds = False
        b = await hosts.host(2)
        pauses = patch.object(b.tasks, "pause", partial(trio.sleep, 0.1))  # fewer turns of the loop
        with pauses, pytest.raises(errors.NoLocks, match="node 1"):
            await b.tree.lock(INO, lock(), waits=False)
        await a.tree.locks.publish()
        assert not await tries(b, INO, lock())
        assert await tries(b, OTHER_INO, lock())

    run(test)


def test_a_release_that_a_full_disk_refuses_on_a_node_alone_is_repeated() -> None:
    async def test(hosts: Hosts) -> None:
        a = await hosts.host(1)
        assert await tries(a, INO, lock())
        hosts.alone = True
        with patch.object(a.volume, "txn", side_effect=errors.NoSpace("full")):
            await a.tree.unlock(INO, lock())
        assert table(a) == [(1, False)]
        await trio.sleep(1)
        assert table(a) == []

    run(test)


def test_a_request_that_loses_every_race_is_refused() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        with losing_races(a.volume), pytest.raises(errors.NoLocks, match="too many concurrent changes"):
            await a.tree.lock(INO, lock(), waits=False)
        assert await tries(b, INO, lock())

    with_hosts(test)


def test_an_unexpected_error_fails_one_request_and_the_queue_goes_on() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        bug, logged = KeyError("bug"), []

        async def logging(work: Callable[[], Awaitable[None]]) -> None:
            try:
                await work()
            except KeyError as error:
                logged.append(error)

        with patch.object(a.tasks, "spawn", lambda work: hosts.nursery.start_soon(logging, work)):
            with patch.object(a.volume, "txn", side_effect=bug), pytest.raises(errors.NoLocks, match="bug"):
                await a.tree.lock(INO, lock(), waits=True)
            assert await tries(a, INO, lock(2))
        assert logged == [bug]

    with_hosts(test)


def test_a_key_is_written_while_its_first_lock_is_under_way() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        at = Mounted(KVTree(store=a.store, clock=hosts.clock, locks=a.tree.locks))
        ino = (await at.create(b"key")).ino
        assert await tries(a, INO, lock())  # raises the level
        a.store.paused = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(at.tree.lock, ino, lock(), waits=False))
            await until(lambda: at.tree.may_have_locks(ino), pause_max_s=POLL_S)
            nursery.start_soon(at.append, b"key", b"data")
            await trio.sleep(1)
            a.store.go_on()
        assert await at.read(b"key") == b"data"

    with_hosts(test)
