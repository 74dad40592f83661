"""What whole values need from the daemon: tasks, time, and facts about its kernel and its store."""

from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from aspenfs.host.callers import CALLERS, Callers
from aspenfs.seams import Clock
from aspenfs.vfs.tasks import Tasks


class ValueHost(NamedTuple):
    tasks: Tasks
    clock: Clock  # its monotonic time stands still while the daemon cannot answer
    check_store: Callable[[], Awaitable[None]] | None  # raises NoQuorum or NoSpace; a client has none
    is_paused: Callable[[], bool]  # whether the daemon reads no requests yet, or no more
    device: Callable[[], int | None]  # the mount's minor number
    sees_locks: bool  # otherwise the kernel keeps locks to itself
    maps_direct_io: bool  # a file with direct I/O can have a shared mapping
    try_barrier: Callable[[Collection[int] | None], bool] | None = None  # passes one if that needs no waiting
    callers: Callers = CALLERS
