"""Pace: of many busy tasks one goes on in each turn of the loop, and none of them notices."""

import types
from collections.abc import Coroutine
from typing import Any

import pytest
import trio

from aspenfs.web.pacer import StepPacer
from tests.support.waiting import pause, trio_pause

TASKS, STEPS = 10, 20


async def paced(pace: StepPacer, coroutine: Coroutine[Any, Any, None]) -> None:
    await pace.run(coroutine)


def test_others_get_a_turn_after_each_step() -> None:
    steps = turns = 0

    async def busy() -> None:
        nonlocal steps
        for _ in range(STEPS):
            steps += 1
            pause(0.0002)  # works, as one that reads JSON does
            await trio.lowlevel.checkpoint()

    async def watch() -> None:
        nonlocal turns
        while steps < TASKS * STEPS:
            await trio.lowlevel.checkpoint()
            turns += 1

    async def main() -> None:
        pace = StepPacer()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            for _ in range(TASKS):
                nursery.start_soon(paced, pace, busy())

    trio.run(main)
    assert steps == TASKS * STEPS
    assert turns > steps / 2  # not steps / TASKS; a machine that is busy may hide some of the first


def test_what_a_task_waits_for_and_what_it_raises_arrive() -> None:
    async def adds(channel: trio.MemoryReceiveChannel[int], found: list[int]) -> None:
        found.extend([number async for number in channel])
        raise KeyError("the end")

    async def reads(pace: StepPacer, channel: trio.MemoryReceiveChannel[int], found: list[int]) -> None:
        with pytest.raises(KeyError, match="the end"):
            await pace.run(adds(channel, found))

    async def main() -> None:
        pace = StepPacer()
        found: list[list[int]] = [[] for _ in range(TASKS)]
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                for numbers in found:
                    send, receive = trio.open_memory_channel[int](0)
                    nursery.start_soon(reads, pace, receive, numbers)
                    nursery.start_soon(_send_all, send)
        assert found == [list(range(STEPS))] * TASKS

    trio.run(main)


async def _send_all(channel: trio.MemorySendChannel[int]) -> None:
    async with channel:
        for number in range(STEPS):
            await channel.send(number)


@pytest.mark.parametrize("tasks", [1, TASKS])
def test_tasks_can_be_cancelled_whether_they_wait_or_are_in_line(tasks: int) -> None:
    ended = 0

    async def never_done(started: trio.Event) -> None:
        nonlocal ended
        try:
            while True:
                started.set()
                await trio.lowlevel.checkpoint()
        finally:
            ended += 1

    async def main() -> None:
        pace, started = StepPacer(), trio.Event()
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                for _ in range(tasks):
                    nursery.start_soon(paced, pace, never_done(started))
                await started.wait()
                await trio_pause(0.01)
                nursery.cancel_scope.cancel()
            await pace.run(trio_pause(0.001))  # it is free again

    trio.run(main)
    assert ended == tasks


def test_an_exception_thrown_from_outside_reaches_the_coroutine() -> None:
    @types.coroutine
    def suspend() -> Any:
        yield

    async def wait() -> None:
        with pytest.raises(KeyError):
            await suspend()

    outer = paced(StepPacer(), wait())
    outer.send(None)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("aspenfs.web.pacer._SAME_TURN_S", 0)  # no loop runs that could give a turn
        with pytest.raises(StopIteration):
            outer.throw(KeyError())
