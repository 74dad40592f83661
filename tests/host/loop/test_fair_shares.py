"""A busy caller waits for an idle loop while it has company, and never for long."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs.host.loop import fair_shares
from aspenfs.host.loop.fair_shares import CHANGE_COST_S, READ_COST_S, WAITING_MAX, FairShares
from tests.support.trio_loop import in_trio
from tests.support.waiting import DEADLINE_S, NEVER_S, until


@pytest.fixture
def endless_debt(monkeypatch):
    """Time pays for no waiting request, so only the event that a test is about can end its wait."""
    monkeypatch.setattr(fair_shares, "_DEBT_S_MAX", NEVER_S)
    monkeypatch.setattr(fair_shares, "_COMPANY_S", NEVER_S)


def shares_with_busy(*callers):
    shares = FairShares()
    shares.start()
    for caller in callers:
        shares.charge(caller, NEVER_S)
    return shares


@asynccontextmanager
async def busy_loop():
    """Keeps a task runnable throughout the block."""

    async def spin():
        while True:
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(spin)
        yield
        nursery.cancel_scope.cancel()


async def let_tasks_run():
    for _ in range(50):
        await trio.lowlevel.checkpoint()


async def begin(shares, caller, begun, request=None):
    await shares.wait(caller, CHANGE_COST_S, request)
    begun.append(request or caller)


@pytest.mark.usefixtures("endless_debt")
def test_only_a_busy_caller_with_company_gives_way():
    shares = shares_with_busy("busy")
    assert shares.try_begin("busy", READ_COST_S)
    assert shares.try_begin("busy", READ_COST_S)
    assert shares.try_begin("light", READ_COST_S)
    assert not shares.try_begin("busy", READ_COST_S)
    assert not shares.try_begin("busy", READ_COST_S)
    assert shares.try_begin("light", READ_COST_S)


def test_a_caller_becomes_busy_by_its_rate_and_light_and_alone_again_with_time(monkeypatch):
    now_s = 100.0
    monkeypatch.setattr(fair_shares, "monotonic", lambda: now_s)
    shares = shares_with_busy()
    for _ in range(1000):
        now_s += CHANGE_COST_S
        shares.note_request("other")
        assert shares.try_begin("writer", CHANGE_COST_S)
    assert [shares.try_begin("writer", CHANGE_COST_S) for _ in range(20)].count(True) == 12
    now_s += CHANGE_COST_S
    assert shares.try_begin("writer", CHANGE_COST_S)
    now_s += 5
    assert all(shares.try_begin("writer", CHANGE_COST_S) for _ in range(1000))


@pytest.mark.usefixtures("endless_debt")
@in_trio
async def test_waiting_callers_take_turns_once_the_loop_is_idle():
    shares = shares_with_busy("a", "b")
    begun = []
    async with trio.open_nursery() as nursery:
        async with busy_loop():
            for caller in "aaabbb":
                nursery.start_soon(begin, shares, caller, begun)
                await let_tasks_run()
            assert begun == []
            assert shares.has_waiting("a")
        await until(lambda: len(begun) == 6)
    assert "".join(begun) == "ababab"
    assert not shares.has_waiting("a")


@pytest.mark.usefixtures("endless_debt")
@in_trio
async def test_a_create_overtakes_the_other_waiting_requests_of_its_caller():
    shares = shares_with_busy("a")
    begun = []

    async def create():
        await shares.wait("a", CHANGE_COST_S, is_create=True)
        begun.append("create")

    async with trio.open_nursery() as nursery, busy_loop():
        for _ in range(20):
            nursery.start_soon(begin, shares, "a", begun)
        await let_tasks_run()
        nursery.start_soon(create)
        await let_tasks_run()
        assert begun == []
    assert begun.index("create") == 1


@in_trio
async def test_nobody_starves_in_a_loop_that_is_never_idle():
    shares = shares_with_busy("a")
    begun = []
    with trio.fail_after(DEADLINE_S):
        async with busy_loop(), trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(begin, shares, "a", begun)
    assert len(begun) == 5


@pytest.mark.usefixtures("endless_debt")
@in_trio
async def test_a_signal_one_waiter_too_many_and_the_end_of_the_daemon_each_end_waits():
    shares = shares_with_busy("a")
    begun = []
    async with busy_loop(), trio.open_nursery() as nursery:
        nursery.start_soon(begin, shares, "a", begun, "oldest")
        await let_tasks_run()
        for number in range(1, WAITING_MAX):
            nursery.start_soon(begin, shares, "a", begun, number)
        await let_tasks_run()
        assert begun == []
        nursery.start_soon(begin, shares, "a", begun, "one too many")
        await until(lambda: begun == ["oldest"])
        shares.end_wait(7)
        await until(lambda: begun == ["oldest", 7])
        shares.note_request("b")
        shares.stop()
        await until(lambda: len(begun) == WAITING_MAX + 1)
    assert shares.try_begin("a", CHANGE_COST_S)


@pytest.mark.usefixtures("endless_debt")
@in_trio
async def test_a_cancelled_request_leaves_the_turn_to_the_next():
    shares = shares_with_busy("a")
    begun = []
    async with busy_loop(), trio.open_nursery() as nursery:
        nursery.start_soon(begin, shares, "a", begun)
        await let_tasks_run()
        nursery.cancel_scope.cancel()
    await wait_all_tasks_blocked()
    assert not shares.has_waiting("a")
    with trio.fail_after(DEADLINE_S):
        await begin(shares, "a", begun)
    assert begun == ["a"]


@pytest.mark.usefixtures("endless_debt")
def test_callers_that_have_gone_take_no_memory_and_a_busy_one_stays_busy():
    shares = shares_with_busy("busy")
    for token in range(10_000):
        assert shares.try_begin(token, 0.0)
    assert len(shares._accounts) <= 1024
    assert not shares.try_begin("busy", READ_COST_S)
