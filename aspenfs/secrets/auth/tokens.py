"""auth/token: makes tokens, finds out who shows one, renews and revokes them. Vault's paths and words.

Belongs here: the requests. What a new token may have is `new_token.py`; how tokens are stored is
`token_rows.py`.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets import fields
from aspenfs.secrets.auth import addresses, names, new_token
from aspenfs.secrets.auth.batch import is_batch
from aspenfs.secrets.auth.leases import Holder
from aspenfs.secrets.auth.token_roles import TokenRole, TokenRoles
from aspenfs.secrets.auth.token_rows import ATTEMPTS, SECOND_NS, SPENT, Ended, StoredToken, Token, TokenRows
from aspenfs.secrets.mounts import Tuning, capped
from aspenfs.secrets.request import DONE, JSON, Identity, Operation, Request, Response
from aspenfs.secrets.storage import Storage

MOUNT: Final = "auth/token"
_WRITES: Final = (Operation.CREATE, Operation.UPDATE)
_PATHS: Final = (
    "create", "create-orphan", "lookup", "lookup-self", "lookup-accessor", "renew", "renew-self",
    "renew-accessor", "revoke", "revoke-self", "revoke-accessor", "revoke-orphan", "tidy",
)  # fmt: skip
Sudo = Callable[[Identity, str], Awaitable[bool]]
Tuned = Callable[[str], Awaitable[Tuning | None]]
LoginTerms = Callable[[Token], Awaitable[JSON]]


class Made(NamedTuple):
    """A new token: Vault's `auth`, the token as it is stored, and warnings about its limits."""

    auth: JSON
    token: Token
    warnings: Sequence[str]


async def untuned(path: str) -> Tuning:
    """`Tuned` where there is no table of mounts."""
    return Tuning()


async def same_terms(token: Token) -> JSON:
    """`LoginTerms` where there are no auth methods."""
    return {"ttl": token.ttl_s, "max_ttl": token.max_ttl_s, "period": token.period_s}


async def nothing_ends(accessors: Sequence[str]) -> None:
    """`Ended` where nothing hangs on tokens."""


async def only_root(caller: Identity, path: str) -> bool:
    return "root" in caller.policies


