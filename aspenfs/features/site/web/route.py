"""The routes that lead to the web pages. This module is cheap to import, because API clients load it too."""

from collections.abc import Callable, Sequence
from typing import Any

import trio
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Receive, Scope, Send


class SectionRoute(BaseRoute):
    """Lets a feature add pages: `PagesRoute` calls `add_to` with its `Site`. It matches no path itself."""

    def __init__(self, add_to: Callable[[Any], None]) -> None:
        self.add_to = add_to

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        return Match.NONE, {}


class PagesRoute(BaseRoute):
    """Serves the paths that no other route matches. `load` builds the site once, in a thread, on
    first use.
    """

    def __init__(self, load: Callable[[], ASGIApp]) -> None:
        self._load = load
        self._loading = trio.Lock()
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
