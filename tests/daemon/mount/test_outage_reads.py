"""When `outage_reads` serves the copy, in virtual time. tests/mount/cluster/ has a real outage."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.cluster.raft.types import Configuration
from aspenfs.daemon.mount.outage_reads import OutageReads
from aspenfs.daemon.options.mount_options import parse_mount
from aspenfs.vfs.kernel.coherence import Coherence


class Member:
    """The store, consensus and clock of one of three voters, as a test sets them."""

    node_id, revision, leader, peers = 1, 7, 2, frozenset({2, 3})
    answers = is_sound = True
    alone = is_catching_up = is_removed = False
    configuration = Configuration((1, 2, 3))

    def __init__(self):
        self.consensus = self.health = self
        self.replica, self.ledger = SimpleNamespace(reads=self), {}

    def monotonic_ns(self):
        return int(trio.current_time() * 10**9)

    time_ns = monotonic_ns

    async def barrier(self):
        for _ in range(100):
            if self.answers:
                return self.revision
            await trio.sleep(0.1)
        raise errors.NoQuorum("no quorum")

    def cut_off(self):
        self.answers, self.leader, self.peers = False, 0, frozenset()

    @asynccontextmanager
    async def daemon(self):
        outage = OutageReads(
            60, self, self, lambda _: self.ledger, lambda: self.peers, lambda: self.is_removed
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outage.run)
            await trio.sleep(1)
            yield Coherence(self, outage=outage)
            nursery.cancel_scope.cancel()


def run(main):
    trio.run(main, Member(), clock=trio.testing.MockClock(autojump_threshold=0))


async def wait_s(barrier):
    """Returns how long a barrier takes, or None if it fails."""
    start = trio.current_time()
    try:
        await barrier()
    except errors.NoQuorum:
        return None
    return trio.current_time() - start


def test_only_reads_go_on_and_a_successor_does_not_prolong_that():
    async def main(member):
        async with member.daemon() as mount:
            member.cut_off()
            end = trio.current_time() + 60
            assert await wait_s(mount.read_barrier) < 1.5
            assert await wait_s(mount.barrier) is None
            assert await wait_s(mount.before_change) is None
        async with member.daemon() as mount:
            await trio.sleep_until(end - 1)
            assert await wait_s(mount.read_barrier) == 0
            await trio.sleep_until(end + 0.01)
            assert await wait_s(mount.read_barrier) is None
            assert "expired" in mount.outage.warnings()[0][0]
            member.answers = True
            await trio.sleep(1)
            assert (mount.reads_wait, mount.outage.warnings()) == (True, [])

    run(main)


def test_an_election_and_a_lag_are_no_outage_but_a_silent_leader_is():
    async def main(member):
        async with member.daemon() as mount:
            member.answers, member.leader, member.peers = False, 0, {3}
            await trio.sleep(2.8)
            assert mount.reads_wait
            member.leader, member.is_catching_up = 3, True
            assert await wait_s(mount.read_barrier) is None
            member.is_catching_up = False
            assert await wait_s(mount.read_barrier) < 4
            member.leader = 2
            assert mount.reads_wait

    run(main)


@pytest.mark.parametrize("change", [{}, {"is_removed": True}, {"is_sound": False}, {"revision": 6}])
def test_the_copy_is_not_served_after_a_removal_or_damage_or_if_a_crash_has_set_it_back(change):
    async def main(member):
        async with member.daemon() as mount:
            member.cut_off()
            await mount.read_barrier()
        vars(member).update(change)
        mount.outage.follow_crash()
        async with member.daemon() as mount:
            assert await wait_s(mount.read_barrier) == (None if change else 0)

    run(main)


def test_a_mount_that_never_had_a_majority_serves_nothing():
    async def main(member):
        member.cut_off()
        async with member.daemon() as mount:
            assert await wait_s(mount.read_barrier) is None
            assert "no quorum has confirmed" in mount.outage.warnings()[0][0]

    run(main)


@pytest.mark.parametrize("text", ["4s", "366d", "-1", "long", "1h,consistency=stale", "1h,client=/c"])
def test_a_duration_that_could_not_take_effect_is_refused(text):
    with pytest.raises(errors.InvalidArgument, match="option outage_reads"):
        parse_mount("demo", "/mnt", [f"outage_reads={text}"], environ={}, uid=0)
