"""Storage as it is on real nodes: others come in between, and a node may stop."""

from typing import Any

import trio

from aspenfs import errors


class Slow:
    """Lets others go on before each commit."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def commit(self, changes: Any, expected: Any = None) -> Any:
        await trio.lowlevel.checkpoint()
        return await self._inner.commit(changes, expected)


class Stops:
    """Of a node that stops before its commit number `after`."""

    def __init__(self, inner: Any, after: int) -> None:
        self._inner, self._left = inner, after

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def commit(self, changes: Any, expected: Any = None) -> Any:
        if not self._left:
            raise errors.NoQuorum
        self._left -= 1
        return await self._inner.commit(changes, expected)
