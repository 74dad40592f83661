"""The interfaces that the file system depends on: background tasks, and the volume."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.kv.store import Store
from aspenfs.kv.watch import Signal


class Tasks(Protocol):
    """Background tasks and timers. A volume without them finishes all work before a call returns."""

    def event(self) -> Signal:
        """Returns a new one-shot event for the caller's event loop."""

    async def pause(self) -> None:
        """Sleeps for about as long as the kernel takes from one reply to its next request."""

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        """Returns when the signal is set or the time is over."""

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Starts `work` in a task of its own. It must handle its own errors."""


class VolumePort(Protocol):
    """The part of `Volume` that the delegation code uses."""

    store: Store
    chunks: RefcountedChunks
    tasks: Tasks | None
    fences: dict[int, int]
    monotonic_ns: Callable[[], int]
    is_member: Callable[[int], bool]

    async def new_id(self) -> int: ...
