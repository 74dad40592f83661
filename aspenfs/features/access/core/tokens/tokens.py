"""auth/token: creates, authenticates, renews and revokes tokens. Paths and messages are Vault's.

The rules for new tokens are in `new_token.py`, and the storage is in `token_rows.py`. Here `shown` is always
the secret string that a caller presents, and a `Token` has the properties that belong to it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.records import AuditScope
from aspenfs.features.access.core.logins import addresses, names
from aspenfs.features.access.core.mounts import Tuning, capped_warning
from aspenfs.features.access.core.request import (
    JSON,
    NOBODY,
    CallerIdentity,
    Person,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.storage import Commit, EngineStorage
from aspenfs.features.access.core.tokens import new_token
from aspenfs.features.access.core.tokens.batch_tokens import is_batch
from aspenfs.features.access.core.tokens.leases import LeaseHolder
from aspenfs.features.access.core.tokens.token_roles import TokenRole, TokenRoles
from aspenfs.features.access.core.tokens.token_rows import (
    BATCH_ONLY,
    MADE_BY,
    OWN,
    SECOND_NS,
    SPENT,
    UNKNOWN_TOKEN,
    Ended,
    StoredToken,
    Token,
    TokenRows,
)
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

MOUNT: Final = "auth/token"
DISABLED: Final = "this identity is disabled or deleted: ask an administrator"
_WRITES: Final = (SecretsOperation.CREATE, SecretsOperation.UPDATE)
_PATHS: Final = (
    "create", "create-orphan", "lookup", "lookup-self", "lookup-accessor", "renew", "renew-self",
    "renew-accessor", "revoke", "revoke-self", "revoke-accessor", "revoke-orphan", "tidy",
)  # fmt: skip
_WITH_TOKEN_IN_PATH: Final = ("lookup", "renew", "revoke", "revoke-orphan")  # as in lookup/TOKEN
Sudo = Callable[[CallerIdentity, str], Awaitable[bool]]
Tuned = Callable[[str], Awaitable[Tuning | None]]
PersonOf = Callable[[Token], Awaitable[Person]]
CanNarrow = Callable[[Person], Awaitable[bool]]
LoginTerms = Callable[[Token, CallerIdentity], Awaitable[JSON]]


class CreatedToken(NamedTuple):
    """A newly created token: Vault's `auth` object, the stored token, and warnings about capped TTLs."""

    auth: JSON
    token: Token
    warnings: Sequence[str]


async def untuned(path: str) -> Tuning:
    """Returns the default limits for any path: the `Tuned` callback when there is no mount table."""
    return Tuning()


async def same_terms(token: Token, caller: CallerIdentity) -> JSON:
    """Returns the token's own limits: the `LoginTerms` callback when there are no auth methods."""
    return {"ttl": token.ttl_s, "max_ttl": token.max_ttl_s, "period": token.period_s}


async def nobody(token: Token) -> Person:
    """Returns no entity: the `PersonOf` callback when there are no identities."""
    return NOBODY


async def always_narrows(holder: Person) -> bool:
    """Returns True: the `CanNarrow` callback when there are no older members."""
    return True


def check_enabled(person: Person) -> None:
    if person.is_disabled:
        raise errors.AccessDenied(f"permission denied: {DISABLED}").because(Reason.IDENTITY_DISABLED)


async def nothing_ends(accessors: Sequence[str]) -> None:
    """Does nothing: the `Ended` callback when no secret leases depend on tokens."""


async def only_root(caller: CallerIdentity, path: str) -> bool:
    return "root" in caller.policies


