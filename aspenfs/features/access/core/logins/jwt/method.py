"""Serves the routes of a mount of the type `jwt` or `oidc`: its configuration, its roles, and both logins."""

import json
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.logins.jwt import claims, config, oidc, roles
from aspenfs.features.access.core.logins.jwt.issuer import Issuer
from aspenfs.features.access.core.logins.jwt.roles import JwtRole
from aspenfs.features.access.core.logins.method import (
    AuthMethodType,
    Login,
    LoginRefusal,
    MethodContext,
    TokenParameters,
)
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.state_machine.retry import Retry

_CONFIG: Final = "config"
_ROLES: Final = "role/"
_A_ROLE: Final = "auth/jwt/role/{name}"
_ROUTES: Final = (
    ApiRoute("auth/jwt/config", read=NONE, update=config.FIELDS),
    ApiRoute("auth/jwt/login", update=Fields("role jwt", distributed_claim_access_token=""), is_login=True),
    ApiRoute("auth/jwt/oidc/auth_url", update=Fields("role redirect_uri client_nonce"), is_open=True),
    ApiRoute("auth/jwt/oidc/callback", read=Fields("state code client_nonce", id_token=""), is_login=True),
    ApiRoute("auth/jwt/role", list=NONE),
    ApiRoute(_A_ROLE, read=NONE, create=roles.FIELDS, update=roles.FIELDS, delete=NONE),
)


