"""The clients on the cluster's page. `aspen client list` is for root, so this needs `sudo`."""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.client_mounts.service.member.server import ClientServer
from aspenfs.features.client_mounts.service.rpc import SESSIONS, ask_all
from aspenfs.features.site.api import Visit

PATH: Final = "sys/clients"


async def clients(server: ClientServer, visit: Visit, caller: Authorizer) -> Mapping[str, Any] | None:
    if not caller.may_sudo(SecretsOperation.READ, PATH):
        return None
    await caller.check(SecretsOperation.READ, PATH)  # this writes the audit record
    answers = await ask_all(server, SESSIONS, None, server.sessions())
    rows = [
        {**session, "state": "connected" if session["connected"] else "away"}
        for session in answers["sessions"]
    ]
    present = {row["client"] for row in rows}
    for client in await server.registry.clients():
        if client["name"] not in present:
            state = "not connected" if client["expires"] else "token invalid"
            rows.append({"client": client["name"], "export": client["export"], "state": state})
    return {**visit.paged(sorted(rows, key=lambda row: row["client"] or "")), "silent": answers["silent"]}