class Tokens:
    """The engine of auth/token.

    It reaches the other parts of the secrets through these callbacks:

        ended        gets the accessors of deleted tokens, and revokes their secret leases
        sudo         whether a caller has `sudo` on a path of this mount, and so may grant policies it lacks
        tuned        the limits of the mount that contains a path, or None
        login_terms  the limits that the role of a login's token has now, with the keys that `login` reads;
                     it raises InvalidArgument if the role is gone
        person_of    the entity behind a token
        named_ns     the `Token.named_ns` of a new token
        can_narrow   whether all members honour `Token.is_narrowed`, for a new token of this holder
    """

    def __init__(
        self,
        storage: EngineStorage,
        clock: Clock,
        entropy: Entropy,
        *,
        ended: Ended = nothing_ends,
        sudo: Sudo = only_root,
        tuned: Tuned = untuned,
        login_terms: LoginTerms = same_terms,
        person_of: PersonOf = nobody,
        named_ns: Callable[[], int] = lambda: 0,
        can_narrow: CanNarrow = always_narrows,
    ) -> None:
        self.person_of = person_of
        self._named_ns = named_ns
        self._can_narrow = can_narrow
        self._clock = clock
        self._sudo = sudo
        self._tuned = tuned
        self._login_terms = login_terms
        self._rows = TokenRows(storage, clock, entropy, ended, self._is_mounted)
        self._roles = TokenRoles(storage)
        self._current_writer = storage.current_writer

    @property
    def rows(self) -> TokenRows:
        return self._rows

    async def authenticate(
        self,
        token: str,
        remote: str = "",
        *,
        is_use: bool = True,
        entry: AuditScope | None = None,
        spent: bool = False,
    ) -> CallerIdentity:
        """Returns the identity of a caller who presents `token` from the address `remote`.

        It consumes a use if `is_use`. With `spent`, the token may be in its last use.

        Raises AccessDenied if the token is unknown, no longer valid, a wrapping token, or bound to other
        addresses, or if its identity is disabled; `entry` then records whose it is.
        """
        shown = clean(token)
        stored = await self._rows.find(shown, spent=spent) if shown else None
        if stored is None:
            raise errors.AccessDenied(UNKNOWN_TOKEN).because(Reason.UNKNOWN_TOKEN)
        if names.INTERNAL_POLICY in stored.token.policies:
            raise errors.AccessDenied("permission denied: this token wraps a response; unwrap it")
        if not addresses.allow(stored.token.cidrs, remote):
            raise errors.AccessDenied("permission denied: the token cannot be used from this address")
        identity = await self.identity_of(stored.token, shown, remote)
        if entry is not None:
            entry.identified(identity)
        check_enabled(identity.person)
        # Revoking a holder leaves a time under its mark, and older tokens that descend from it are invalid.
        # Deleting their rows is not enough: a token could make its successor during the revocation.
        marks = [*identity.makers]
        if stored.token.kind == "batch":  # it has no row to delete, so its own holder's marks count too
            holder_marks = [*identity.marks, f"entity:{stored.token.identity}"]
            marks += [scope + mark for scope in ("", OWN, BATCH_ONLY) for mark in holder_marks]
        if marks and stored.token.created_ns <= await self._rows.voided_ns(*marks):
            raise errors.AccessDenied(UNKNOWN_TOKEN).because(Reason.UNKNOWN_TOKEN)
        if is_use:
            await self._rows.use(stored)
        return identity

    async def steady_until_ns(self, shown: str) -> float:
        """Returns until when a token stays valid if no row changes, or 0 if its uses are counted."""
        until_ns = float("inf")
        stored = await self._rows.find(shown)  # the token, and then each of its ancestors
        while stored is not None and not stored.token.uses:
            until_ns = min(until_ns, stored.token.expires_ns or until_ns)
            if not stored.token.parent:
                return until_ns
            stored = await self._rows.parent_of(stored.token)
        return 0

    async def identity_of(self, token: Token, shown: str = "", remote: str = "") -> CallerIdentity:
        person = await self.person_of(token)
        return CallerIdentity(
            name=f"token {token.accessor}" if token.accessor else f"batch token {token.display_name}",
            policies=tuple(token.policies),
            entity=person.name_for(token.entity),
            display_name=token.display_name,
            token=token.accessor,
            metadata=token.meta or {},
            shown=shown,
            remote=remote,
            person=person,
            scope=token.scope,
            maker_policies=token.maker_policies,
            created_ns=token.created_ns,
            makers=token.makers,
            made_by=token.login.get(MADE_BY, ""),
            has_chosen_metadata=not token.is_from_login,
        )

    async def identity_in(self, data: JSON, name: str) -> CallerIdentity:
        """Returns the identity of the token that a request names in the field `name`: "token" or "accessor".

        A disabled identity has no policies. Raises InvalidArgument if there is no such token.
        """
        stored: StoredToken | None
        if name == "accessor":
            stored = await self._by_accessor(data)
        else:
            stored, _ = await self._named(data)
        if stored is None:
            raise errors.InvalidArgument("invalid token: it is unknown, expired or revoked")
        identity = await self.identity_of(stored.token)
        return CallerIdentity(name=identity.name) if identity.person.is_disabled else identity

    async def wrapper(self, shown: str, *, take: bool) -> Token | None:
        """Looks up an unused wrapping token; returns None if `shown` is not one.

        With `take`, the token is consumed; of several concurrent callers, only one gets it. Raises
        AccessDenied if the identity that it was made for is disabled.
        """
        stored = await self._rows.find(clean(shown))
        if stored is None or names.INTERNAL_POLICY not in stored.token.policies:
            return None
        check_enabled(await self.person_of(stored.token))
        try:
            return await self._rows.use(stored) if take else stored.token
        except errors.AccessDenied:
            return None

    async def create(
        self,
        token: Token,
        *,
        secret: str = "",
        parent: StoredToken | None = None,
        guards: Mapping[str, int] = {},
        commit: Commit | None = None,
    ) -> CreatedToken:
        """Creates a token without any permission check, and sets its accessor and times.

        A TTL of 0 means the default TTL, or no expiry for a root token. `guards` are for `TokenRows.add`.
        """
        token = replace(token, created_ns=await self._rows.start_ns(token.path))
        warnings: Sequence[str] = ()
        has_time_limit = token.ttl_s or token.period_s or token.explicit_max_ttl_s
        if has_time_limit or "root" not in token.policies:
            token, warnings = _with_expiry(token, token.ttl_s, await self._tuning(token))
        else:
            token = replace(token, renewable=False)
        if token.kind == "batch":
            if commit:
                await commit({}, {})  # a batch token has no rows, but `commit` adds those of the caller
            token = replace(token, renewable=False)
            return CreatedToken(await self._auth(token, await self._rows.seal(token)), token, warnings)
        shown, token = await self._rows.add(token, secret, parent, guards, commit)
        return CreatedToken(await self._auth(token, shown), token, warnings)

    async def login(self, response: SecretsResponse, path: str) -> SecretsResponse:
        """Creates the token that an auth method's `response.auth` describes.

        Returns the response with the full `auth`. `path` is the path of the login request.
        """
        auth = response.auth
        assert auth is not None
        policies = names.policies(auth["policies"], default=not auth.get("no_default_policy"))
        if "root" in policies:
            raise errors.InvalidArgument("auth methods cannot create root tokens")
        created = await self.create(
            Token(
                accessor="",
                kind=auth.get("token_type", "service"),
                created_ns=0,
                path=path,
                policies=policies,
                display_name=auth.get("display_name", ""),
                entity=auth.get("entity", ""),
                identity=auth.get("identity", ""),
                meta=dict(auth.get("metadata") or {}),
                login=dict(auth.get("login") or {}),
                ttl_s=auth.get("ttl", 0),
                max_ttl_s=auth.get("max_ttl", 0),
                explicit_max_ttl_s=auth.get("explicit_max_ttl", 0),
                period_s=auth.get("period", 0),
                renewable=auth.get("renewable", True),
                uses=auth.get("num_uses", 0),
                cidrs=tuple(auth.get("bound_cidrs") or ()),
            )
        )
        return replace(response, auth=created.auth, warnings=[*response.warnings, *created.warnings])

    async def revoke_below(self, prefix: str) -> None:
        """Revokes the tokens created at `prefix` or below it, with their descendants and secret leases."""
        await self._rows.sweep(await self._rows.void_below(prefix), is_fresh=True)

    async def void_below(self, prefix: str) -> None:
        """Invalidates the tokens created at or below `prefix` with one commit. `tidy` removes their rows and
        leases later.
        """
        await self._rows.void_below(prefix)

    async def holder(self, caller: CallerIdentity) -> LeaseHolder | None:
        """Returns the holder for the caller's secret leases, or None if its token is no longer valid."""
        if caller.token:
            return LeaseHolder(caller.token) if await self._rows.by_accessor(caller.token) else None
        if not is_batch(caller.shown):
            return LeaseHolder("")
        # A batch token has no accessor. Its leases belong to its parent, and are bounded by its own expiry.
        stored = await self._rows.find(caller.shown)
        if stored is None:
            return None
        parent = await self._rows.parent_of(stored.token)
        return LeaseHolder(parent.token.accessor if parent is not None else "", stored.token.expires_ns)

    async def expire(self, now_ns: int) -> None:
        """Deletes expired tokens and revokes their secret leases. It costs one read if there are none."""
        if self._rows.has_expired(now_ns):
            await self._rows.expire(now_ns)

    # --- Engine ---

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        """Dispatches a request to auth/token/ by the first segment of its path.

        Roles, the list of accessors and create/ROLE come first. Of the other paths, `lookup` and
        `lookup-self` can be read or written, and the rest can only be written.
        """
        action, _, rest = request.path.rstrip("/").partition("/")
        operation = request.operation
        if action == "roles":
            return await self._roles.handle(operation, rest, request.data)
        if action == "accessors" and operation is SecretsOperation.LIST:
            return names.listed(self._rows.accessors())
        if action == "create" and rest and operation in _WRITES:
            role = await self._roles.get(rest)
            if role is None:
                raise errors.InvalidArgument(f"unknown role {rest}")
            return await self._create(request, role)
        if action not in _PATHS or (rest and action not in _WITH_TOKEN_IN_PATH):
            raise errors.NotFound(f"no handler for this path: auth/token/{request.path}")
        # A token in the body takes precedence over one in the path.
        data = {"token": rest, **request.data} if rest else request.data
        return await self._perform(action, request, data)

    async def _perform(self, action: str, request: SecretsRequest, data: JSON) -> SecretsResponse:
        """Serves one of `_PATHS`. `data` has the request's fields, with any token from its path."""
        caller = request.caller
        if action == "lookup-self" and fields.boolean(data, "with_max_ttl"):
            return await self._lookup_self_with_max_ttl(caller)
        is_read_lookup = action in ("lookup", "lookup-self") and request.operation is SecretsOperation.READ
        if request.operation not in _WRITES and not is_read_lookup:
            raise errors.NotSupported("unsupported operation")
        match action:
            case "create" | "create-orphan":
                return await self._create(request, None)
            case "lookup":
                return await self._lookup(data, caller)
            case "lookup-self":
                return await self._lookup({}, caller)
            case "lookup-accessor":
                return SecretsResponse(data=await self._show(await self._by_accessor(data), ""))
            case "renew" | "renew-self" | "renew-accessor":
                return await self._renew(action, data, caller)
            case "tidy":
                await self._rows.tidy(self._clock.time_ns())
                return SecretsResponse(status=202, warnings=["Tidy operation successfully finished."])
            case _:
                return await self._revoke(action, data, caller)

    async def exists(self, path: str) -> bool:
        kind, _, name = path.partition("/")
        return kind != "roles" or self._roles.exists(name)

    async def tidy(self, now_ns: int) -> None:
        await self._rows.tidy(now_ns)

    async def keep_up(self, now_ns: int) -> None:
        await self._rows.tidy(0)  # no token has expired by then, so it only completes revocations

    # --- finding ---

    async def _own(self, caller: CallerIdentity) -> StoredToken:
        """Returns the caller's own token. Raises AccessDenied if it has none or the token is invalid."""
        if not caller.shown and not caller.token:
            raise errors.AccessDenied("permission denied: this request needs a token")
        if caller.token:
            stored = await self._rows.by_accessor(caller.token)
        else:  # a batch token has no accessor
            stored = await self._rows.find(caller.shown)
        if stored is None:
            raise errors.AccessDenied("bad token")
        return stored

    async def own(self, caller: CallerIdentity) -> Token:
        """Returns the caller's own token. Raises AccessDenied like `_own`."""
        return (await self._own(caller)).token

    async def own_id(self, caller: CallerIdentity) -> str:
        return (await self._own(caller)).id

    async def _named(self, data: JSON) -> tuple[StoredToken | None, str]:
        """Returns the token in the field `token`, or None if it is invalid, and its secret string."""
        shown = clean(fields.text(data, "token", ""))
        if not shown:
            raise errors.InvalidArgument("missing token ID")
        return await self._rows.find(shown), shown

    async def _by_accessor(self, data: JSON) -> StoredToken:
        stored = await self._rows.by_accessor(_accessor(data))
        if stored is None:
            raise errors.InvalidArgument("invalid accessor")
        return stored

    async def _lookup(self, data: JSON, caller: CallerIdentity) -> SecretsResponse:
        if not data.get("token"):
            return SecretsResponse(data=await self._show(await self._own(caller), caller.shown))
        stored, shown = await self._named(data)
        if stored is None:
            raise errors.AccessDenied("bad token")
        return SecretsResponse(data=await self._show(stored, shown))

    async def _lookup_self_with_max_ttl(self, caller: CallerIdentity) -> SecretsResponse:
        stored = await self._own(caller)
        # `ttl` is computed first. So if both end at the same time, `max_ttl` never comes out larger.
        properties = await self._show(stored, caller.shown)
        max_ttl_s = await self._longest_left_s(stored.token, caller)
        return SecretsResponse(data=properties | {"max_ttl": max_ttl_s})

    # --- creating ---

    async def create_with_role(
        self, request: SecretsRequest, settings: JSON, commit: Commit
    ) -> SecretsResponse:
        """Answers create/ROLE, and writes `settings` to that role with the same call of `commit`."""
        role, row = await self._roles.changed(request.path.removeprefix("create/"), settings)
        return await self._create(request, role, lambda rows, expected: commit({**rows, **row}, expected))

    async def _create(
        self, request: SecretsRequest, role: TokenRole | None, commit: Commit | None = None
    ) -> SecretsResponse:
        has_token = request.caller.token or request.caller.shown  # a local user has none
        retry = Retry("too many concurrent changes to the parent token: try again")
        while retry.attempt():
            parent = await self._own(request.caller) if has_token else None
            if parent is not None and parent.token.kind == "batch":
                raise errors.InvalidArgument("batch tokens cannot create more tokens")
            if parent is not None and parent.token.uses:
                raise errors.InvalidArgument("restricted use token cannot generate child tokens")
            sudo = await self._sudo(request.caller, request.path)
            token, warnings = new_token.wanted(request, role, parent, sudo)
            token = self._with_maker(token, request.caller)
            if token.entity and not token.identity:
                token = replace(token, named_ns=self._name_time_ns(token, parent, request.data))
            holder = await self.person_of(token)
            check_enabled(holder)
            if new_token.is_to_be_narrowed(request.data, role, parent):
                if await self._can_narrow(holder):
                    token = new_token.narrowed(token)
                else:
                    warnings += new_token.warnings_while_upgrading(token, holder)
            secret = clean(fields.text(request.data, "id", ""))
            if secret:
                new_token.check_own_id(secret, token, sudo)
            try:
                created = await self.create(
                    token, secret=secret, parent=parent if token.parent else None, commit=commit
                )
                return SecretsResponse(
                    auth=created.auth,
                    warnings=[*warnings, *created.warnings],
                    accessor=created.token.accessor,
                )
            except errors.AlreadyExists as error:
                raise errors.InvalidArgument(str(error)).because(error.reason) from None
            except errors.Conflict:
                continue  # the parent was renewed or revoked meanwhile

    def _name_time_ns(self, token: Token, parent: StoredToken | None, data: JSON) -> int:
        """Returns the `named_ns` of a new token that has only a name for its entity.

        A name that it inherits keeps the parent's time, and so goes on denoting the same person.
        """
        if parent and token.entity == parent.token.entity and not data.get("entity_alias"):
            return parent.token.named_ns
        return self._named_ns()

    def _with_maker(self, token: Token, caller: CallerIdentity) -> Token:
        """Records in a new token who has made it.

        The maker chooses the token's display name, and could otherwise write under anybody's name.
        """
        maker = self._current_writer()  # None below feature level 8
        if maker is None or "root" in caller.policies:
            return token
        return replace(token, login={**token.login, MADE_BY: maker.made_by or maker.user})

    # --- time ---

    async def _is_mounted(self, path: str) -> bool:
        return await self._tuned(path) is not None

    async def _tuning(self, token: Token) -> Tuning:
        """Returns the limits of the token's mount.

        A wrapping token has those of auth/token, not of the wrapped path.
        """
        tuning = await self._tuned(MOUNT if names.INTERNAL_POLICY in token.policies else token.path)
        if tuning is None:
            raise errors.NotFound(
                f"no handler for route {token.path!r}: its mount was removed just now"
            ).because(Reason.NO_ENGINE)
        return tuning

    async def _renewed(
        self, token: Token, increment_s: int, caller: CallerIdentity
    ) -> tuple[Token, Sequence[str]]:
        """Returns the token with a new expiry within the present limits of role and mount, and warnings."""
        token = replace(token, renewed_ns=max(self._clock.time_ns(), token.created_ns))
        ttl_s = token.ttl_s
        role_max_s = 0
        if token.role:
            role = await self._roles.get(token.role)
            if role is None:
                raise errors.InvalidArgument(
                    f'original token role "{token.role}" could not be found, not renewing'
                )
            token = replace(token, period_s=role.token_period)
            role_max_s = role.token_explicit_max_ttl
        elif not token.path.startswith(f"{MOUNT}/"):  # a login has made it
            terms = await self._login_terms(token, caller)
            token = replace(token, period_s=terms["period"], max_ttl_s=terms["max_ttl"])
            ttl_s = terms["ttl"]
            role_max_s = terms.get("explicit_max_ttl", 0)
        return _with_expiry(token, increment_s or ttl_s, await self._tuning(token), role_max_s)

    async def _longest_left_s(self, token: Token, caller: CallerIdentity) -> int:
        """Returns for how long renewals can keep a token valid from now, or 0 if that has no limit."""
        if not token.renewable or not token.expires_ns:
            return self._left_s(token)
        try:
            renewed, _ = await self._renewed(token, (await self._tuning(token)).max_s, caller)
        except errors.InvalidArgument:  # its role is gone, or no longer allows it
            return self._left_s(token)
        if not renewed.period_s:
            return self._left_s(renewed)
        # A period moves with each renewal, so only an explicit maximum ends it.
        if not token.explicit_max_ttl_s:
            return 0
        return self._left_s(
            replace(token, expires_ns=token.created_ns + token.explicit_max_ttl_s * SECOND_NS)
        )

    async def _renew(self, path: str, data: JSON, caller: CallerIdentity) -> SecretsResponse:
        increment = fields.duration_s(data, "increment")
        retry = Retry("too many concurrent changes to this token: try again")
        while retry.attempt():
            shown = ""
            if path == "renew-accessor":
                stored: StoredToken | None = await self._by_accessor(data)
            elif path == "renew" and data.get("token"):
                stored, shown = await self._named(data)
            else:
                stored = await self._own(caller)
                shown = caller.shown
            if stored is None:
                raise errors.InvalidArgument("token not found")
            _need_service(stored, "renewed")
            if not stored.token.renewable or stored.token.uses == SPENT:
                raise errors.InvalidArgument("lease is not renewable")
            check_enabled(await self.person_of(stored.token))
            renewed, warnings = await self._renewed(stored.token, increment, caller)
            try:
                await self._rows.change(stored, renewed)
            except errors.Conflict:
                continue
            return SecretsResponse(auth=await self._auth(renewed, shown), warnings=warnings)

    async def _revoke(self, path: str, data: JSON, caller: CallerIdentity) -> SecretsResponse:
        if path == "revoke-accessor":
            return await self._revoke_by_accessor(_accessor(data))
        stored: StoredToken | None
        if path == "revoke-self":
            stored = await self._own(caller)
            shown = ""
        else:
            stored, shown = await self._named(data)
        _need_service(stored, "revoked")
        if path == "revoke-orphan":
            if stored is None:
                raise errors.InvalidArgument("token to revoke not found")
            await self._rows.revoke_orphan(stored)
        elif stored is not None:
            await self._rows.revoke(stored.id)
        accessor = stored.token.accessor if stored else ""
        await self._rows.revoke_successors(shown=shown, accessor=accessor)
        return SecretsResponse(accessor=accessor)

    async def _revoke_by_accessor(self, accessor: str) -> SecretsResponse:
        stored = await self._rows.by_accessor(accessor)
        if stored is not None:
            await self._rows.revoke(stored.id)
        had_successors = await self._rows.revoke_successors(accessor=accessor)
        if had_successors or stored is not None:
            return SecretsResponse(accessor=accessor)
        return SecretsResponse(status=200, warnings=["No token found with this accessor"])

    # --- answers ---

    def _left_s(self, token: Token) -> int:
        return max(0, token.expires_ns - self._clock.time_ns()) // SECOND_NS

    async def _auth(self, token: Token, shown: str) -> dict[str, Any]:
        """Returns Vault's `auth` object. Its `lease_duration` is the granted TTL, not the time left."""
        since = token.renewed_ns or token.created_ns
        person = await self.person_of(token)
        return {
            "client_token": shown,
            "accessor": token.accessor,
            "policies": sorted({*token.policies, *person.policies}),
            **({"identity_policies": list(person.policies)} if person.policies else {}),
            "token_policies": list(token.policies),
            "metadata": token.meta,
            "lease_duration": (token.expires_ns - since) // SECOND_NS if token.expires_ns else 0,
            "renewable": token.renewable,
            "entity_id": _entity_id(token, person),
            "token_type": token.kind,
            "orphan": not token.parent,
            "mfa_requirement": None,
            "num_uses": token.uses,
        }

    async def _show(self, stored: StoredToken, shown: str) -> dict[str, Any]:
        """Returns the answer to a lookup."""
        token = stored.token
        person = await self.person_of(token)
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
            "entity_id": _entity_id(token, person),
            "renewable": token.renewable,
            "type": token.kind,
        }
        if token.renewed_ns:
            answer["last_renewal"] = fields.show_time(token.renewed_ns)
            answer["last_renewal_time"] = token.renewed_ns // SECOND_NS
        optional = {"role": token.role, "period": token.period_s, "bound_cidrs": list(token.cidrs)}
        optional["identity_policies"] = list(person.policies)
        return answer | {name: value for name, value in optional.items() if value}


