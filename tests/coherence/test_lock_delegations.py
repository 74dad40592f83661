"""A host that locks a file again and again keeps the lock, and no process can tell."""

from functools import partial
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.features.cluster_status.service.lock_status import LockStatus
from aspenfs.features.files.core import layout
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.file_locks.manager import Locks
from aspenfs.file_locks.ports import RECALL_LOCKS
from aspenfs.state_machine.levels import LOWEST_SERVED
from tests.support.coherence.hosts import POLL_S, run, together
from tests.support.coherence.locks import (
    CUT_OFF_S,
    INO,
    OTHER_INO,
    keep_session,
    lock,
    start_waiting,
    table,
    tries,
)
from tests.support.trees.subject import Mounted
from tests.support.waiting import until

SHARED = lock(write=False)
SESSION_S = limits.SESSION_TTL_MS / 1000


def with_hosts(test):
    async def main(hosts):
        three = [await hosts.host(node_id, mode="wsync") for node_id in (1, 2, 3)]
        await three[0].store.require_level(LOWEST_SERVED)
        await hosts.everywhere()
        await test(hosts, *three)

    run(main)


async def keep(host, ino=INO, wanted=None):
    """Locks and unlocks until the host has a delegation."""
    wanted = wanted or lock()
    for _ in range(limits.LOCKS_IN_A_ROW + 1):
        await host.tree.lock(ino, wanted, waits=False)
        await host.tree.unlock(ino, wanted)
    await host.hosts.everywhere()
    assert ino in host.tree.locks.delegations.open


async def commits(hosts, host, wanted):
    """Returns how many commits a lock and its release take."""
    before = len(hosts.log)
    await host.tree.lock(INO, wanted, waits=False)
    await host.tree.unlock(INO, wanted)
    return len(hosts.log) - before


def test_a_kept_lock_needs_no_commit_and_still_excludes_the_processes_of_its_host():
    async def test(hosts, a, b, c):
        await keep(a)
        assert await commits(hosts, a, lock(2, flock=True)) == 0
        assert a.tree.lock_now(INO, lock(), waits=False)
        assert not a.tree.lock_now(INO, lock(2), waits=False)
        assert not await tries(a, INO, lock(2))
        assert a.tree.unlock_now(INO, lock())
        assert not a.tree.may_have_locks(INO)

    with_hosts(test)


def test_hosts_keep_shared_locks_side_by_side_until_one_writes():
    async def test(hosts, *three):
        a, b, c = three
        for host in three:
            await keep(host, wanted=SHARED)
        assert [await commits(hosts, host, SHARED) for host in three] == [0, 0, 0]
        assert not a.tree.lock_now(INO, lock(), waits=False)
        assert c.tree.lock_now(INO, SHARED, waits=False)
        assert not await tries(a, INO, lock())
        await c.tree.unlock(INO, SHARED)
        assert await together(*[partial(tries, host, INO, lock()) for host in (a, b)]) in (
            [True, False],
            [False, True],
        )
        assert not await tries(c, INO, SHARED)

    with_hosts(test)


def test_hosts_that_take_turns_keep_nothing():
    async def test(hosts, a, b, c):
        for _ in range(2 * limits.LOCKS_IN_A_ROW):
            for host in (a, b):
                assert await tries(host, INO, lock())
                await host.tree.unlock(INO, lock())
        assert a.tree.locks.delegations.taken == b.tree.locks.delegations.taken == 0

    with_hosts(test)


@pytest.mark.parametrize("is_linked", [True, False])
@pytest.mark.parametrize("is_held", [True, False])
def test_an_attempt_and_a_test_meet_only_the_locks_of_processes(is_held, is_linked):
    async def test(hosts, a, b, c):
        b.peers.down = set() if is_linked else {1}
        for ino in (INO, OTHER_INO):
            await keep(a, ino)
            assert not is_held or a.tree.lock_now(ino, lock(end=9), waits=False)
        began = trio.current_time()
        assert await tries(b, INO, lock()) is not is_held
        found = await b.tree.test_lock(OTHER_INO, lock())
        assert (found and (found.host, found.end, found.pid)) == ((1, 9, 0) if is_held else None)
        assert trio.current_time() - began < 0.2
        assert b.peers.sent[RECALL_LOCKS] == 2

    with_hosts(test)


