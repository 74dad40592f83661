"""Limits HTTP work to one task step per iteration of the event loop, so that many clients do not slow the
mount.

trio runs all runnable tasks before it polls for new FUSE requests. A step of an HTTP task, from one await to
the next, takes about 100 µs. Without pacing, 16 busy clients would add 16 such steps to the latency of every
FUSE request.
"""

import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from time import perf_counter
from typing import Any, Final

import trio

_SAME_TURN_S: Final = 20e-6  # two steps lie further apart if the loop has turned between them


class StepPacer:
    """Spreads the steps of the coroutines that it runs over separate iterations of the event loop.

    Invariant between awaits: the first task in `_queue` is runnable, and the others sleep until they are
    first.
    """

    def __init__(self) -> None:
        self._queue: deque[trio.lowlevel.Task] = deque()
        self._ended_s = 0.0

    @types.coroutine
    def run(self, coroutine: Coroutine[Any, Any, None]) -> Generator[Any, Any]:
        """Awaits `coroutine`, letting the event loop iterate between each of its steps and any other paced
        step.
        """
        step: Callable[[Any], Any] = coroutine.send
        argument: Any = None
        while True:
            if self._queue or perf_counter() - self._ended_s < _SAME_TURN_S:
                yield from self._wait_for_turn().__await__()
            try:
                trap = step(argument)
            except StopIteration:
                return
            finally:
                self._ended_s = perf_counter()
                if self._queue:
                    trio.lowlevel.reschedule(self._queue[0])
            try:
                argument = yield trap
                step = coroutine.send
            except BaseException as error:  # goes into the coroutine, as in `yield from`
                argument = error
                step = coroutine.throw

    async def _wait_for_turn(self) -> None:
        """Waits in the queue until a later loop iteration. Ignores cancellation, because the result that the
        coroutine awaited has already arrived.
        """
        self._queue.append(trio.lowlevel.current_task())
        if len(self._queue) == 1:
            await trio.lowlevel.cancel_shielded_checkpoint()
        else:
            await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
        self._queue.popleft()
