"""`ValueHost`: the daemon's tasks, its clock, and facts about its kernel and its store, for whole values.

Members, clients and tests differ in these. A test without a loop, for example, runs no timer for a draft.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from aspenfs.host.processes.callers import CALLERS, Callers
from aspenfs.seams import Clock
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.tasks import Tasks


async def _has_quorum() -> None:
    pass


class ValueHost(NamedTuple):
    tasks: Tasks
    clock: Clock  # its monotonic time stands still while the daemon cannot answer
    check_store: Callable[[], Awaitable[None]] | None  # it raises NoQuorum or NoSpace; a client has none
    is_paused: Callable[[], bool]  # whether the daemon reads no requests yet, or no more
    device: Callable[[], int | None]  # the mount's minor number
    maps_direct_io: bool  # a file with direct I/O can have a shared mapping
    # It passes a barrier if that needs no waiting.
    try_barrier: Callable[[Collection[int] | None], bool] | None = None
    callers: Callers = CALLERS
    has_requests: Callable[[], bool] = lambda: False  # whether the kernel has queued one that is not read yet
    lease_ns: Callable[[], int] = lambda: 0  # see `NodeStore.lease_ns`
    check_quorum: Callable[[], Awaitable[object]] = _has_quorum  # it raises NoQuorum when a read would


def host_without_loop(now_ns: int) -> ValueHost:
    """Returns the host of a file system that gets one request at a time. It counts as paused, so that no call
    waits for a timer.
    """
    loop = _NoLoop(now_ns)
    return ValueHost(
        tasks=loop,
        clock=loop,
        check_store=None,
        is_paused=lambda: True,
        device=lambda: None,
        maps_direct_io=True,
    )


class _NoLoop:
    """Implements `Tasks`, `Signal` and `Clock` for a single caller. Nothing else runs while it waits, so each
    wait takes its whole time, which passes at once.
    """

    def __init__(self, now_ns: int) -> None:
        self._now_ns = now_ns

    def time_ns(self) -> int:
        return self._now_ns

    monotonic_ns = time_ns

    def event(self) -> Signal:
        return self

    def set(self) -> None:
        pass

    def is_set(self) -> bool:
        return True

    async def pause(self) -> None:
        pass

    async def wait(self, signal: Signal | None = None, timeout_s: float = 0.0) -> None:
        self._now_ns += round(timeout_s * 1e9)

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        pass
