"""The locks of a client mount outlast its member, and a reclaim never makes or steals one."""

from unittest.mock import AsyncMock

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.features.files.core import layout
from aspenfs.file_locks.parking import GRACE_NS, KEPT_NS, by_age, make_tag, parked, with_tag
from aspenfs.file_locks.timeout import lock_timeout_ms, set_lock_timeout
from aspenfs.state_machine.levels import LOWEST_SERVED
from tests.support.coherence.hosts import run
from tests.support.coherence.locks import INO, lock, start_waiting, table, tries

TAG, OTHER_TAG = make_tag(b"one"), make_tag(b"two")
MINE = with_tag(lock(7, end=9), TAG)
GRACE_S = GRACE_NS / 1e9


def with_holder(test, held=MINE, *, is_delegated=False):
    """Runs a test on three hosts, the first of which has a client's lock."""

    async def main(hosts):
        a, b, c = [await hosts.host(node_id, mode="wsync") for node_id in (1, 2, 3)]
        await a.store.require_level(LOWEST_SERVED)
        for _ in range(is_delegated * (limits.LOCKS_IN_A_ROW + 1)):
            assert await tries(a, INO, held)
            await a.tree.unlock(INO, held)
        assert await tries(a, INO, held)
        assert (INO in a.tree.locks.delegations.open) == is_delegated
        await hosts.everywhere()
        await test(hosts, a, b, c)

    run(main)


async def reclaims(host, wanted=MINE, tag=TAG):
    return await host.tree.locks.reclaim(INO, tag, [(with_tag(wanted, tag),)]) == 0


async def depart(host, *, parks=True, has_grace=True):
    await host.tree.locks.depart(TAG, {MINE.handle}, parks=parks, has_grace=has_grace)


@pytest.mark.parametrize("is_delegated", [False, True])
@pytest.mark.parametrize("end", ["departure", "unmount", "kill", "none"])
def test_a_client_gets_its_lock_back_ahead_of_a_waiting_host(end, is_delegated):
    async def test(hosts, a, b, c):
        if end == "kill":
            a.kill()
        elif end != "none":
            await (a.unmount() if end == "unmount" else depart(a))
        results = start_waiting(c)
        await trio.sleep(GRACE_S / 3)
        assert not await reclaims(b, tag=OTHER_TAG)
        assert await reclaims(b)
        await trio.sleep(3 * GRACE_S)
        assert (results, table(c)) == ([], [(2, False), (3, True)])
        await b.tree.unlock(INO, MINE)
        await trio.sleep(1)
        assert results == [None]

    with_holder(test, is_delegated=is_delegated)


def test_a_waiting_host_gets_the_lock_after_the_grace_period_and_the_client_then_never():
    async def test(hosts, a, b, c):
        await depart(a)
        results = start_waiting(c)
        await trio.sleep(GRACE_S + 2)
        assert results == [None]
        await c.tree.unlock(INO, lock())
        assert not await reclaims(b)
        assert not list(hosts.rows(layout.LOCK_PREFIX))

    with_holder(test)


def test_a_lapsed_lock_outlasts_the_locks_of_other_ranges():
    async def test(hosts, a, b, c):
        await trio.sleep(GRACE_S)
        await depart(a, has_grace=False)
        for _ in range(2 * limits.LOCKS_IN_A_ROW):
            assert await tries(c, INO, lock(start=10))
        await trio.sleep(2 * GRACE_S)
        assert await reclaims(b)

    with_holder(test)


@pytest.mark.parametrize("is_delegated", [False, True])
def test_an_evicted_client_reclaims_nothing(is_delegated):
    async def test(hosts, a, b, c):
        await depart(a, parks=False)
        assert not await reclaims(b)

    with_holder(test, is_delegated=is_delegated)


@pytest.mark.parametrize("more", [{"end": 10}, {"is_exclusive": True}, {"is_flock": True}])
def test_a_reclaim_gives_no_more_than_the_client_had(more):
    shared = MINE._replace(is_exclusive=False)

    async def test(hosts, a, b, c):
        assert await b.tree.locks.reclaim(INO, TAG, [(shared._replace(**more),), (shared,)]) == 1

    with_holder(test, shared)


def test_a_clients_delegation_hides_no_lock_of_anybody_else():
    async def test(hosts, a, b, c):
        assert await tries(a, INO, lock(start=10))
        assert not await reclaims(b, lock())
        assert not await tries(c, INO, lock(start=10))

    with_holder(test, is_delegated=True)


def test_a_lock_that_its_client_does_not_reclaim_is_free_at_once():
    async def test(hosts, a, b, c):
        await depart(a)
        assert not await tries(c, INO, lock())
        await b.tree.locks.drop_unclaimed(TAG, trio.lowlevel.checkpoint)
        assert await tries(c, INO, lock())

    with_holder(test)


