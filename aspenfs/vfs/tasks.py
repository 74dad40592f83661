"""The interface by which code without an event loop of its own starts background work and waits.

A draft needs a timer, for example, and `vfs/` may not import trio.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol

from aspenfs.state_machine.watch import Signal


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
