"""sys/: making, opening and closing the secrets; policies; keys. Vault's paths and words.

Belongs here: which handler answers which route of sys/. Not here: which routes, verbs and fields there are
(`routes.py`); `Core` has checked a request against that table before it arrives here.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.seams import Entropy
from aspenfs.secrets import fields, routes, system_audit, system_mounts
from aspenfs.secrets.audit import Audit
from aspenfs.secrets.ceremonies import Ceremonies, hand_out, whole_share
from aspenfs.secrets.members import Members
from aspenfs.secrets.opened import Opened
from aspenfs.secrets.request import DONE, JSON, Identity, Operation, Request, Response
from aspenfs.secrets.schema import no_route
from aspenfs.secrets.seal import Seal
from aspenfs.secrets.system_mounts import AUTH
from aspenfs.secrets.system_status import Status

SHARES: Final = 5
THRESHOLD: Final = 3
_UNCONFIRMED: Final = (
    "the cluster has not confirmed the last step: keep the shares, and run `aspen secrets init` again if "
    "`aspen secrets status` reports that there are no secrets"
)


class System:
    """The engine of sys/. `handle_sealed` answers `routes.SEALED`, and `handle` all other routes."""

    def __init__(self, store: Store, seal: Seal, status: Status, entropy: Entropy, audit: Audit,
                 members: Members | None, opened: Callable[[], Opened],
                 close: Callable[[], Awaitable[None]]) -> None:  # fmt: skip
        """`opened` raises Sealed while this node is sealed; `close` seals it."""
        self._seal, self._status, self._audit, self._members = seal, status, audit, members
        self._store, self._opened, self._close = store, opened, close
        self._ceremonies = Ceremonies(seal, entropy, opened)

    async def handle_sealed(self, request: Request, *, is_host_root: bool = False) -> Response:
        """`is_host_root`: the caller is root on this host, or runs the daemon, and has shown no token."""
        writes = request.operation is not Operation.READ
        match request.path:
            case "init" if writes:
                return await self._init(request.data, is_host_root)
            case "init":
                return Response(data={"initialized": self._seal.config is not None})
            case "rekey/undo":
                if writes:
                    _require_host_root(is_host_root, "undo a rekey")
                return await self._ceremonies.undo_rekey(request)
            case "seal-status":
                return Response(data=self._status.seal())
            case "unseal":
                return await self._unseal(request.data)
            case "health":
                return await self._status.health(request.data)
            case "leader":
                return Response(data=await self._status.leader())
        raise no_route(f"sys/{request.path}")

    async def _unseal(self, data: JSON) -> Response:
        """`cluster`: the other members get the share, too. Vault has no such field."""
        seal, told = self._seal, {}
        if fields.boolean(data, "reset"):
            await seal.keys.ask("forget_shares")
            return Response(data=self._status.seal())
        share = whole_share(fields.text(data, "key"))
        if fields.boolean(data, "cluster") and self._members is not None:
            told["members"] = await self._members.unseal(share)
        if not seal.is_open:
            await seal.unseal(share)
        return Response(data={**self._status.seal(), **told})

    async def _init(self, data: JSON, is_host_root: bool) -> Response:
        """`again`: for an init whose answer was lost. Vault has no such field."""
        shares = fields.integer(data, "secret_shares", SHARES)
        threshold = fields.integer(data, "secret_threshold", min(THRESHOLD, shares))
        if again := fields.boolean(data, "again"):
            _require_host_root(is_host_root, "make the secrets again")
        made = await self._seal.init(shares, threshold, lambda: self._opened().found(), again=again)
        warnings = () if made.is_confirmed else (_UNCONFIRMED,)
        return hand_out(made.shares, {"root_token": made.root_token}, warnings)

    # --- on an unsealed node ---

    async def handle(self, request: Request) -> Response:
        found = routes.find("system", request.path, request.operation)
        if found is None:
            raise no_route(f"sys/{request.path}")
        if found.route in routes.CEREMONIES:
            return await self._ceremonies.handle(request)
        opened, data, name = self._opened(), request.data, "".join(found.parameters.values())
        match found.route.path.removeprefix("sys/"):
            case "seal":
                await self._close()
            case "rotate":
                await self._seal.rotate()
            case "key-status":
                return Response(data={"term": self._seal.keys.term, "install_time": fields.show_time(
                    self._seal.needed().created_ns), "encryptions": 0})  # fmt: skip
            case "openers":  # the recipients whose key unseals a node at its start; Vault has no such path
                return Response(data={"keys": sorted(self._seal.needed().wraps)})
            case "openers/{name*}" if request.operation is Operation.DELETE:
                await self._seal.remove_opener(name)
            case "openers/{name*}":
                await self._seal.add_opener(name, fields.text(data, "recipient"))
            case "audit":
                return system_audit.list_devices(self._audit)
            case "audit/{path*}":
                return system_audit.handle_device(self._audit, request, name)
            case "audit-hash/{path*}":
                return await system_audit.hash_input(opened.path_hashes, name, data)
            case "mounts":
                return Response(data=await system_mounts.list_mounts(opened, ""))
            case "mounts/{path*}":
                return await system_mounts.handle_mount(self._store, opened, request, "", name)
            case "mounts/{path*}/tune":
                return await system_mounts.handle_tune(opened, request, name)
            case "auth":
                return Response(data=await system_mounts.list_mounts(opened, AUTH))
            case "auth/{path*}":
                return await system_mounts.handle_mount(self._store, opened, request, AUTH, name)
            case "auth/{path*}/tune":
                return await system_mounts.handle_tune(opened, request, AUTH + name)
            case "remount":
                return await system_mounts.remount(opened, data)
            case "remount/status/{migration_id}":
                return await system_mounts.remount_status(opened, name)
            case "internal/ui/mounts" | "internal/ui/mounts/{path*}":
                return await system_mounts.preflight(opened, request.caller, name)
            case "policies/acl" | "policy":
                names = opened.policies.names()
                return Response(data={"keys": names, "policies": names})
            case "policies/acl/{name*}" | "policy/{name*}":
                return await _policy(opened, request, name)
            case "capabilities-self":
                return await _capabilities(opened, request.caller, data)
            case "capabilities":
                return await _capabilities(opened, await _holder(opened, "lookup", "token", data), data)
            case "capabilities-accessor":
                holder = await _holder(opened, "lookup-accessor", "accessor", data)
                return await _capabilities(opened, holder, data)
            case _:
                raise no_route(f"sys/{request.path}")
        return DONE

    async def exists(self, path: str) -> bool:
        return True

    async def tidy(self, now_ns: int) -> None:
        pass


async def _policy(opened: Opened, request: Request, name: str) -> Response:
    policies = opened.policies
    if request.operation is Operation.READ:
        found = await policies.text(name)
        if found is None:
            raise errors.NotFound
        return Response(data={"name": name, "policy": found, "rules": found})
    if request.operation is Operation.DELETE:
        await policies.delete(name)
        return DONE
    text, older = fields.text(request.data, "policy", ""), fields.text(request.data, "rules", "")
    if not text and request.data.get("rules") is None:
        raise errors.InvalidArgument("missing policy: send its text, or delete it")
    await policies.write(name, _plain(text or older))
    if text and older and text != older:
        return Response(warnings=["rules was ignored: it is the older name of policy, which was given too"])
    return DONE


def _plain(policy: str) -> str:
    """A policy may be sent in base64. No policy is valid base64 itself, since that has no braces."""
    with suppress(ValueError):
        return fields.from_base64(policy).decode() or policy
    return policy


async def _holder(opened: Opened, lookup: str, name: str, data: JSON) -> Identity:
    """The identity of the token that the field `name` gives, by the path `lookup` of auth/token."""
    try:
        answer = await opened.tokens.handle(
            Request(Operation.UPDATE, lookup, {name: fields.text(data, name)})
        )
    except errors.AccessDenied:  # 403 would mean the caller's own token
        raise errors.InvalidArgument("invalid token: it is unknown, expired or revoked") from None
    known = answer.data or {}
    return Identity(name="token", policies=known["policies"], entity=known["entity_id"])


async def _capabilities(opened: Opened, holder: Identity, data: JSON) -> Response:
    paths = [*fields.texts(data, "paths"), *fields.texts(data, "path")]
    if not paths:
        raise errors.InvalidArgument("missing paths")
    acl = await opened.policies.acl(holder)
    found: Mapping[str, object] = {path: acl.capabilities(path) for path in paths}
    return Response(data={**found, "capabilities": found[paths[0]]})


def _require_host_root(is_host_root: bool, action: str) -> None:
    if not is_host_root:
        raise errors.AccessDenied(f"only root on a host of the cluster may {action}, without a token")