def _entity_id(token: Token, person: Person) -> str:
    return person.id if person.is_linked else token.identity or token.entity


def _with_expiry(
    token: Token, ttl_s: int, tuning: Tuning, role_max_s: int = 0
) -> tuple[Token, Sequence[str]]:
    """Returns the token, expiring `ttl_s` after its creation or renewal, and a warning if that was capped.

    The limits of mount and role bound each period of a periodic token; only an explicit maximum bounds its
    whole life. Raises InvalidArgument if a limit has already passed.
    """
    now_ns = token.renewed_ns or token.created_ns
    max_s = min(tuning.max_s, token.max_ttl_s or tuning.max_s)
    asked_s = token.period_s or ttl_s or tuning.default_s
    lifetimes = (token.explicit_max_ttl_s, role_max_s, 0 if token.period_s else max_s)
    ends_of_life_ns = [token.created_ns + limit_s * SECOND_NS for limit_s in lifetimes if limit_s]
    expires_ns = min([now_ns + min(asked_s, max_s) * SECOND_NS, *ends_of_life_ns])
    if expires_ns <= now_ns:
        raise errors.InvalidArgument("past the max TTL, cannot renew: get a new token")
    granted_s = -((now_ns - expires_ns) // SECOND_NS)  # rounded up
    warnings = []
    if granted_s < asked_s:
        warnings.append(capped_warning("period" if token.period_s else "TTL", asked_s, granted_s))
    creation_ttl_s = token.ttl_s if token.renewed_ns else granted_s
    return replace(token, expires_ns=expires_ns, ttl_s=creation_ttl_s), warnings


def _accessor(data: JSON) -> str:
    accessor = clean(fields.text(data, "accessor", ""))
    if not accessor:
        raise errors.InvalidArgument("missing accessor")
    return accessor


def _need_service(stored: StoredToken | None, change: str) -> None:
    if stored is not None and stored.token.kind == "batch":
        raise errors.InvalidArgument(f"batch tokens cannot be {change}")


def clean(token: str) -> str:
    """Strips the white space, quotes and byte order mark that may surround a pasted token."""
    return token.strip(" \t\r\n\f\v\0\xa0\ufeff\u200b\"'")