class JwtMethod:
    """The engine of one mount."""

    def __init__(self, context: MethodContext) -> None:
        self._context = context
        self._storage = context.storage
        self._flow = oidc.OidcFlow(context)
        self._known: tuple[int, Issuer] | None = None  # with the revision of its configuration

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        operation = request.operation
        path = request.path.rstrip("/").lower()
        data = request.data
        if path == "oidc/auth_url":
            return SecretsResponse(data={"auth_url": await self._auth_url(data)})
        if operation is SecretsOperation.LIST:
            return names.listed(self._storage.names(_ROLES))
        if operation is SecretsOperation.DELETE:
            await self._storage.commit({path: None})
            return DONE
        if operation is not SecretsOperation.READ:
            return await (self._configure(data) if path == _CONFIG else self._write_role(path, data))
        entry = await self._storage.get(path)
        if entry is None:
            raise errors.NotFound
        kind = config.JwtConfig if path == _CONFIG else JwtRole
        return SecretsResponse(data=kind(**json.loads(entry.value)).shown())

    async def exists(self, path: str) -> bool:
        return not path.startswith(_ROLES) or self._storage.stat(path.lower()) is not None

    async def tidy(self, now_ns: int) -> None:
        await self._flow.tidy(now_ns)

    async def login(self, request: SecretsRequest) -> Login:
        if request.path == "oidc/callback":
            return await self._callback(request.data)
        name, token = _texts(request.data, "role jwt")
        issuer = await self._issuer()
        name = _role_name(issuer, name)
        if not token:
            raise errors.InvalidArgument("missing jwt")
        token_claims = await issuer.verify(token)  # first, so that a stranger learns nothing about the roles
        role = await self._role(name)
        if role is None or role.role_type != "jwt":
            raise LoginRefusal("the role does not exist, or its role_type is not jwt")
        claims.check_token(role, token_claims, issuer.config.issuer, self._context.clock.time_ns() / 1e9)
        return await self._admit(name, role, token_claims)

    async def _admit(self, name: str, role: JwtRole, token_claims: JSON) -> Login:
        """Returns the login of a valid token.

        First the user leaves the groups that the token no longer claims, also if the login is then refused.
        """
        if self._context.events and role.groups_claim and (user := claims.user_of(role, token_claims)):
            await self._context.events.claimed(
                self._context.mount(), user, claims.groups_of(role, token_claims)
            )
        return replace(claims.admit(name, role, token_claims), groups_ttl_s=await self.groups_ttl_s())

    async def groups_ttl_s(self) -> int:
        return (await self._issuer()).config.groups_ttl if self._storage.stat(_CONFIG) else 0

    async def renew(self, token: Token, caller: CallerIdentity) -> TokenParameters:
        role = await self._role(token.login["role"])
        if role is None:
            raise errors.InvalidArgument(f'role "{token.login["role"]}" does not exist during renewal')
        return role

    async def browser_role(self) -> str | None:
        """Returns the default role, which may be ""; None if this mount has no login in a browser."""
        with suppress(errors.InvalidArgument):
            return (await self._browser_issuer()).config.default_role
        return None

    async def _auth_url(self, data: JSON) -> str:
        """Begins a login in a browser, and returns the provider's URL.

        It returns "" for a role or a redirect URI that is not allowed, since Vault's clients expect that.
        """
        name, uri, client_nonce = _texts(data, "role redirect_uri client_nonce")
        issuer = await self._browser_issuer()
        name = _role_name(issuer, name)
        if not uri:
            raise errors.InvalidArgument("missing redirect_uri")
        role = await self._role(name)
        if role is None or not oidc.allows_redirect(role, uri):
            return ""
        return await self._flow.begin(issuer, name, role, uri, client_nonce)

    async def _callback(self, data: JSON) -> Login:
        state, code, client_nonce = _texts(data, "state code client_nonce")
        issuer = await self._browser_issuer()
        begun = await self._flow.resume(issuer.config, state, client_nonce)
        role = await self._role(begun.role)
        if role is None or not oidc.allows_redirect(role, begun.redirect_uri):
            raise LoginRefusal("the role is gone, or no longer allows this login")
        login = await self._admit(begun.role, role, await self._flow.redeem(issuer, role, begun, code))
        await self._flow.finish(begun)
        return login

    async def _configure(self, data: JSON) -> SecretsResponse:
        issuer = Issuer(self._context, config.parse(data))
        stored = asdict(issuer.config)
        await issuer.check()
        await self._flow.prepare()
        revision = await self._storage.commit({_CONFIG: json.dumps(stored).encode()})
        self._known = revision, issuer
        return DONE

    async def _issuer(self) -> Issuer:
        """Returns the issuer of the current configuration. Raises InvalidArgument if there is none."""
        stat = self._storage.stat(_CONFIG)
        if self._known is None or stat is None or stat.revision != self._known[0]:
            entry = await self._storage.get(_CONFIG)
            if entry is None:
                raise errors.InvalidArgument("this auth method is not configured yet")
            if self._known is None or self._known[0] != entry.revision:  # else another login was faster
                self._known = (
                    entry.revision,
                    Issuer(self._context, config.JwtConfig(**json.loads(entry.value))),
                )
        return self._known[1]

    async def _browser_issuer(self) -> Issuer:
        issuer = await self._issuer()
        if not issuer.config.oidc_client_id:
            raise errors.InvalidArgument("OIDC login is not configured for this mount")
        return issuer

    async def _role(self, name: str) -> JwtRole | None:
        entry = await self._storage.get(_ROLES + name)
        return None if entry is None else JwtRole(**json.loads(entry.value))

    async def _write_role(self, path: str, data: JSON) -> SecretsResponse:
        names.checked(path.removeprefix(_ROLES), "name")
        retry = Retry()
        while retry.attempt():
            entry = await self._storage.get(path)
            former = JwtRole() if entry is None else JwtRole(**json.loads(entry.value))
            role = roles.changed(former, data)
            warnings = [*role.check(self._context.tuned(), former), *await self._unbounded(role)]
            with suppress(errors.Conflict):  # another request has changed the role meanwhile
                row = json.dumps(asdict(role)).encode()
                await self._storage.commit({path: row}, {path: 0 if entry is None else entry.revision})
                return SecretsResponse(warnings=warnings) if warnings else DONE

    async def _unbounded(self, role: JwtRole) -> list[str]:
        """Returns a warning for each way in which a browser role outlasts a removal at the provider."""
        if role.role_type != "oidc":
            return []
        warnings = []
        tuning = self._context.tuned()
        has_maximum = (role.token_max_ttl or tuning.bound_s) and not role.token_period
        is_never_renewed = "batch" in role.token_type and role.token_ttl
        if not (role.token_explicit_max_ttl or has_maximum or is_never_renewed):
            field = "token_explicit_max_ttl" if role.token_period else "token_max_ttl"
            warnings.append(
                f"a login renews itself without asking the provider, so it outlasts a removal there: "
                f"set {field}, such as 8h"
            )
        if role.groups_claim and not await self.groups_ttl_s():
            warnings.append(
                "the groups of a person's last login stay for ever, also for their SSH keys and personal "
                f"tokens: set groups_ttl in {self._context.mount().path}/config, such as 24h"
            )
        return warnings


def _texts(data: JSON, wanted: str) -> list[str]:
    return [fields.text(data, name, "").strip() for name in wanted.split()]


def _role_name(issuer: Issuer, given: str) -> str:
    name = given or issuer.config.default_role
    if not name:
        raise errors.InvalidArgument("missing role")
    return names.checked(name.lower(), "role")


METHOD: Final = AuthMethodType(
    JwtMethod,
    _ROUTES,
    refusal="the login is refused; the reason is in the audit trail",
    folded=(_A_ROLE,),
)
