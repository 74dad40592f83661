"""The forge's HTTP routes, called without a server."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from starlette.routing import Router

from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.forge.web.pages.section import add_to
from aspenfs.features.forge.web.smart.router import routes
from aspenfs.features.site.web.renderers import RendererPool
from aspenfs.features.site.web.site import Site
from aspenfs.web.connection import HttpPeer
from tests.support.forge.teams import Team
from tests.support.secrets.cores import Secrets


class Served:
    """Requests come from root. A page is the name of its template and its values."""

    def __init__(self, team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        async def render(_: Any, template: Any, values: Any) -> Any:
            return f"{template} {values}".encode()

        monkeypatch.setattr(RendererPool, "render", render)
        self.secrets, people = Secrets(), PrincipalResolver(team.forge.clock.monotonic_ns, str)
        resources: Any = SimpleNamespace(status=lambda: {"mountpoint": "/mnt"}, node_names=dict)
        self.service = ForgeService(
            team.forge, GitHost(tmp_path / "host"), people, self.secrets.core, resources
        )
        site = Site(self.secrets.core, resources.status)
        add_to(site, self.service)
        self._app = Router(routes(self.service), default=site)
        self.answered, self.gone = trio.Event(), trio.Event()
        self.is_stalled = False  # the client neither reads an answer of success nor ends a POST

    async def __call__(self, address: Any, body: Any = None, **headers: Any) -> Any:
        """The status and the body, as one text that ends with "[cut]" if the answer has no end."""
        path, _, query = address.partition("?")
        kind = f"application/x-{path.rpartition('/')[2]}-request"
        if self.secrets.root_token:
            headers["authorization"] = f"Bearer {self.secrets.root_token}"
        headers |= {"host": "h", "sec-fetch-site": "same-origin", "content-type": kind}
        scope = {
            "type": "http",
            "method": "GET" if body is None else "POST",
            "scheme": "http",
            "path": path,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "state": {"client": SimpleNamespace(peer=HttpPeer(uid=0, gid=0))},
        }
        incoming, sent = (
            [{"type": "http.request", "body": body or b"", "more_body": self.is_stalled and bool(body)}],
            [],
        )

        async def receive() -> Any:
            if incoming:
                return incoming.pop()
            await self.gone.wait()
            return {"type": "http.disconnect"}

        async def send(message: Any) -> None:
            sent.append(message)
            self.answered.set()
            if self.is_stalled and body is None and sent[0]["status"] == 200:
                await self.gone.wait()

        await self._app(scope, receive, send)
        self.headers = dict(sent[0]["headers"])
        text = b"".join(one.get("body", b"") for one in sent).decode()
        return f"{sent[0]['status']} {text}" + "[cut]" * (len(sent) == 1 or sent[-1].get("more_body", False))
