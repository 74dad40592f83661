"""sys/: making, opening and closing the secrets; mounts; keys. Vault's paths and words."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets import fields
from aspenfs.secrets.audit import Audit
from aspenfs.secrets.ceremonies import Ceremonies, hand_out, read_share
from aspenfs.secrets.members import Members
from aspenfs.secrets.mounts import Mount
from aspenfs.secrets.opened import ENGINES, Opened
from aspenfs.secrets.request import DONE, JSON, Identity, Operation, Request, Response
from aspenfs.secrets.seal import Seal
from aspenfs.secrets.system_audit import handle_audit

SHARES: Final = 5
THRESHOLD: Final = 3
LEASE_S: Final = 2_764_800  # 768 h, as Vault has it by default
_WRITES: Final = (Operation.CREATE, Operation.UPDATE)
_SEALED: Final = frozenset(
    ("sys/init", "sys/seal-status", "sys/unseal", "sys/health", "sys/leader", "sys/rekey/undo")
)
_SUDO: Final = ("seal", "rotate", "audit", "rekey", "raw", "leases", "openers", "remount")
_CEREMONIES: Final = (
    "rekey/init", "rekey/update", "rekey/verify", "generate-root/attempt", "generate-root/update",
)  # fmt: skip
_UNCONFIRMED: Final = (
    "the cluster has not confirmed the last step: keep the shares, and run `aspen secrets init` again if "
    "`aspen secrets status` reports that there are no secrets"
)


class System:
    """The engine of sys/. `handle_sealed` answers what anybody may ask, also while the secrets are sealed."""

    def __init__(self, seal: Seal, clock: Clock, entropy: Entropy, audit: Audit, members: Members | None,
                 opened: Callable[[], Opened], close: Callable[[], Awaitable[None]]) -> None:  # fmt: skip
        """`opened` raises Sealed while this node is sealed; `close` seals it."""
        self._seal, self._clock, self._audit, self._members = seal, clock, audit, members
        self._opened, self._close = opened, close
        self._ceremonies = Ceremonies(seal, entropy, opened)

    @staticmethod
    def answers_sealed(path: str) -> bool:
        return path in _SEALED

    async def handle_sealed(self, request: Request, *, is_host_root: bool = False) -> Response:
        """`is_host_root`: the caller is root on this host, or runs the daemon, and has shown no token."""
        seal, writes = self._seal, request.operation in _WRITES
        match request.path, writes:
            case "init", False:
                return Response(data={"initialized": seal.config is not None})
            case "init", True:
                return await self._init(request.data, is_host_root)
            case "rekey/undo", _ if writes or request.operation is Operation.READ:
                if writes:
                    _require_host_root(is_host_root, "undo a rekey")
                return await self._ceremonies.undo_rekey(request)
            case "seal-status", False:
                return Response(data=seal.status())
            case "unseal", True:
                if fields.boolean(request.data, "reset"):
                    await seal.keys.ask("forget_shares")
                    return Response(data=seal.status())
                return await self._unseal(request.data)
            case "health", False:
                return self._health(request.data)
            case "leader", False:
                return Response(data={"ha_enabled": True, "is_self": True, "leader_address": ""})
        raise errors.NotSupported("unsupported operation")

    async def _unseal(self, data: JSON) -> Response:
        """`cluster`: the other members get the share, too. Vault has no such field."""
        share, seal = read_share(fields.text(data, "key")), self._seal
        told = {}
        if fields.boolean(data, "cluster") and self._members is not None:
            told["members"] = await self._members.unseal(share)
        if not seal.is_open:
            await seal.unseal(share)
        return Response(data={**seal.status(), **told})

    def _health(self, data: JSON) -> Response:
        seal = self._seal
        status = 501 if seal.config is None else 200 if seal.is_open else 503
        name = {501: "uninitcode", 200: "activecode", 503: "sealedcode"}[status]
        return Response(
            status=fields.integer(data, name, status),
            data={"initialized": status != 501, "sealed": status != 200, "standby": False,
                  "server_time_utc": self._clock.time_ns() // 1_000_000_000},
        )  # fmt: skip

    async def _init(self, data: JSON, is_host_root: bool) -> Response:
        """`again`: for an init whose answer was lost. Vault has no such field."""
        shares = fields.integer(data, "secret_shares", SHARES)
        threshold = fields.integer(data, "secret_threshold", min(THRESHOLD, shares))
        if again := fields.boolean(data, "again"):
            _require_host_root(is_host_root, "make the secrets again")
        made = await self._seal.init(shares, threshold, lambda: self._opened().found(), again=again)
        warnings = () if made.is_confirmed else (_UNCONFIRMED,)
        return hand_out(made.shares, {"root_token": made.root_token}, warnings)

    # --- what policies guard ---

    async def handle(self, request: Request) -> Response:
        operation, data = request.operation, request.data
        if request.path in _CEREMONIES:
            return await self._ceremonies.handle(request)
        first, _, rest = request.path.partition("/")
        match first, operation in _WRITES:
            case "seal", True:
                await self._close()
                return DONE
            case "audit" | "audit-hash", _:
                return await handle_audit(self._audit, self._opened, request)
            case "mounts" | "auth", _:
                return await self._mounts(first, rest, operation, data)
            case "policies", _:
                return await self._policies(rest.partition("/")[2], operation, data)  # behind "acl"
            case "policy", _:
                return await self._policies(rest, operation, data)
            case "openers", _:
                return await self._openers(rest, operation, data)
            case "capabilities-self", True:
                return await self._capabilities(request.caller, data)
            case "capabilities" | "capabilities-accessor", True:
                return await self._capabilities(await self._holder(first, data), data)
            case "remount", True:
                await self._remount(data)
                return DONE
            case "internal", False:
                return await self._whose(rest.removeprefix("ui/mounts").strip("/"))
            case "rotate", True:
                await self._seal.rotate()
                return DONE
            case "key-status", False:
                return Response(data={"term": self._seal.keys.term, "install_time": fields.show_time(
                    self._seal.needed().created_ns), "encryptions": 0})  # fmt: skip
        raise errors.NotFound(f"no handler for route 'sys/{request.path}'")

    async def exists(self, path: str) -> bool:
        return True

    def is_open(self, path: str, operation: Operation) -> bool:
        return path in _CEREMONIES  # the shares authorise these

    def needs_sudo(self, path: str) -> bool:
        return path.split("/")[0] in _SUDO

    async def tidy(self, now_ns: int) -> None:
        pass

    async def _openers(self, name: str, operation: Operation, data: JSON) -> Response:
        """The recipients whose key unseals a node at its start. Vault has no such path."""
        seal = self._seal
        if operation is Operation.LIST or not name:
            return Response(data={"keys": sorted(seal.needed().wraps)})
        if operation is Operation.DELETE:
            await seal.remove_opener(name)
        elif operation in _WRITES:
            await seal.add_opener(name, fields.text(data, "recipient"))
        else:
            raise errors.NotSupported("unsupported operation")
        return DONE

    async def _policies(self, name: str, operation: Operation, data: JSON) -> Response:
        policies = self._opened().policies
        if not name:
            names = policies.names()
            return Response(data={"keys": names, "policies": names})
        if operation in _WRITES:
            text = fields.text(data, "policy", "") or fields.text(data, "rules")
            await policies.write(name, text)
        elif operation is Operation.DELETE:
            await policies.delete(name)
        else:
            found = await policies.text(name)
            if found is None:
                raise errors.NotFound
            return Response(data={"name": name, "policy": found, "rules": found})
        return DONE

    async def _holder(self, kind: str, data: JSON) -> Identity:
        """The identity of the token that a request names, directly or by its accessor."""
        tokens, name = self._opened().tokens, "token" if kind == "capabilities" else "accessor"
        path = "lookup" if name == "token" else "lookup-accessor"
        answer = await tokens.handle(Request(Operation.UPDATE, path, {name: fields.text(data, name)}))
        known = answer.data or {}
        return Identity(name="token", policies=known["policies"], entity=known["entity_id"])

    async def _remount(self, data: JSON) -> None:
        source, target = (fields.text(data, name).strip("/") for name in ("from", "to"))
        if self._opened().leases.has_below(source):  # a lease finds its engine by the path
            raise errors.InvalidArgument(
                f"{source}/ has leases: wait for their end, or write sys/leases/revoke-prefix/{source}"
            )
        await self._opened().mounts.move(source, target)

    async def _capabilities(self, caller: Identity, data: JSON) -> Response:
        paths = fields.texts(data, "paths") or fields.texts(data, "path")
        acl = await self._opened().policies.acl(caller)
        found = {path: acl.capabilities(path) for path in paths}
        return Response(data={**found, "capabilities": found[paths[0]] if paths else []})

    async def _whose(self, path: str) -> Response:
        """The mount that a path belongs to; clients request it first."""
        found = await self._opened().mounts.find(path)
        if found is None:
            raise errors.AccessDenied(f"nothing is mounted at {path}")
        return Response(data={"path": found[0].path + "/", **show(found[0])})

    async def _mounts(self, kind: str, path: str, operation: Operation, data: JSON) -> Response:
        mounts = self._opened().mounts
        prefix = "auth/" if kind == "auth" else ""
        tunes = path.endswith("/tune")
        path = prefix + path.removesuffix("/tune").strip("/")
        table = await mounts.table()
        if path == prefix and operation is Operation.READ:
            return Response(data={
                mount.path.removeprefix(prefix) + "/": show(mount) for mount in table.values()
                if mount.path.startswith("auth/") == (kind == "auth")
                and not mount.path.startswith("sys/")
            })  # fmt: skip
        if tunes and operation in _WRITES:
            config = {name: fields.duration_s(data, name) for name in ("default_lease_ttl", "max_lease_ttl")
                      if name in data}  # fmt: skip
            await mounts.tune(path, config, data.get("description"))
            return DONE
        if operation is Operation.READ:
            if path not in table:
                raise errors.InvalidArgument(f"cannot fetch sysview for path {path}/")
            return Response(data=show(table[path])["config"] if tunes else show(table[path]))
        if operation in _WRITES:
            await mounts.add(self._read_mount(path, data))
        elif operation is Operation.DELETE:
            removed = await mounts.remove(path)
            if removed is not None:
                await self._opened().drop(removed)
        else:
            raise errors.NotSupported("unsupported operation")
        return DONE

    def _read_mount(self, path: str, data: JSON) -> Mount:
        kind = fields.text(data, "type")
        given = data.get("options") or {}
        if not isinstance(given, Mapping):
            raise errors.InvalidArgument("options: not an object")
        options = {name: str(value) for name, value in given.items()}
        if kind == "kv-v2":
            kind = "kv"
        if kind not in ENGINES or path.split("/")[0] in ("sys", ""):
            possible = ", ".join(sorted(ENGINES))
            raise errors.InvalidArgument(f"plugin not found in the catalog: {kind}; there are {possible}")
        if kind == "kv" and options.get("version", "2") != "2":
            raise errors.InvalidArgument("options.version: KV version 2 is the only one here")
        return Mount(path, kind, "", fields.text(data, "description", ""), options)


def _require_host_root(is_host_root: bool, action: str) -> None:
    if not is_host_root:
        raise errors.AccessDenied(f"only root on a host of the cluster may {action}, without a token")


def show(mount: Mount) -> dict[str, Any]:
    """As Vault lists a mount."""
    config: Mapping[str, Any] = mount.config
    return {
        "type": mount.type,
        "description": mount.description,
        "accessor": mount.accessor,
        "uuid": mount.storage,
        "local": False,
        "seal_wrap": False,
        "external_entropy_access": False,
        "options": {"version": "2", **mount.options} if mount.type == "kv" else mount.options or None,
        "config": {
            "default_lease_ttl": config.get("default_lease_ttl") or LEASE_S,
            "max_lease_ttl": config.get("max_lease_ttl") or LEASE_S,
            "force_no_cache": False,
        },
    }