def test_only_a_clients_own_files_are_searched_and_its_reclaimed_locks_stay():
    async def test(hosts, a, b, c):
        others = [with_tag(lock(8), TAG ^ 1), with_tag(lock(9), OTHER_TAG), lock(10)]  # the first has its pid
        for ino, held in enumerate([MINE, *others], INO + 1):
            assert await tries(a, ino, held)
        assert await reclaims(b)
        await b.tree.locks.drop_unclaimed(TAG, pause := AsyncMock())
        assert [ino for ino in range(INO, INO + 5) if await tries(c, ino, lock())] == [INO + 1]
        assert pause.await_count == 2

    with_holder(test)


def test_a_lapsed_lock_is_not_kept_for_ever():
    assert by_age(parked([MINE], 0), KEPT_NS + GRACE_NS) == ((), ())


@pytest.mark.parametrize("is_delegated", [False, True])
def test_a_lock_from_an_older_release_gets_its_tag_only_through_its_own_handle(is_delegated):
    async def test(hosts, a, b, c):
        assert not await reclaims(b)
        assert not await reclaims(a, MINE._replace(handle=MINE.handle + 1))
        assert await reclaims(a)
        await depart(a)
        assert await reclaims(b)

    with_holder(test, lock(7, end=9), is_delegated=is_delegated)


@pytest.mark.parametrize("earlier", [0, 2 * limits.LOCKS_IN_A_ROW])
def test_the_only_member_has_a_clients_lock_on_disk_before_the_grant_and_does_not_sync_each(earlier):
    async def main(hosts):
        hosts.alone = True
        a = await hosts.host(1)
        a.store.committed = committed = AsyncMock()
        for _ in range(earlier):
            assert await tries(a, INO, MINE)
            await a.tree.unlock(INO, MINE)
        length = len(hosts.log)
        assert await tries(a, INO, MINE)
        assert len(hosts.log) == length + (not earlier)
        committed.assert_awaited_with(a.store.revision)
        assert not a.tree.lock_now(INO, lock(), waits=False)
        a.kill()
        again = await hosts.host(1)
        assert not await tries(again, INO, lock())
        assert await reclaims(again)
        await again.tree.unlock(INO, MINE)
        assert await tries(again, INO, lock())
        assert not list(hosts.rows(layout.LOCK_PREFIX))

    run(main)


@pytest.mark.parametrize("who", ["member", "restarting member", "client"])
def test_an_absent_host_keeps_its_lock_for_the_timeout_that_is_set(who):
    timeout_s = 2 * limits.HANDOVER_TTL_MS / 1000

    async def test(hosts, a, b, c):
        await set_lock_timeout(b.volume, int(timeout_s * 1000))
        await trio.sleep(1)
        if who == "client":
            await trio.sleep(GRACE_S)
            await depart(a, has_grace=False)
        elif who == "restarting member":
            await a.tree.orphans.session.hand_over()
        if who != "client":
            a.kill()
        results = start_waiting(c)
        await trio.sleep(timeout_s - 3 - (who == "client") * GRACE_S)
        assert results == []
        await trio.sleep(5)
        assert results == [None]

    with_holder(test, MINE if who == "client" else lock(7))


def test_a_timeout_is_refused_if_it_is_out_of_range():
    async def test(hosts, a, b, c):
        for timeout_ms in (limits.SESSION_TTL_MS - 1, limits.LOCK_TIMEOUT_MS_MAX + 1):
            with pytest.raises(errors.InvalidArgument):
                await set_lock_timeout(a.volume, timeout_ms)
        assert lock_timeout_ms(a.store) == limits.SESSION_TTL_MS

    with_holder(test)


def test_a_member_that_was_left_alone_keeps_its_session_when_the_timeout_changes():
    async def main(hosts):
        a = await hosts.host(1)
        hosts.alone, created = True, a.tree.orphans.session.created
        await set_lock_timeout(a.volume, 90_000)
        await trio.sleep(200)
        assert [row.create_revision for _, row in hosts.rows(layout.SESSION_PREFIX)] == [created]

    run(main)


def test_a_member_that_has_mounted_again_drops_the_locks_of_its_former_processes():
    async def test(hosts, a, b, c):
        a.kill()
        again = await hosts.host(1)
        await hosts.everywhere()
        await b.tree.locks.tidy()
        assert b.tree.locks.tables.rows(INO).lapsed
        await hosts.everywhere()
        await again.tree.locks.tidy()
        assert not list(hosts.rows(layout.LOCK_PREFIX))

    with_holder(test, lock(7))


@pytest.mark.parametrize("absence_s", [0, 2 * GRACE_S])
def test_a_client_that_is_evicted_while_it_is_away_reclaims_nothing(absence_s):
    async def test(hosts, a, b, c):
        await depart(a)
        await trio.sleep(absence_s + 1)
        assert [await c.tree.locks.drop_parked(tag) for tag in (OTHER_TAG, TAG)] == [0, 1]
        assert not await reclaims(b)

    with_holder(test)
