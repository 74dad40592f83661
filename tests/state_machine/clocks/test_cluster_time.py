"""The time by which a member deletes, renews and answers requests."""

from types import SimpleNamespace

import pytest
import trio

from aspenfs.state_machine.clocks.cluster_time import (
    ClusterClock,
    agreed_clock,
    compared,
    run_deletions,
    run_renewals,
)
from tests.support.trio_loop import in_trio

S = 10**9
NOW = 1_800_000_000 * S
YEAR = 365 * 86_400 * S


class Member:
    """The member 1. `clocks` has each connected member's time, by node."""

    def __init__(self, clocks, voters):
        self.clocks = clocks
        self.boot_ns = 0
        self.is_answered = True
        host = SimpleNamespace(time_ns=lambda: clocks[1], monotonic_ns=lambda: self.boot_ns)
        self.clock = ClusterClock(host)
        self.clock.join(1, lambda: voters, self.ask)

    async def ask(self):
        for node, time_ns in self.clocks.items():
            if node != 1 and self.is_answered:
                self.clock.note(node, time_ns - self.clock.time_ns())

    async def now(self):
        return self.clock.time_ns()

    async def times(self):
        """Returns the times for deletions, renewals and requests."""
        deletion = await run_deletions(self.clock, self.now)
        return deletion, await run_renewals(self.clock, self.now), agreed_clock(self.clock).time_ns()


@pytest.mark.parametrize(
    ("ahead", "voters", "wanted", "is_confirmed"),
    [
        ([YEAR], [1], (YEAR, YEAR, YEAR), False),
        ([5 * S, 0, YEAR], [1, 2, 3], (5 * S, 5 * S, 5 * S), True),
        ([YEAR, 0, 0], [1, 2, 3], (0, 0, 0), True),
        ([-YEAR, 0, 0], [1, 2, 3], (0, 0, 0), True),
        ([YEAR, 0], [1, 2], (None, 0, YEAR), False),
        ([YEAR, 0], [1, 2, 3], (None, 0, YEAR), False),  # the third voter is down
        ([YEAR, YEAR, 0], [1, 2, 3, 4, 5], (None, 0, YEAR), False),  # most of those that answer are wrong
        ([YEAR, YEAR, 0], [1, 3], (None, 0, YEAR), False),  # a learner has no say
        ([YEAR, 0], [2], (0, 0, 0), False),  # not even on its own time
        ([YEAR], [1, 2, 3], (None, None, YEAR), False),
    ],
)
@in_trio
async def test_the_majority_of_all_voters_decides(ahead, voters, wanted, is_confirmed):
    member = Member({node: NOW + offset for node, offset in enumerate(ahead, 1)}, voters)
    assert await member.times() == tuple(None if offset is None else NOW + offset for offset in wanted)
    assert member.clock.verdict().is_confirmed == is_confirmed
    assert member.clock.time_ns() == NOW + ahead[0]


@pytest.mark.parametrize("jumping", [[1], [1, 2, 3]])
@in_trio
async def test_a_clock_that_has_jumped_is_compared_first(jumping):
    member = Member(dict.fromkeys((1, 2, 3), NOW), (1, 2, 3))
    await member.times()
    member.clocks.update(dict.fromkeys(jumping, NOW + YEAR))
    assert member.clock.verdict().renewal_ns is None
    assert await member.times() == (member.clocks[2],) * 3


@in_trio
async def test_two_clocks_that_are_wrong_one_after_the_other_form_no_majority():
    member = Member({1: NOW, 2: NOW + YEAR, 3: NOW}, (1, 2, 3))
    await member.times()
    member.boot_ns += 1
    member.clocks.update({2: NOW, 3: NOW + YEAR})
    member.clock.note(3, YEAR, round_trip_ns=1)  # the answer of member 2 is late
    assert await run_deletions(member.clock, member.now) == NOW


@in_trio
async def test_work_that_compares_the_clocks_after_a_jump_does_not_confirm_the_wrong_time():
    member = Member(dict.fromkeys((1, 2, 3), NOW), (1, 2, 3))

    async def work():
        member.clocks[1] += YEAR
        return await compared(member.clock)

    assert (await run_renewals(member.clock, work)).deletion_ns == NOW


@in_trio
async def test_the_clocks_of_silent_members_stop_counting():
    member = Member(dict.fromkeys((1, 2, 3), NOW), (1, 2, 3))
    await member.times()
    member.is_answered = False
    member.boot_ns += 60 * S
    member.clocks[1] += 60 * S
    assert await run_deletions(member.clock, member.now) is None


@in_trio
async def test_a_jump_during_the_work_reaches_only_other_tasks_and_those_that_outlive_it():
    member = Member(dict.fromkeys((1, 2, 3), NOW), (1, 2, 3))
    has_ended = trio.Event()
    seen = []

    async def outlive():
        await has_ended.wait()
        seen.append(member.clock.time_ns())

    async def work():
        nursery.start_soon(outlive)
        member.clocks[1] += YEAR
        seen.extend((member.clock.time_ns(), agreed_clock(member.clock).time_ns()))

    async with trio.open_nursery() as nursery:
        await run_deletions(member.clock, work)
        has_ended.set()
    assert seen == [NOW, NOW, NOW + YEAR]
