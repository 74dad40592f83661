"""Lets engines run slow computations without blocking the node's event loop.

Generating a 4096-bit RSA key takes seconds, and an election starts after less than one. Engines are pure and
use no threads themselves; the daemon passes them `service/engine_work.py` as their `Executor`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol


class Executor(Protocol):
    async def __call__[T](self, function: Callable[[], T], /) -> T:
        """Runs `function`, possibly in another thread, and returns its result or raises its error."""


@dataclass(frozen=True, slots=True)
class KeyGeneration[T]:
    """Marks a function that generates a key, which an `Executor` may run at a low priority."""

    generate: Callable[[], T]

    def __call__(self) -> T:
        return self.generate()


async def run_inline[T](function: Callable[[], T], /) -> T:
    """Runs `function` in the calling task: the `Executor` for tests and wherever blocking is harmless."""
    return function()


async def no_sleep(seconds: float) -> None:
    """Returns at once, for a core without an event loop."""