class Tokens:
    """`ended` is called with the accessors of tokens that are gone, so that their leases end. `sudo`: whether
    a caller has that capability on a path below this mount: it may then give policies that it has not.
    `tuned`: the limits of the mount that answers for a path, or None. `login_terms`: what the role of a
    login's token grants now, with the names of `login`; InvalidArgument if the role is gone."""

    def __init__(
        self,
        storage: Storage,
        clock: Clock,
        entropy: Entropy,
        *,
        ended: Ended = nothing_ends,
        sudo: Sudo = only_root,
        tuned: Tuned = untuned,
        login_terms: LoginTerms = same_terms,
    ) -> None:
        self._clock, self._sudo, self._tuned, self._login_terms = clock, sudo, tuned, login_terms
        self._rows = TokenRows(storage, clock, entropy, ended, self._is_mounted)
        self._roles = TokenRoles(storage)

    async def authenticate(self, token: str, remote: str = "", *, is_use: bool = True) -> Identity:
        """Who shows `token`, from the address `remote`; that counts as one use if `is_use`. AccessDenied if
        there is no such token, or not any more, or not for that address."""
        shown = clean(token)
        found = await self._rows.find(shown) if shown else None
        if found is None:
            raise errors.AccessDenied("permission denied: the token is unknown, expired or revoked")
        if names.INTERNAL_POLICY in found.token.policies:
            raise errors.AccessDenied("permission denied: this token wraps an answer; unwrap it")
        if not addresses.allow(found.token.cidrs, remote):
            raise errors.AccessDenied("permission denied: the token is not for use from this address")
        used = await self._rows.use(found) if is_use else found.token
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

    async def create(self, token: Token, *, secret: str = "", parent: StoredToken | None = None) -> Made:
        """Makes a token, without asking who may. Its accessor and times are set here; a TTL of 0 is the
        default one, and for `root` without end."""
        token = replace(token, created_ns=await self._rows.start_ns(token.path))
        warnings: Sequence[str] = ()
        if token.ttl_s or token.period_s or token.explicit_max_ttl_s or "root" not in token.policies:
            token, warnings = _timed(token, token.ttl_s, await self._tuning(token))
        else:
            token = replace(token, renewable=False)
        if token.kind == "batch":
            token = replace(token, renewable=False)
            return Made(self._auth(token, await self._rows.seal(token)), token, warnings)
        shown, token = await self._rows.add(token, secret, parent)
        return Made(self._auth(token, shown), token, warnings)

    async def login(self, response: Response, path: str) -> Response:
        """Makes the token that an engine's `Response.auth` describes, and returns the response with the whole
        `auth`. `path`: of the login."""
        auth = response.auth
        assert auth is not None
        policies = names.policies(auth["policies"], default=not auth.get("no_default_policy"))
        if "root" in policies:
            raise errors.InvalidArgument("auth methods cannot create root tokens")
        made = await self.create(
            Token(
                accessor="",
                kind=auth.get("token_type", "service"),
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
        return replace(response, auth=made.auth, warnings=[*response.warnings, *made.warnings])

    async def revoke_below(self, prefix: str) -> None:
        """Ends the tokens that were made at `prefix` or below it, with their descendants and leases."""
        await self._rows.sweep(await self._rows.void_below(prefix), is_fresh=True)

    async def void_below(self, prefix: str) -> None:
        """As `revoke_below`, but leaves the rows and leases to `tidy`, so that it takes one commit."""
        await self._rows.void_below(prefix)

    async def holder(self, caller: Identity) -> Holder | None:
        """Returns what the leases of a caller end with; None if its token has ended."""
        if caller.token:
            return Holder(caller.token) if await self._rows.by_accessor(caller.token) else None
        if not is_batch(caller.shown):
            return Holder("")
        found = await self._rows.find(caller.shown)
        if found is None:
            return None
        parent = await self._rows.parent_of(found.token)
        return Holder(parent.token.accessor if parent is not None else "", found.token.expires_ns)

    async def expire(self, now_ns: int) -> None:
        """The part of `tidy` that ends the leases of expired tokens. It costs one read if there are none."""
        if self._rows.has_expired(now_ns):
            await self._rows.expire(now_ns)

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
        found = await self._rows.by_accessor(_accessor(data))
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
                new_token.check_own_id(secret, token, sudo)
            try:
                made = await self.create(token, secret=secret, parent=parent if token.parent else None)
                return Response(auth=made.auth, warnings=[*warnings, *made.warnings])
            except errors.AlreadyExists as error:
                raise errors.InvalidArgument(str(error)) from None
            except errors.Conflict:
                continue  # the parent was renewed or revoked meanwhile
        raise errors.Conflict("the token that creates this one changes all the time: try again")

    # --- time ---

    async def _is_mounted(self, path: str) -> bool:
        return await self._tuned(path) is not None

    async def _tuning(self, token: Token) -> Tuning:
        """The path of a wrapping token is that of the wrapped answer; its limits are those of auth/token."""
        tuning = await self._tuned(MOUNT if names.INTERNAL_POLICY in token.policies else token.path)
        if tuning is None:
            raise errors.NotFound(f"no handler for route {token.path!r}: its mount was removed just now")
        return tuning

    async def _renewed(self, token: Token, increment_s: int) -> tuple[Token, Sequence[str]]:
        """Returns the token with a new end, by the limits that its role and its mount have now."""
        token = replace(token, renewed_ns=max(self._clock.time_ns(), token.created_ns))
        ttl_s, role_max_s = token.ttl_s, 0
        if token.role:
            role = await self._roles.get(token.role)
            if role is None:
                raise errors.InvalidArgument(
                    f'original token role "{token.role}" could not be found, not renewing'
                )
            token, role_max_s = replace(token, period_s=role.token_period), role.token_explicit_max_ttl
        elif not token.path.startswith(f"{MOUNT}/"):
            terms = await self._login_terms(token)
            token = replace(token, period_s=terms["period"], max_ttl_s=terms["max_ttl"])
            ttl_s, role_max_s = terms["ttl"], terms.get("explicit_max_ttl", 0)
        return _timed(token, increment_s or ttl_s, await self._tuning(token), role_max_s)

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
            renewed, warnings = await self._renewed(found.token, increment)
            try:
                await self._rows.change(found, renewed)
            except errors.Conflict:
                continue
            return Response(auth=self._auth(renewed, shown), warnings=warnings)
        raise errors.Conflict("this token is changed by too many at once: try again")

    async def _revoke(self, path: str, data: JSON, caller: Identity) -> Response:
        if path == "revoke-accessor":
            if (named := await self._rows.by_accessor(_accessor(data))) is None:
                return Response(status=200, warnings=["No token found with this accessor"])
            await self._rows.revoke(named.id)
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


def _timed(token: Token, ttl_s: int, tuning: Tuning, role_max_s: int = 0) -> tuple[Token, Sequence[str]]:
    """Returns the token with an end `ttl_s` after its creation or renewal, or as late as its limits allow,
    and a warning in that case. The limits of mount and role bound each period of a periodic token; only an
    explicit one bounds its whole life. InvalidArgument if a limit has passed."""
    now_ns = token.renewed_ns or token.created_ns
    max_s = min(tuning.max_s, token.max_ttl_s or tuning.max_s)
    asked_s = token.period_s or ttl_s or tuning.default_s
    lifetimes = (token.explicit_max_ttl_s, role_max_s, 0 if token.period_s else max_s)
    expires_ns = min(
        [now_ns + min(asked_s, max_s) * SECOND_NS]
        + [token.created_ns + limit * SECOND_NS for limit in lifetimes if limit]
    )
    if expires_ns <= now_ns:
        raise errors.InvalidArgument("past the max TTL, cannot renew: get a new token")
    given_s = -((now_ns - expires_ns) // SECOND_NS)
    warnings = [capped("period" if token.period_s else "TTL", asked_s, given_s)] if given_s < asked_s else []
    return replace(token, expires_ns=expires_ns, ttl_s=token.ttl_s if token.renewed_ns else given_s), warnings


def _accessor(data: JSON) -> str:
    accessor = clean(fields.text(data, "accessor", ""))
    if not accessor:
        raise errors.InvalidArgument("missing accessor")
    return accessor


def _need_service(found: StoredToken | None, change: str) -> None:
    if found is not None and found.token.kind == "batch":
        raise errors.InvalidArgument(f"batch tokens cannot be {change}")


def clean(token: str) -> str:
    """As people paste it: with white space, quotes or a byte order mark around it."""
    return token.strip(" \t\r\n\f\v\0\xa0\ufeff\u200b\"'")
