"""Dispatches the requests to sys/: init, unseal, seal, key rotation, policies and capabilities, as in Vault.

The routes, verbs and fields are declared in `features/access/core/routes.py`. `AccessCore` checks each
request against that table before it arrives here.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields, routes
from aspenfs.features.access.core.audit.records import Audit
from aspenfs.features.access.core.logins import lockout
from aspenfs.features.access.core.policies import rules
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import no_route
from aspenfs.features.access.core.seal.cluster_unseal import ClusterUnseal
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.features.access.core.system import audit_devices, mount_requests
from aspenfs.features.access.core.system.exposed import list_exposed
from aspenfs.features.access.core.system.mount_requests import AUTH
from aspenfs.features.access.core.system.rekey import RekeyHandler, shares_response, whole_share
from aspenfs.features.access.core.system.root_key import RootKeyHandler
from aspenfs.features.access.core.system.status import SystemStatus
from aspenfs.features.access.core.unsealed import SYSTEM, UnsealedCore
from aspenfs.seams import Entropy
from aspenfs.state_machine.store import Store

SHARES: Final = 5
THRESHOLD: Final = 3
_UNCONFIRMED: Final = (
    "the cluster has not confirmed the last step: keep the key shares, and run `aspen secrets init --output "
    "NEW_FILE` if `aspen secrets status` reports that there are no secrets"
)


class SystemEngine:
    """The engine of sys/. `handle_sealed` serves `routes.SEALED`, and `handle` serves all other routes."""

    def __init__(
        self,
        *,
        store: Store,
        seal: Seal,
        status: SystemStatus,
        entropy: Entropy,
        audit: Audit,
        members: ClusterUnseal | None,
        opened: Callable[[], UnsealedCore],
        close: Callable[[], Awaitable[None]],
    ) -> None:
        """`opened` raises Sealed while this node is sealed; `close` seals it."""
        self._seal = seal
        self._status = status
        self._audit = audit
        self._members = members
        self._opened = opened
        self._close = close
        self._rekey_handler = RekeyHandler(seal, entropy, opened)
        self._root_key = RootKeyHandler(store, seal, members)

    async def handle_sealed(self, request: SecretsRequest, *, is_host_root: bool = False) -> SecretsResponse:
        """Handles a route that also works on a sealed node.

        `is_host_root`: the caller is root on this host or the daemon's user, and has presented no token.
        """
        writes = request.operation is not SecretsOperation.READ
        match request.path:
            case "init" if writes:
                return await self._init(request.data, is_host_root)
            case "init":
                return SecretsResponse(data={"initialized": self._seal.config is not None})
            case "rekey/undo":
                if writes:
                    _require_host_root(is_host_root, "undo a rekey")
                return await self._rekey_handler.undo_rekey(request)
            case "seal-status":
                return SecretsResponse(data=self._status.seal())
            case "unseal":
                return await self._unseal(request.data)
            case "health":
                return await self._status.health(request.data)
            case "leader":
                return SecretsResponse(data=await self._status.leader())
        raise no_route(f"sys/{request.path}")

    async def _unseal(self, data: JSON) -> SecretsResponse:
        """Handles sys/unseal. With the field `cluster`, which Vault lacks, the share also goes to the other
        members.
        """
        seal = self._seal
        of_cluster = {}
        if fields.boolean(data, "reset"):
            await seal.keys.ask("forget_shares")
            return SecretsResponse(data=self._status.seal())
        share = whole_share(fields.text(data, "key"))
        if fields.boolean(data, "cluster") and self._members is not None:
            of_cluster["members"] = await self._members.unseal(share)
        warnings: tuple[str, ...] = ()
        if not seal.is_open:
            await seal.unseal(share)
            warnings = self._swap_warnings()
        return SecretsResponse(data={**self._status.seal(), **of_cluster}, warnings=warnings)

    def _swap_warnings(self) -> tuple[str, ...]:
        warning = self._seal.keys.swap_warning
        return (warning,) if warning else ()

    async def _init(self, data: JSON, is_host_root: bool) -> SecretsResponse:
        """Handles sys/init. The field `again`, which Vault lacks, repeats an init whose response was lost."""
        shares = fields.integer(data, "secret_shares", SHARES)
        threshold = fields.integer(data, "secret_threshold", min(THRESHOLD, shares))
        if again := fields.boolean(data, "again"):
            _require_host_root(is_host_root, "initialize the secrets again")
        outcome = await self._seal.init(shares, threshold, lambda: self._opened().found(), again=again)
        warnings = () if outcome.is_confirmed else (_UNCONFIRMED,)
        return shares_response(
            outcome.shares, {"root_token": outcome.root_token}, warnings + self._swap_warnings()
        )

    # --- on an unsealed node ---

    async def handle(self, request: SecretsRequest) -> SecretsResponse:  # noqa: C901 – a table of routes
        """Serves a route of sys/. A case that returns nothing is answered with DONE.

        The cases are the patterns of `routes.py`, which has already checked the verb and the fields.
        """
        matched = routes.find("system", request.path, request.operation)
        if matched is None:
            raise no_route(f"sys/{request.path}")
        if matched.route in routes.KEY_SHARE_ROUTES:
            return await self._rekey_handler.handle(request)
        opened = self._opened()
        data = request.data
        # The value of the pattern's parameter, such as "ci" for openers/ci. Routes with two do not use it.
        name = "".join(matched.parameters.values())
        match matched.route.path.removeprefix("sys/"):
            # The keys.
            case "seal":
                await self._close()
            case "rotate":
                await self._seal.rotate()
            case "root-key":
                return SecretsResponse(data=self._root_key.status())
            case "root-key/shares":
                return await self._root_key.shares(data)
            case "root-key/replace":
                return await self._root_key.replace(data)
            case "root-key/exposed":
                return await list_exposed(opened, data)
            case "rekey/backup":  # Vault keeps one only of shares that are encrypted with PGP
                if request.operation is SecretsOperation.READ:
                    raise errors.InvalidArgument("no backed-up keys found: aspenfs stores no key shares")
            case "key-status":
                return SecretsResponse(data=self._key_status())
            case "openers":  # the recipients whose key unseals a node at its start; Vault has no such path
                return SecretsResponse(data={"keys": sorted(self._seal.needed().wraps)})
            case "openers/{name*}" if request.operation is SecretsOperation.DELETE:
                await self._seal.remove_opener(name)
            case "openers/{name*}":
                await self._seal.add_opener(name, fields.text(data, "recipient"))

            # The records of imports, and the audit devices.
            case "imports/{source}" | "imports/{source}/{row}":
                return await _import_records(opened, request)
            case "audit":
                return await audit_devices.list_devices(self._audit, opened)
            case "audit/{path*}":
                return await audit_devices.handle_device(self._audit, opened, request, name)
            case "audit-hash/{path*}":
                return await audit_devices.hash_input(opened, name, data)

            # The mounts of engines and of auth methods.
            case "mounts":
                return SecretsResponse(data=await mount_requests.list_mounts(opened, ""))
            case "mounts/{path*}":
                return await mount_requests.handle_mount(opened, request, "", name)
            case "mounts/{path*}/tune":
                return await mount_requests.handle_tune(opened, request, name)
            case "auth":
                return SecretsResponse(data=await mount_requests.list_mounts(opened, AUTH))
            case "auth/{path*}":
                return await mount_requests.handle_mount(opened, request, AUTH, name)
            case "auth/{path*}/tune":
                return await mount_requests.handle_tune(opened, request, AUTH + name)
            case "remount":
                return await mount_requests.remount(opened, data)
            case "remount/status/{migration_id}":
                return await mount_requests.remount_status(opened, name)
            case "internal/ui/mounts" | "internal/ui/mounts/{path*}":
                return await mount_requests.preflight(opened, request.caller, name, data)

            # Lockouts and policies.
            case "locked-users":
                return await lockout.list_locked(opened.mounts, data)
            case "locked-users/{mount_accessor}/unlock/{alias_identifier*}":
                return await lockout.unlock(opened.mounts, **matched.parameters)
            case "policies/acl" | "policy":
                names = opened.policies.names()
                return SecretsResponse(data={"keys": names, "policies": names})
            case "policies/acl/{name*}" | "policy/{name*}":
                return await _policy(opened, request, name)
            case "capabilities-self":
                return await _capabilities(opened, request.caller, data)
            case "capabilities":
                return await _capabilities(opened, await opened.tokens.identity_in(data, "token"), data)
            case "capabilities-accessor":
                holder = await opened.tokens.identity_in(data, "accessor")
                return await _capabilities(opened, holder, data)
            case _:
                raise no_route(f"sys/{request.path}")
        return DONE

    def _key_status(self) -> JSON:
        return {
            "term": self._seal.keys.term,
            "install_time": fields.show_time(self._seal.needed().created_ns),
            "encryptions": 0,
        }

    async def exists(self, path: str) -> bool:
        return True

    async def tidy(self, now_ns: int) -> None:
        pass


async def _policy(opened: UnsealedCore, request: SecretsRequest, name: str) -> SecretsResponse:
    policies = opened.policies
    if request.operation is SecretsOperation.READ:
        stored_text = await policies.text(name)
        if stored_text is None:
            raise errors.NotFound
        return SecretsResponse(data={"name": name, "policy": stored_text, "rules": stored_text})
    if request.operation is SecretsOperation.DELETE:
        await policies.delete(name)
        return DONE
    text = fields.text(request.data, "policy", "")
    older = fields.text(request.data, "rules", "")
    if not text and request.data.get("rules") is None:
        raise errors.InvalidArgument("missing policy: send its text, or delete it")
    await policies.write(name, rules.decoded(text or older))
    if text and older and text != older:
        return SecretsResponse(
            warnings=["rules was ignored: it is the older name of policy, which was given too"]
        )
    return DONE


async def _import_records(opened: UnsealedCore, request: SecretsRequest) -> SecretsResponse:
    """Keeps texts for `aspen secrets import`. They name secrets, and decide what its --prune removes."""
    if "root" not in request.caller.policies:
        raise errors.AccessDenied("permission denied: only root may access the records of imports")
    storage = opened.storage_of(SYSTEM)
    row = request.path.rstrip("/")
    if request.operation is SecretsOperation.LIST:
        return SecretsResponse(data={"keys": storage.names(f"{row}/")})
    if request.operation is SecretsOperation.READ:
        if (entry := await storage.get(row)) is None:
            raise errors.NotFound
        return SecretsResponse(data={"copies": entry.value.decode()})
    await storage.commit({row: fields.text(request.data, "copies").encode()})
    return DONE


async def _capabilities(opened: UnsealedCore, holder: CallerIdentity, data: JSON) -> SecretsResponse:
    paths = [*fields.texts(data, "paths"), *fields.texts(data, "path")]
    if not paths:
        raise errors.InvalidArgument("missing paths")
    acl = await opened.policies.acl(holder)
    by_path: Mapping[str, object] = {path: acl.capabilities(path) for path in paths}
    return SecretsResponse(data={**by_path, "capabilities": by_path[paths[0]]})


def _require_host_root(is_host_root: bool, action: str) -> None:
    if not is_host_root:
        raise errors.AccessDenied(f"only root on a host of the cluster may {action}, without a token")
