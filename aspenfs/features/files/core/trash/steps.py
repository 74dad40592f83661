"""Divides the passes over the items of a restore into steps, between which other tasks run."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Final

_ITEMS_A_STEP: Final = 1_000


class Steps:
    """Counts the items of all passes together, so that many short passes make no long step either."""

    def __init__(self, yield_to_loop: Callable[[], Awaitable[None]]) -> None:
        self._yield_to_loop = yield_to_loop
        self._count = 0

    async def each[T](self, items: Iterable[T]) -> AsyncIterator[T]:
        """Yields the items, and lets other tasks run in between. Those must not change `items`."""
        for item in items:
            yield item
            self._count += 1
            if self._count % _ITEMS_A_STEP == 0:
                await self._yield_to_loop()
