"""Builds the `ValueHost` of a member's or a client's daemon: tasks, clock and checks for `vfs/values/`."""

from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import TYPE_CHECKING, Final

import trio

from aspenfs.daemon.mount.callers import DaemonCallers
from aspenfs.daemon.tasks import BackgroundTasks
from aspenfs.fuse import handshake, mounts, tap
from aspenfs.host.loop.shared_timer import TICKS_PER_S, poll
from aspenfs.host.system import SystemClock
from aspenfs.state_machine import scopes
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import put
from aspenfs.vfs.values.host import ValueHost

if TYPE_CHECKING:
    from aspenfs.cluster.store.node_store import NodeStore

_TICK_S = 0.1
_LATE_S = 0.2  # the clock stops this long after the last tick
_TICKS: Final = 4 * TICKS_PER_S  # after the clock was last read; no claim lasts longer
_HELD_UP_S_MAX: Final = 20.0


class ServingClock(SystemClock):
    """Counts only the time in which the daemon answers, so that a reader does not use up its claim while it
    waits for us. It stands still while the loop stalls, and for a bounded time while `is_held_up()`.
    """

    def __init__(self, tasks: BackgroundTasks, is_held_up: Callable[[], bool]) -> None:
        self._tasks = tasks
        self._is_held_up = is_held_up
        self._ticks_left = 0  # at 0 the timer is off, and the next reading starts it
        self._stops_at_s = 0.0  # the clock stands still from then on, unless a tick comes first
        self._served_at_s = 0.0  # the time of the last tick at which the daemon was not held up
        self._lost_s = 0.0  # for which the clock has stood still in all

    def monotonic_ns(self) -> int:
        if not self._ticks_left:
            self._now_s = trio.lowlevel.current_clock().current_time
            self._served_at_s = self._now_s()
            self._stops_at_s = self._served_at_s + _LATE_S
            self._tasks.spawn(partial(poll, _TICK_S, self._tick))
        self._ticks_left = _TICKS
        return int((min(self._now_s(), self._stops_at_s) - self._lost_s) * 1e9)

    def _tick(self) -> bool:
        """Moves `_stops_at_s` ahead while the daemon serves. Returns whether the clock is no longer read."""
        now_s = self._now_s()
        if not self._is_held_up():
            self._served_at_s = now_s
        elif now_s - self._served_at_s < _HELD_UP_S_MAX:
            return False
        self._lost_s += max(0.0, now_s - self._stops_at_s)
        self._stops_at_s = now_s + _LATE_S
        self._ticks_left -= 1
        return not self._ticks_left


def value_host(
    tasks: BackgroundTasks,
    mountpoint: str,
    stop: trio.Event,
    store: NodeStore | None,
    *,
    lacks_member: Callable[[], bool] = lambda: False,
    check_member: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
) -> ValueHost:
    """A member passes its `store`. A client passes `lacks_member`, and `check_member`, which raises NoQuorum
    when its calls would.
    """

    @cache
    def device() -> int | None:
        mount = mounts.find_mount(mountpoint)
        return None if mount is None else mount.minor

    def is_starting() -> bool:
        return bool(mountpoint) and tap.device() < 0

    def is_paused() -> bool:
        return stop.is_set() or is_starting()

    def is_held_up() -> bool:
        return not stop.is_set() and (is_starting() or lacks_member())

    host = ValueHost(
        tasks=tasks,
        clock=ServingClock(tasks, is_held_up),
        check_store=None,
        is_paused=is_paused,
        device=device,
        maps_direct_io=handshake.kernel_release() >= handshake.DIRECT_IO_MMAP_SINCE,
        callers=DaemonCallers(),
        has_requests=tap.has_requests,
        check_quorum=check_member,
    )
    if store is None:
        return host
    return host._replace(
        check_store=partial(_check_store, store),
        try_barrier=store.try_barrier,
        lease_ns=store.lease_ns,
        check_quorum=store.barrier,
    )


async def _check_store(store: NodeStore) -> None:
    """Raises the error that a write of a key would get now: for a full disk, or without a majority."""
    if store.space.is_refusing:
        store.space.check([put(KEYS, b"")])
    await scopes.barrier(store, scope_of=lambda: ())  # it needs a majority, and reads nothing
