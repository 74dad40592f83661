"""The clients on the cluster's page. `aspen client list` is for root, so this needs `sudo`."""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs.access.core.request import SecretsOperation
from aspenfs.access.core.router import Authorizer
from aspenfs.features.client_mounts.service.rpc import SESSIONS, ask_all
from aspenfs.features.client_mounts.service.server import ClientServer
from aspenfs.features.site.api import Visit

PATH: Final = "sys/clients"


async def clients(server: ClientServer, visit: Visit, caller: Authorizer) -> Mapping[str, Any] | None:
    if not caller.may_sudo(SecretsOperation.READ, PATH):
        return None
    await caller.check(SecretsOperation.READ, PATH)  # this writes the audit record
    found = await ask_all(server, SESSIONS, None, server.sessions())
    rows = [{**one, "state": "connected" if one["connected"] else "away"} for one in found["sessions"]]
    present = {one["client"] for one in rows}
    for one in await server.registry.clients():
        if one["name"] not in present:
            state = "not connected" if one["expires"] else "token invalid"
            rows.append({"client": one["name"], "export": one["export"], "state": state})
    return {**visit.paged(sorted(rows, key=lambda one: one["client"] or "")), "silent": found["silent"]}
