"""The control socket's methods for secrets: any request of Vault's API, and the audit trails."""

import os
import re
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from aspenfs import errors
from aspenfs.control.command import Call, Command, holds
from aspenfs.errors import Reason
from aspenfs.features.access.core.audit.acts import administering, by_process
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, CallerCredentials, clean
from aspenfs.features.access.service.audit.replica_files import replicas
from aspenfs.features.access.service.audit.trail import AuditTrail, published_links
from aspenfs.formats import exact_json
from aspenfs.host.local_user import MountView, Ownership
from aspenfs.web import json_body

# The users' socket refuses these trees, except for reads of `_READ_BY_USERS`. Some of their routes need no
# policy, such as sys/init, and others turn a policy into a token or more rights.
_NO_ENGINES: Final = ("sys", "auth", "identity")
_READ_BY_USERS: Final = ("sys/seal-status/", "sys/internal/ui/mounts/")
# The routes of Vault's API that work through all tokens, leases or certificates of a kind.
_SLOW_ROUTE: Final = re.compile(r"/(tidy|revoke[\w-]*|remount|rotate)(/|$)")
# Grants and changes of identities work through all members of a group.
_SLOW_PREFIXES: Final = ("identity/", "auth/unix/")


def secrets_commands(core: AccessCore, users: MountView | None = None) -> Mapping[str, Command]:
    async def request(call: Call, *, view: MountView | None = None) -> Mapping[str, Any]:
        """Executes the request given by `operation`, `path`, `data` and `wrap_ttl_s`.

        The caller is authenticated by `token` if there is one, otherwise by its uid and gid. The users'
        socket has a `view` of the mount, and serves only what `_admit` lets pass.

        msgpack has no numbers beyond 64 bits. So the text `json` may hold these parameters, and with
        `accepts_json` an answer's `data` is JSON text if it has such a number.
        """
        params = call.params
        if isinstance(text := params.get("json"), str):
            params = {**params, **json_body.parse(text.encode())}
        token = params.get("token")
        caller = CallerCredentials(token or None, call.uid, call.gid, call.pid)
        try:
            operation = SecretsOperation(params["operation"])
        except ValueError:
            raise errors.InvalidArgument(
                f"operation: {params['operation']!r} is not a known operation"
            ) from None
        if view is not None:
            _admit(call, view, operation, params)
        response = await core.request(
            caller,
            operation,
            params["path"],
            params.get("data") or {},
            wrap_ttl_s=params.get("wrap_ttl_s", 0),
        )
        numbers = exact_json.long_numbers(response.data)
        is_text = numbers and params.get("accepts_json")
        if not is_text and any(isinstance(number, int) for number in numbers):
            raise errors.NotSupported("the response has an integer beyond 64 bits: upgrade this client")
        data = exact_json.dumps_long(response.data) if is_text else response.data
        # `asdict` copies each element, and `data` may be a long list.
        return asdict(replace(response, data=None)) | {"data": data}

    for_users = partial(request, view=users or MountView())
    return {"secrets.request": Command(request, for_users=for_users, slow=_is_slow, drained=True)}


def _is_slow(params: Mapping[str, object]) -> bool:
    operation = params.get("operation")
    path = params.get("path")
    # A deletion may be that of an engine with its secrets, or of a login with its tokens.
    if operation in ("list", "delete"):
        return True
    if not isinstance(path, str):
        return False
    if operation == "read":
        return path.endswith("/crl/rotate")  # Vault's API rebuilds a revocation list by a read
    return operation == "update" and (path.startswith(_SLOW_PREFIXES) or bool(_SLOW_ROUTE.search(path)))


def _admit(call: Call, view: MountView, operation: SecretsOperation, params: Mapping[str, Any]) -> None:
    """Raises AccessDenied unless the users' socket serves this request.

    It must go to an engine, and the mount's options must allow it. The user's policies decide afterwards, as
    they do for a file of secrets/.
    """
    if not isinstance(params.get("path"), str) or not isinstance(params.get("data") or {}, dict):
        raise errors.InvalidArgument("the request's path must be a string, and its data a map")
    if params.get("token") or params.get("wrap_ttl_s"):
        raise errors.AccessDenied(
            "tokens can only be used with Vault's API: this socket identifies users by their uid"
        )
    path = clean(params["path"])
    reads = operation in (SecretsOperation.READ, SecretsOperation.LIST)
    is_open_to_users = reads and f"{path}/".startswith(_READ_BY_USERS)
    if path.partition("/")[0] in _NO_ENGINES and not is_open_to_users:
        raise errors.AccessDenied(
            f"only root and the user who runs the daemon may ask for {path!r:.80}"
        ).because(Reason.NOT_OWNER)
    # The request is judged like an access to a file of the caller's own, so only the options can refuse it.
    own_file = Ownership(0o600, call.uid, call.gid)
    if not view.allows(call.user, os.R_OK if reads else os.W_OK, own_file):
        raise errors.AccessDenied("permission denied by the mount's option ro, uid= or umask=")


def audit_commands(trail: AuditTrail, **others: AuditTrail) -> Mapping[str, Command]:
    async def heads(call: Call) -> Mapping[str, Any]:
        """Returns how far each audit trail of this node reaches.

        `first` is the oldest retained record's number. `links` has [number, hash] of the newest and the last
        published record. `condensed` has both for the condensed files. `trails` has all that for the other
        trails, by name.
        """
        return {**extent(trail), "trails": {name: extent(other) for name, other in others.items()}}

    def extent(trail: AuditTrail) -> Mapping[str, Any]:
        published = trail.known()
        links = [trail.head.link]
        if published is not None:
            links.append(published.link)
        head = trail.condenser.head
        condensed = {"first": head.first, "links": [[*head.link]]} if head else {}
        return {"first": trail.head.first, "links": [[*link] for link in links], "condensed": condensed}

    return {"audit.heads": Command(heads)}


def replica_commands(core: AccessCore) -> Mapping[str, Command]:
    async def heads(call: Call) -> Mapping[str, Any]:
        """Returns for each replica's folder, by its name, the last published [number, hash] of each trail."""
        return {
            folder.name: {trail: [*link] for trail, link in published_links(core.store, node).items()}
            for node, folder in replicas(Path(core.audit.place)).items()
        }

    return {"audit.copy_heads": Command(heads)}


def audited(core: AccessCore, commands: Mapping[str, Command]) -> Mapping[str, Command]:
    """Returns `commands`, with each one that is marked `audited` wrapped so that its calls are recorded."""

    async def run(method: str, command: Command, call: Call) -> Any:
        if not holds(command.audited, call.params):
            return await command.handler(call)
        with administering(by_process(core.local.subject(call.uid, call.gid), call.pid), method, call.params):
            return await command.handler(call)

    return {
        method: command._replace(handler=partial(run, method, command)) if command.audited else command
        for method, command in commands.items()
    }