def test_a_kept_lock_on_a_key_is_recalled_for_a_test():
    async def test(hosts, a, b, c):
        here, there = [
            Mounted(KVTree(store=host.store, clock=hosts.clock, locks=host.tree.locks)) for host in (a, b)
        ]
        ino = (await here.create(b"key")).ino
        for _ in range(limits.LOCKS_IN_A_ROW + 1):
            await here.tree.lock(ino, lock(), waits=False)
        assert a.tree.locks.delegations.open
        await hosts.everywhere()
        assert (await there.tree.test_lock((await there.stat(b"key")).ino, lock())).owner == 1

    with_hosts(test)


def test_waiting_requests_come_before_the_next_one_of_the_holder():
    async def test(hosts, a, b, c):
        await keep(a)
        assert a.tree.lock_now(INO, lock(2), waits=False)
        for host in (b, c, a):
            start_waiting(host)
            await trio.sleep(0.1)
        await a.tree.unlock(INO, lock(2))
        assert [(found.host, bool(found.turn)) for _, found in a.tree.locks.all()] == [
            (2, False),
            (3, True),
            (1, True),
        ]

    with_hosts(test)


def test_a_deadlock_through_a_lock_in_memory_is_found():
    async def test(hosts, a, b, c):
        await keep(a)
        assert a.tree.lock_now(INO, lock(), waits=False)
        assert await tries(b, OTHER_INO, lock())
        on_a = start_waiting(a, OTHER_INO)
        await trio.sleep(0.1)
        on_b = start_waiting(b)
        await trio.sleep(1)
        assert (on_a, [type(result) for result in on_b]) == ([], [errors.WouldDeadlock])

    with_hosts(test)


def test_an_attempt_waits_for_the_session_of_a_dead_holder_and_succeeds():
    async def test(hosts, a, b, c):
        await keep(a)
        a.kill()
        began = trio.current_time()
        assert await tries(b, INO, lock())
        assert SESSION_S - 5 < trio.current_time() - began < SESSION_S + 1

    with_hosts(test)


def test_an_attempt_gives_up_on_a_silent_holder_whose_session_lasts():
    async def test(hosts, a, b, c):
        await keep(a)
        keep_session(hosts, a, c)
        a.kill()
        with pytest.raises(errors.NoLocks, match="node 1 has not reported its locks on"):
            await tries(b, INO, lock())

    with_hosts(test)


@pytest.mark.parametrize("is_held", [True, False])
def test_a_holder_that_is_cut_off_grants_nothing_and_loses_only_what_is_held(is_held):
    async def test(hosts, a, b, c):
        await keep(a)
        assert not is_held or a.tree.lock_now(INO, lock(end=9), waits=False)
        a.store.cut = True
        assert not a.tree.lock_now(INO, lock(start=10), waits=False)
        with pytest.raises(errors.NoLocks):
            await a.tree.lock(INO, lock(start=10), waits=False)
        await trio.sleep(CUT_OFF_S)
        assert await tries(b, INO, lock())
        a.store.go_on()
        await trio.sleep(CUT_OFF_S)
        assert not a.tree.lock_now(INO, lock(), waits=False)
        assert not await tries(a, INO, lock(2))
        assert a.tree.locks.host.stops_writes([INO]) is is_held

    with_hosts(test)


def test_a_delegation_that_commits_after_its_timeout_is_given_back():
    async def test(hosts, a, b, c):
        for _ in range(limits.LOCKS_IN_A_ROW):
            assert await tries(a, INO, lock(end=9))
        keep_session(hosts, a, c)
        a.store.cut, a.store.belated = True, []
        with pytest.raises(errors.NoLocks):
            await a.tree.lock(INO, lock(start=10), waits=False)
        a.store.go_on()
        await trio.sleep(CUT_OFF_S)
        assert [(found.owner, found.end) for _, found in c.tree.locks.all()] == [(1, 9)]

    with_hosts(test)


