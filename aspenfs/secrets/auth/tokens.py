"""auth/token: makes tokens, finds out who shows one, renews and revokes them. Vault's paths and words.

Belongs here: the requests. What a new token may have is `new_token.py`; how tokens are stored is
`token_rows.py`.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets import fields
from aspenfs.secrets.auth import addresses, names, new_token
from aspenfs.secrets.auth.token_roles import TokenRole, TokenRoles
from aspenfs.secrets.auth.token_rows import ATTEMPTS, SECOND_NS, SPENT, Ended, StoredToken, Token, TokenRows
from aspenfs.secrets.request import DONE, JSON, Identity, Operation, Request, Response
from aspenfs.secrets.storage import Storage

DEFAULT_TTL_S: Final = 2_764_800  # 768 h, as Vault has it
_WRITES: Final = (Operation.CREATE, Operation.UPDATE)
_PATHS: Final = (
    "create", "create-orphan", "lookup", "lookup-self", "lookup-accessor", "renew", "renew-self",
    "renew-accessor", "revoke", "revoke-self", "revoke-accessor", "revoke-orphan", "tidy",
)  # fmt: skip
Sudo = Callable[[Identity, str], Awaitable[bool]]


async def nothing_ends(accessors: Sequence[str]) -> None:
    """`Ended` where nothing hangs on tokens."""


async def only_root(caller: Identity, path: str) -> bool:
    return "root" in caller.policies


class Tokens:
    """`ended` is called with the accessors of tokens that are gone, so that their leases end. `sudo`: whether
    a caller has that capability on a path below this mount: it may then give policies that it has not."""

    def __init__(
        self,
        storage: Storage,
        clock: Clock,
        entropy: Entropy,
        *,
        ended: Ended = nothing_ends,
        sudo: Sudo = only_root,
    ) -> None:
        self._clock, self._sudo = clock, sudo
        self._rows = TokenRows(storage, clock, entropy, ended)
        self._roles = TokenRoles(storage)

    async def authenticate(self, token: str, remote: str = "") -> Identity:
        """Who shows `token`, from the address `remote`; that counts as one use. AccessDenied if there is no
        such token, or not any more, or not for that address."""
        shown = clean(token)
        found = await self._rows.find(shown) if shown else None
        if found is None:
            raise errors.AccessDenied("permission denied: the token is unknown, expired or revoked")
        if names.INTERNAL_POLICY in found.token.policies:
            raise errors.AccessDenied("permission denied: this token wraps an answer; unwrap it")
        if not addresses.allow(found.token.cidrs, remote):
            raise errors.AccessDenied("permission denied: the token is not for use from this address")
        used = await self._rows.use(found)
        return Identity(
            name=f"token {used.accessor}" if used.accessor else f"batch token {used.display_name}",
            policies=tuple(used.policies),
            entity=used.entity,
            token=used.accessor,
            metadata=used.meta or {},
            shown=shown,
            remote=remote,
        )

    async def wrapper(self, shown: str, *, take: bool) -> Token | None:
        """The token that wraps an answer, if `shown` is one and was not used. `take`: uses it; of several who
        try that at once one gets it."""
        found = await self._rows.find(clean(shown))
        if found is None or names.INTERNAL_POLICY not in found.token.policies:
            return None
        try:
            return await self._rows.use(found) if take else found.token
        except errors.AccessDenied:
            return None

    async def create(
        self, token: Token, *, secret: str = "", parent: StoredToken | None = None
    ) -> tuple[JSON, Token]:
        """Makes a token, without asking who may: Vault's `auth`, and the token as it is stored. Its accessor
        and times are set here; a TTL of 0 is the default one, and for `root` without end."""
        token = replace(token, created_ns=self._clock.time_ns())
        if token.ttl_s or token.period_s or token.explicit_max_ttl_s or "root" not in token.policies:
            token = self._timed(token, token.ttl_s)
        else:
            token = replace(token, renewable=False)
        if token.kind == "batch":
            token = replace(token, renewable=False)
            return self._auth(token, await self._rows.seal(token)), token
        shown, token = await self._rows.add(token, secret, parent)
        return self._auth(token, shown), token

    async def login(self, auth: JSON, path: str) -> JSON:
        """The token that an engine's `Response.auth` names, as the whole `auth`. `path`: of the login."""
        policies = names.policies(auth["policies"], default=not auth.get("no_default_policy"))
        if "root" in policies:
            raise errors.InvalidArgument("auth methods cannot create root tokens")
        made, _ = await self.create(
            Token(
                accessor="",
                kind="batch" if auth.get("token_type") in ("batch", "default-batch") else "service",
                created_ns=0,
                path=path,
                policies=policies,
                display_name=auth.get("display_name", ""),
                entity=auth.get("entity", ""),
                meta=dict(auth.get("metadata") or {}),
                ttl_s=auth.get("ttl", 0),
                max_ttl_s=auth.get("max_ttl", 0),
                explicit_max_ttl_s=auth.get("explicit_max_ttl", 0),
                period_s=auth.get("period", 0),
                renewable=auth.get("renewable", True),
                uses=auth.get("num_uses", 0),
                cidrs=tuple(auth.get("bound_cidrs") or ()),
            )
        )
        return made

    # --- Engine ---

    async def handle(self, request: Request) -> Response:
        first, _, rest = request.path.rstrip("/").partition("/")
        operation, data, caller = request.operation, request.data, request.caller
        if first == "roles":
            return await self._roles.handle(operation, rest, data)
        if first == "accessors" and operation is Operation.LIST:
            return names.listed(self._rows.accessors())
        if first == "create" and rest and operation in _WRITES:
            role = await self._roles.get(rest)
            if role is None:
                raise errors.InvalidArgument(f"unknown role {rest}")
            return await self._create(request, role)
        if first not in _PATHS or (rest and first not in ("lookup", "renew", "revoke", "revoke-orphan")):
            raise errors.NotFound(f"no handler for this path: auth/token/{request.path}")
        data = {"token": rest, **data} if rest else data
        if first in ("lookup", "lookup-self") and operation is Operation.READ:
            return await self._lookup(data if first == "lookup" else {}, caller)
        if operation not in _WRITES:
            raise errors.NotSupported("unsupported operation")
        match first:
            case "create" | "create-orphan":
                return await self._create(request, None)
            case "lookup" | "lookup-self":
                return await self._lookup(data if first == "lookup" else {}, caller)
            case "lookup-accessor":
                return Response(data=self._show(await self._by_accessor(data), ""))
            case "renew" | "renew-self" | "renew-accessor":
                return await self._renew(first, data, caller)
            case "tidy":
                await self._rows.tidy(self._clock.time_ns())
                return Response(status=202, warnings=["Tidy operation successfully finished."])
            case _:
                return await self._revoke(first, data, caller)

    async def exists(self, path: str) -> bool:
        kind, _, name = path.partition("/")
        return kind != "roles" or self._roles.exists(name)

    def is_open(self, path: str, operation: Operation) -> bool:
        return False

    def needs_sudo(self, path: str) -> bool:
        return path.split("/")[0] in ("accessors", "revoke-orphan")

    async def tidy(self, now_ns: int) -> None:
        await self._rows.tidy(now_ns)

    # --- finding ---

    async def _own(self, caller: Identity) -> StoredToken:
        """The token that the caller has shown."""
        if not caller.shown and not caller.token:
            raise errors.AccessDenied("permission denied: this needs a token")
        found = await (
            self._rows.by_accessor(caller.token) if caller.token else self._rows.find(caller.shown)
        )
        if found is None:
            raise errors.AccessDenied("bad token")
        return found

    async def _named(self, data: JSON) -> tuple[StoredToken | None, str]:
        shown = clean(fields.text(data, "token", ""))
        if not shown:
            raise errors.InvalidArgument("missing token ID")
        return await self._rows.find(shown), shown

    async def _by_accessor(self, data: JSON) -> StoredToken:
        accessor = clean(fields.text(data, "accessor", ""))
        if not accessor:
            raise errors.InvalidArgument("missing accessor")
        found = await self._rows.by_accessor(accessor)
        if found is None:
            raise errors.InvalidArgument("invalid accessor")
        return found

    async def _lookup(self, data: JSON, caller: Identity) -> Response:
        if not data.get("token"):
            return Response(data=self._show(await self._own(caller), caller.shown))
        found, shown = await self._named(data)
        if found is None:
            raise errors.AccessDenied("bad token")
        return Response(data=self._show(found, shown))

    # --- creating ---

    async def _create(self, request: Request, role: TokenRole | None) -> Response:
        for _ in range(ATTEMPTS):
            parent = await self._own(request.caller) if request.caller.token or request.caller.shown else None
            if parent is not None and parent.token.kind == "batch":
                raise errors.InvalidArgument("batch tokens cannot create more tokens")
            if parent is not None and parent.token.uses:
                raise errors.InvalidArgument("restricted use token cannot generate child tokens")
            sudo = await self._sudo(request.caller, request.path)
            token, warnings = new_token.wanted(request, role, parent, sudo)
            secret = clean(fields.text(request.data, "id", ""))
            if secret:
                new_token.check_own_id(secret, sudo)
            try:
                auth, _ = await self.create(token, secret=secret, parent=parent if token.parent else None)
                return Response(auth=auth, warnings=warnings)
            except errors.AlreadyExists as error:
                raise errors.InvalidArgument(str(error)) from None
            except errors.Conflict:
                continue  # the parent was renewed or revoked meanwhile
        raise errors.Conflict("the token that creates this one changes all the time: try again")

    # --- time ---

    def _timed(self, token: Token, ttl_s: int) -> Token:
        """With an end `ttl_s` after its creation or renewal, or as late as its limits let it be."""
        now = token.renewed_ns or token.created_ns
        ttl_s = token.period_s or ttl_s or DEFAULT_TTL_S
        limits = [token.explicit_max_ttl_s] if token.explicit_max_ttl_s else []
        if not token.period_s:
            limits += [new_token.MAX_TTL_S, token.max_ttl_s or new_token.MAX_TTL_S]
        ends = [token.created_ns + limit * SECOND_NS for limit in limits]
        expires = min(now + ttl_s * SECOND_NS, *ends) if ends else now + ttl_s * SECOND_NS
        given = token.ttl_s if token.renewed_ns else -((now - expires) // SECOND_NS)
        return replace(token, expires_ns=expires, ttl_s=given)

    async def _renew(self, path: str, data: JSON, caller: Identity) -> Response:
        increment = fields.duration_s(data, "increment")
        for _ in range(ATTEMPTS):
            shown = ""
            if path == "renew-accessor":
                found: StoredToken | None = await self._by_accessor(data)
            elif path == "renew" and data.get("token"):
                found, shown = await self._named(data)
            else:
                found, shown = await self._own(caller), caller.shown
            if found is None:
                raise errors.InvalidArgument("token not found")
            _need_service(found, "renewed")
            if not found.token.renewable or found.token.uses == SPENT:
                raise errors.InvalidArgument("lease is not renewable")
            renewed = replace(found.token, renewed_ns=self._clock.time_ns())
            renewed = self._timed(renewed, increment or found.token.ttl_s)
            try:
                await self._rows.change(found, renewed)
            except errors.Conflict:
                continue
            return Response(auth=self._auth(renewed, shown))
        raise errors.Conflict("this token is changed by too many at once: try again")

    async def _revoke(self, path: str, data: JSON, caller: Identity) -> Response:
        if path == "revoke-accessor":
            await self._rows.revoke((await self._by_accessor(data)).id)
            return DONE
        found = await self._own(caller) if path == "revoke-self" else (await self._named(data))[0]
        _need_service(found, "revoked")
        if path == "revoke-orphan":
            if found is None:
                raise errors.InvalidArgument("token to revoke not found")
            await self._rows.revoke_alone(found)
        elif found is not None:
            await self._rows.revoke(found.id)
        return DONE

    # --- answers ---

    def _left_s(self, token: Token) -> int:
        return max(0, token.expires_ns - self._clock.time_ns()) // SECOND_NS

    def _auth(self, token: Token, shown: str) -> dict[str, Any]:
        """Its `lease_duration` is what was asked for, however long that took."""
        since = token.renewed_ns or token.created_ns
        return {
            "client_token": shown,
            "accessor": token.accessor,
            "policies": list(token.policies),
            "token_policies": list(token.policies),
            "metadata": token.meta,
            "lease_duration": (token.expires_ns - since) // SECOND_NS if token.expires_ns else 0,
            "renewable": token.renewable,
            "entity_id": token.entity,
            "token_type": token.kind,
            "orphan": not token.parent,
            "mfa_requirement": None,
            "num_uses": token.uses,
        }

    def _show(self, found: StoredToken, shown: str) -> dict[str, Any]:
        token = found.token
        answer: dict[str, Any] = {
            "id": shown,
            "accessor": token.accessor,
            "policies": list(token.policies),
            "path": token.path,
            "meta": token.meta,
            "display_name": token.display_name,
            "num_uses": token.uses,
            "orphan": not token.parent,
            "creation_time": token.created_ns // SECOND_NS,
            "creation_ttl": token.ttl_s,
            "issue_time": fields.show_time(token.created_ns),
            "expire_time": fields.show_time(token.expires_ns) or None,
            "ttl": self._left_s(token),
            "explicit_max_ttl": token.explicit_max_ttl_s,
            "entity_id": token.entity,
            "renewable": token.renewable,
            "type": token.kind,
        }
        if token.renewed_ns:
            answer["last_renewal"] = fields.show_time(token.renewed_ns)
            answer["last_renewal_time"] = token.renewed_ns // SECOND_NS
        optional = {"role": token.role, "period": token.period_s, "bound_cidrs": list(token.cidrs)}
        return answer | {name: value for name, value in optional.items() if value}


def _need_service(found: StoredToken | None, change: str) -> None:
    if found is not None and found.token.kind == "batch":
        raise errors.InvalidArgument(f"batch tokens cannot be {change}")


def clean(token: str) -> str:
    """As people paste it: with white space, quotes or a byte order mark around it."""
    return token.strip(" \t\r\n\f\v\0\xa0\ufeff\u200b\"'")
