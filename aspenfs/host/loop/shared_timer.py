"""One timer for the daemon's frequent checks, so that a node at rest uses little CPU time.

Waking the process costs more than most checks, and so does resuming a task. So all checks share the same
instants, and the timer itself evaluates their conditions. A pause may therefore be up to two ticks shorter
than asked for. Use `trio.sleep` where a minimum matters.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final

import trio

from aspenfs.host.loop.kernel_timer import run_with_pauses

TICKS_PER_S: Final = 12  # divides 0.25 s, and a tick is shorter than the shortest period, 0.1 s
_running: Final = trio.lowlevel.RunVar["SharedTimer | None"]("shared timer", None)

Check = Callable[[], object]


async def poll(period_s: float, check: Check | None = None) -> None:
    """Calls `check` every `period_s` until it returns a true value; without one, waits for one period.

    Raises what `check` raises. `check` may run outside a task. Periods above a second, and all periods in a
    loop without a `SharedTimer`, get a timer of their own.
    """
    timer = _running.get()
    if timer is not None and 1 / TICKS_PER_S <= period_s <= 1:
        await timer.wait(int(period_s * TICKS_PER_S), check)
        return
    while True:
        await trio.sleep(period_s)
        if check is None or check():
            return


class _Waiter:
    __slots__ = ("check", "error", "is_cancelled", "task", "ticks")

    def __init__(self, ticks: int, check: Check | None) -> None:
        self.ticks = ticks
        self.check = check
        self.task = trio.lowlevel.current_task()
        self.is_cancelled = False
        self.error: Exception | None = None

    def abort(self, _: object) -> trio.lowlevel.Abort:
        self.is_cancelled = True
        return trio.lowlevel.Abort.SUCCEEDED

    def is_done(self) -> bool:
        try:
            return self.check is None or bool(self.check())
        except Exception as error:
            self.error = error
            return True


class SharedTimer:
    def __init__(self) -> None:
        self._due = defaultdict[int, list[_Waiter]](list)  # by tick

    def start(self) -> None:
        """Serves `poll` until the running loop ends."""
        _running.set(self)
        trio.lowlevel.spawn_system_task(run_with_pauses, self._ticks())

    async def wait(self, ticks: int, check: Check | None) -> None:
        self._add(waiter := _Waiter(ticks, check), _tick())
        await trio.lowlevel.wait_task_rescheduled(waiter.abort)
        if waiter.error is not None:
            raise waiter.error

    def _add(self, waiter: _Waiter, now: int) -> None:
        # A check comes one tick early until it falls on a multiple of its period. Checks that run together
        # find the CPU's caches warm.
        self._due[now + waiter.ticks - bool(now % waiter.ticks)].append(waiter)

    def _ticks(self) -> Iterator[float]:
        now = _tick()
        while True:
            yield (now + 1) / TICKS_PER_S - trio.current_time()
            now = _tick()
            for tick in [tick for tick in self._due if tick <= now]:
                for waiter in self._due.pop(tick):
                    if not waiter.is_cancelled and not waiter.is_done():
                        self._add(waiter, now)
                    elif not waiter.is_cancelled:
                        trio.lowlevel.reschedule(waiter.task)


def _tick() -> int:
    return int(trio.current_time() * TICKS_PER_S + 1e-3)  # a rounding error must not give the tick before