def test_after_any_proposal_has_timed_out_the_next_change_is_a_commit():
    async def test(hosts, a, b, c):
        await keep(a)
        a.rounds = False  # or it would end the delegation as idle
        a.store.cut = True
        with pytest.raises(errors.NoQuorum):
            await a.store.txn([], [])
        a.store.go_on()
        assert not a.tree.lock_now(INO, lock(), waits=False)
        assert await commits(hosts, a, lock()) == 2

    with_hosts(test)


def test_an_idle_delegation_is_given_back_with_its_locks():
    async def test(hosts, a, b, c):
        await keep(a)
        await keep(a, OTHER_INO)
        assert a.tree.lock_now(INO, lock(), waits=False)
        await trio.sleep(limits.LOCK_IDLE_MS / 1000 + 1.1)
        assert [(ino, found.owner) for ino, found in c.tree.locks.all()] == [(INO, 1)]

    with_hosts(test)


def test_a_new_state_ends_the_delegations_since_it_may_hide_a_recall():
    async def test(hosts, a, b, c):
        await keep(a)
        a.tree.replaced()
        await trio.sleep(0.1)
        assert list(hosts.rows(layout.LOCK_PREFIX)) == []

    with_hosts(test)


def test_too_many_locks_move_into_the_rows():
    async def test(hosts, a, b, c):
        await keep(a)
        for owner in range(1, limits.DELEGATED_LOCKS_MAX + 2):
            assert await tries(a, INO, lock(owner, write=False))
        await hosts.everywhere()
        assert len(table(c)) == limits.DELEGATED_LOCKS_MAX + 1

    with_hosts(test)


def test_the_status_shows_the_locks_in_memory_and_recalls_nothing():
    async def test(hosts, a, b, c):
        status = LockStatus(c.tree.locks, int, dict)

        async def shown():
            await status.fetch()
            return [(row["state"], row["kind"], row["pid"]) for row in status.rows()]

        await keep(a)
        assert await shown() == []
        assert a.tree.lock_now(INO, lock(7), waits=False)
        assert await shown() == [("held", "fcntl", 7)]
        assert INO in a.tree.locks.delegations.open
        a.kill()
        assert await shown() == [("kept", "any", 0)]

    with_hosts(test)


def test_a_handover_leaves_no_delegation():
    async def test(hosts, a, b, c):
        await keep(a)
        await a.tree.locks.end_delegations()
        assert min([await commits(hosts, a, lock()) for _ in range(2 * limits.LOCKS_IN_A_ROW)]) == 2
        assert list(hosts.rows(layout.LOCK_PREFIX)) == []

    with_hosts(test)


@pytest.mark.parametrize("is_behind", [False, True])
def test_a_successor_has_the_locks_that_were_in_memory(is_behind):
    async def test(hosts, a, b, c):
        await keep(a)
        assert a.tree.lock_now(INO, lock(), waits=False)
        records, session = a.tree.locks.tables.records, a.tree.orphans.session
        if is_behind:  # its state has no lock row yet
            store = a.store
            prefix = layout.lock_prefix(INO)
            revision, read = store.revision, store.range
            store.range = lambda start, end: (
                [] if start == prefix and store.revision == revision else read(start, end)
            )
        with patch.object(a.volume, "table", lambda name, *_: dict(records) if "held" in name else {}):
            a.tree.locks = Locks(a.volume, session, lambda _: a.tree.gate.enter())
        a.volume.delegations.holder.serve_locks(a.tree.locks)
        a.tree.locks.take_over({lock().handle})
        await until(lambda: [found.owner for _, found in c.tree.locks.all()] == [1], pause_max_s=POLL_S)
        assert not await tries(b, INO, lock())

    with_hosts(test)
