"""What whole values need from the daemon: tasks, time, and facts about its kernel and its store."""

from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple, Protocol, TypeVar

from aspenfs.seams import Clock
from aspenfs.state_machine.watch import Signal

T = TypeVar("T")


class Tasks(Protocol):
    def event(self) -> Signal: ...
    def spawn(self, work: Callable[[], Awaitable[None]]) -> None: ...
    async def wait(self, signal: Signal, timeout_s: float) -> None: ...
    async def in_thread(self, work: Callable[[], T], timeout_s: float) -> T:
        """Returns the result of blocking work. Raises TimeoutError."""


class ValueHost(NamedTuple):
    tasks: Tasks
    clock: Clock  # its monotonic time stands still while the daemon cannot answer
    check_store: Callable[[], Awaitable[None]] | None  # raises NoQuorum or NoSpace; a client has none
    is_paused: Callable[[], bool]  # whether the daemon reads no requests yet, or no more
    device: Callable[[], int | None]  # the mount's minor number
    sees_locks: bool  # otherwise the kernel keeps locks to itself
    maps_direct_io: bool  # a file with direct I/O can have a shared mapping
    try_barrier: Callable[[Collection[int] | None], bool] | None = None  # passes one if that needs no waiting
