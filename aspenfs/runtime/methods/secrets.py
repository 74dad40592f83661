"""Requests about secrets by the control socket, in the words of Vault's API; how far the audit trail is."""

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from aspenfs import errors
from aspenfs.runtime.audit.trail import AuditTrail
from aspenfs.runtime.control.command import Call, Command
from aspenfs.secrets.core import Core, Credentials
from aspenfs.secrets.request import Operation


def secrets_commands(core: Core) -> Mapping[str, Command]:
    async def request(call: Call) -> Mapping[str, Any]:
        """`operation`, `path`, `data`; `token` in place of the user who asks; `wrap_ttl_s`."""
        params = call.params
        token = params.get("token")
        caller = Credentials(token or None, call.uid, call.gid, call.pid)
        try:
            operation = Operation(params["operation"])
        except ValueError:
            raise errors.InvalidArgument(f"operation: {params['operation']!r} is none") from None
        response = await core.request(
            caller,
            operation,
            params["path"],
            params.get("data") or {},
            wrap_ttl_s=params.get("wrap_ttl_s", 0),
        )
        # `asdict` copies each element, and `data` may be a long list.
        return asdict(replace(response, data=None)) | {"data": response.data}

    return {"secrets.request": Command(request)}


def audit_commands(trail: AuditTrail) -> Mapping[str, Command]:
    async def heads(call: Call) -> Mapping[str, Any]:
        """`links`: the newest record, and the newest one that the cluster's log has, [number, hash] each;
        `first`: the oldest one that is kept."""
        known = trail.known()
        links = [trail.head.link, *([known.link] if known is not None else [])]
        return {"first": trail.head.first, "links": [[*link] for link in links]}

    return {"audit.heads": Command(heads)}
