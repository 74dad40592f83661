"""The route to the pages. It is cheap to import, for clients of the APIs load it too."""

from collections.abc import Callable, Sequence
from typing import Any

import trio
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Receive, Scope, Send


class SectionRoute(BaseRoute):
    """How another tree adds pages: `PagesRoute` calls `add_to` with its `Site`. It matches no path itself."""

    def __init__(self, add_to: Callable[[Any], None]) -> None:
        self.add_to = add_to

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        return Match.NONE, {}


class PagesRoute(BaseRoute):
    """Takes the paths that no other route takes. `load` runs once, in a thread."""

    def __init__(self, load: Callable[[], ASGIApp]) -> None:
        self._load, self._loading = load, trio.Lock()
        self._site: ASGIApp | None = None

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        # A partial match gives way to a full one of any other route, whatever their order.
        return Match.NONE if scope["path"] == "/v1" else Match.PARTIAL, {}

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with self._loading:
            if self._site is None:
                self._site = await trio.to_thread.run_sync(self._assemble, scope["router"].routes)
        await self._site(scope, receive, send)

    def _assemble(self, routes: Sequence[BaseRoute]) -> ASGIApp:
        site = self._load()
        for route in routes:
            if isinstance(route, SectionRoute):
                route.add_to(site)
        return site
