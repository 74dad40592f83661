"""Creates a token for the caller that an auth method has verified, and limits failed logins.

`method.py` tells how to add a method.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import cast

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.details import HIDDEN, details_of
from aspenfs.features.access.core.audit.names import CODE_NEEDED, LACKS_FACTOR
from aspenfs.features.access.core.audit.records import AuditScope
from aspenfs.features.access.core.executor import no_sleep
from aspenfs.features.access.core.identity import provider_emails
from aspenfs.features.access.core.identity.login_owners import LoginOwners
from aspenfs.features.access.core.identity.names import ENTITY, NAME_BYTES_MAX
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.logins import addresses, challenge
from aspenfs.features.access.core.logins.cert.method import CertLogins
from aspenfs.features.access.core.logins.failed_logins import FailedLogins
from aspenfs.features.access.core.logins.invitation_issuers import HasRight, no_right
from aspenfs.features.access.core.logins.invitations import Invitations
from aspenfs.features.access.core.logins.method import AuthMethod, Login, LoginRefusal, TokenParameters
from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.core.logins.sign_ins import SignIns
from aspenfs.features.access.core.logins.userpass import PasswordUsers
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    NO_DATA,
    NOBODY,
    CallerIdentity,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.tokens.token_rows import ADDRESS, FIRST_TOKEN, MAKER, Token
from aspenfs.features.access.core.tokens.tokens import DISABLED, Tokens
from aspenfs.monitoring.act_ids import derived_id
from aspenfs.seams import Clock


class Logins:
    """Serves the routes of auth methods that need no token, and checks renewals of their tokens."""

    def __init__(
        self,
        mounts: MountTable,
        tokens: Tokens,
        clock: Clock,
        people: People,
        sleep: Callable[[float], Awaitable[None]] = no_sleep,
        cluster_name: str = "",
        issuer_has_right: HasRight = no_right,
    ) -> None:
        self._sleep = sleep
        self._issuer = f"aspenfs {cluster_name}".strip()
        self._people = people
        self.owners = LoginOwners(people, mounts)
        self._mounts = mounts
        self._tokens = tokens
        self._failures = FailedLogins(clock)
        self.sign_ins = SignIns(people.rows, tokens.rows)
        self.invitations = Invitations(mounts, people, tokens.rows, issuer_has_right, self._issuer)

    async def attempt(
        self,
        entry: AuditScope,
        mount: EngineMount,
        caller: CallerIdentity,
        answer: Callable[[], Awaitable[SecretsResponse]],
        path: str = "",
        data: JSON = NO_DATA,
    ) -> SecretsResponse:
        """Runs `answer` for a caller who has sent `data` to `path`, and has proved nothing yet.

        Raises Overloaded if the caller has failed too often, and InvalidArgument for a `LoginRefusal`.
        """
        if path.startswith(f"{mount.path}/second-factor/"):  # these can guess a user's password too
            path = f"{mount.path}/login/{data.get('username')}"
        with self._failures.attempt(mount.storage, caller, path, data) as wait_s:
            if wait_s:
                await self._sleep(wait_s)
            try:
                response = await answer()
            except LoginRefusal as refusal:
                entry.add(reason=str(refusal))
                if login := refusal.login:
                    entry.add(holder=login.entity or f"{mount.path.removeprefix('auth/')}:{login.alias}")
                    if entity := await self._people.rows.by_alias(ENTITY, mount.accessor, login.alias):
                        entry.add(entity=entity.name, entity_id=entity.id)
                text = refusal.answer or METHODS[mount.type].refusal
                raise errors.InvalidArgument(text).because(refusal.reason) from None
        is_of_person = mount.type == "userpass" or path.endswith("/oidc/callback")
        if response.auth and is_of_person:  # machines log in too often for a second commit
            await self.sign_ins.record(response.auth, caller.user_agent)
        return response

    async def recorded_path(self, path: str) -> str:
        """Returns a request's path for its audit record. An unknown user's name may be a password."""
        place, is_login, name = path.partition("/login/")
        if not is_login or not place.startswith("auth/"):
            return path
        if (mounted := await self._mounts.find(path)) and not mounted[1].startswith("login/"):
            return path  # a role or user is called login
        users = self._mounts.engine(mounted[0]) if mounted else None
        is_known = isinstance(users, PasswordUsers) and await users.exists(name[:NAME_BYTES_MAX])
        return path if is_known else f"{place}/login/{HIDDEN}"

    async def login(self, entry: AuditScope, mount: EngineMount, request: SecretsRequest) -> SecretsResponse:
        """Has the mount's method verify a login, and returns the response with the new token."""
        if isinstance(method := self._method(mount), PasswordUsers):
            if request.path.startswith("invitation/"):
                return await self.invitations.answer(entry, mount, method, request)
            if request.path == "second-factor/confirm":
                return await self._by_code(entry, mount, method, request)
            return await self._by_password(entry, mount, method, request)
        login = await method.login(request)
        return await self._issue(entry, mount, login, f"{mount.path}/{request.path}", request.caller.remote)

    async def validate(self, entry: AuditScope, request: SecretsRequest) -> SecretsResponse:
        """Handles sys/mfa/validate, within the limits of the login that it finishes."""
        begun, _ = challenge.read_answer(request.data)
        for mount in (await self._mounts.table()).values():
            if mount.accessor == begun.accessor and isinstance(users := self._method(mount), PasswordUsers):
                finish = partial(self._by_code, entry, mount, users, request)
                path = f"{mount.path}/login/{begun.name}"
                return await self.attempt(entry, mount, request.caller, finish, path, request.data)
        raise errors.InvalidArgument(challenge.EXPIRED).because(Reason.CHALLENGE_EXPIRED)

    async def _by_password(
        self, entry: AuditScope, mount: EngineMount, users: PasswordUsers, request: SecretsRequest
    ) -> SecretsResponse:
        """Logs in, or changes the second factor. Without a code that it needs, it returns a challenge."""
        code = fields.text(request.data, "code", "")
        login = await users.login(request)
        factors = users.factors
        auth = await self._admit(entry, mount, login, request.caller.remote)
        if request.path == "second-factor/remove" and factors.is_required:
            raise errors.InvalidArgument(
                "cannot remove your second factor: one is required, so you can only replace it"
            )
        if factors.has(login.alias):
            if not code:
                entry.add(result=CODE_NEEDED, reason="the password is right, and needs a code")
                return _as_step(entry, await factors.challenge(login)).response()
            login = await self._use_code(entry, users, login, code)
        elif login.needs_code and request.path != "second-factor/enroll":
            raise LoginRefusal(LACKS_FACTOR, login, challenge.NOT_ENROLLED).because(Reason.NOT_ENROLLED)
        if request.path == "second-factor/enroll":
            return _as_step(entry, await factors.challenge(login, self._issuer)).response()
        if request.path == "second-factor/remove":
            await factors.reset(login.alias)
            entry.add(details=details_of({"act": "second-factor.remove"}))
            return DONE
        response = await self._create_token(entry, auth, login, f"{mount.path}/{request.path}")
        if not await users.is_current(login):
            # The password was changed or revoked meanwhile. Whoever did that and ended the user's logins may
            # have missed this one.
            if response.auth and (stored := await self._tokens.rows.by_accessor(response.auth["accessor"])):
                await self._tokens.rows.revoke(stored.id)
            raise LoginRefusal("the password has changed", login)
        return response

    async def _by_code(
        self, entry: AuditScope, mount: EngineMount, users: PasswordUsers, request: SecretsRequest
    ) -> SecretsResponse:
        """Checks the answer to a challenge. Only sys/mfa/validate also logs in."""
        begun, code = challenge.read_answer(request.data)
        login = await users.resume(_as_step(entry, begun))
        data = None
        auth = await self._admit(entry, mount, login, request.caller.remote)
        if begun.key:  # the challenge was for enrolling a new factor
            data = {"recovery_codes": await users.factors.enroll(login, begun, code)}
            entry.add(details=details_of({"act": "second-factor.enroll"}))
        else:
            login = await self._use_code(entry, users, login, code)
        if request.path == "second-factor/confirm":
            return SecretsResponse(data=data)
        response = await self._create_token(entry, auth, login, f"{mount.path}/login/{login.alias}")
        return replace(response, data=data)

    async def _use_code(self, entry: AuditScope, users: PasswordUsers, login: Login, code: str) -> Login:
        login = await users.factors.use(login, code)
        entry.add(reason="".join(login.warnings))
        return login

    async def repeat(self, entry: AuditScope, token: Token, id_: str, remote: str) -> str:
        """Repeats the login by password that has made `token`, and returns the new token.

        Revoking the first token of such a series revokes the others.
        """
        mounted = await self._mounts.find(token.path)
        if mounted is None or not isinstance(method := self._mounts.engine(mounted[0]), PasswordUsers):
            raise errors.InvalidArgument("the auth method of this token no longer exists: log in again")
        try:
            login = await method.repeat(token)
            first = token.login.get(FIRST_TOKEN, f"{id_}.{token.accessor}")
            if token.accessor:  # a batch token has none, and cannot be revoked
                login = replace(login, renewal={**login.renewal, FIRST_TOKEN: first})
            response = await self._issue(entry, mounted[0], login, token.path, remote)
        except LoginRefusal as refusal:
            entry.add(reason=str(refusal))
            raise errors.InvalidArgument(f"{refusal}: log in again") from None
        assert response.auth is not None
        return str(response.auth["client_token"])

    async def _issue(
        self, entry: AuditScope, mount: EngineMount, login: Login, path: str, remote: str
    ) -> SecretsResponse:
        return await self._create_token(entry, await self._admit(entry, mount, login, remote), login, path)

    async def _admit(self, entry: AuditScope, mount: EngineMount, login: Login, remote: str) -> JSON:
        """Checks a login's address and identity, and returns the description of its token."""
        cidrs = login.parameters.token_bound_cidrs if METHODS[mount.type].checks_address else ()
        if not addresses.allow(cidrs, remote):
            raise LoginRefusal("the address is outside token_bound_cidrs", login)
        auth = dict(described(login, mount))
        if (person := await self.owners.log_in(mount, login)) is not NOBODY:
            entry.add(entity=person.name, entity_id=person.id)
            if person.is_disabled:
                # Only a caller with valid credentials learns it.
                raise errors.InvalidArgument(DISABLED).because(Reason.IDENTITY_DISABLED)
            voided_ns = await self._tokens.rows.own_voided_ns(person.id)
            if voided_ns and login.issued_ns is not None and login.issued_ns <= voided_ns:
                raise LoginRefusal(
                    "the certificate was issued before its identity's credentials were revoked"
                )
            auth["identity"] = person.id
            if mount.type in ("jwt", "oidc"):
                await provider_emails.record(self._people.rows, mount.accessor, login.alias, login.email)
            if remote and mount.type in ("userpass", "jwt", "oidc"):
                auth["login"] = {**auth["login"], ADDRESS: remote}
            if login.maker:
                if login.made_ns <= await self._tokens.rows.voided_ns(*login.maker.splitlines()):
                    raise LoginRefusal(
                        "the credential was made before its creator's credentials were revoked", login
                    )
                auth["login"] = {**login.renewal, MAKER: login.maker}
        return auth

    async def _create_token(self, entry: AuditScope, auth: JSON, login: Login, path: str) -> SecretsResponse:
        wanted = SecretsResponse(auth=auth, warnings=login.warnings)
        response = await self._tokens.login(wanted, path)
        assert response.auth is not None
        entry.add(token=response.auth["accessor"])
        return response

    async def terms(self, token: Token, caller: CallerIdentity) -> JSON:
        """Returns the limits for renewing a login's token. Raises InvalidArgument if its method refuses."""
        mounted = await self._mounts.find(token.path)
        if mounted is None or mounted[0].type not in METHODS:
            raise errors.InvalidArgument("the auth method of this token no longer exists: log in again")
        parameters = await self._method(mounted[0]).renew(token, caller)
        person = await self._people.of_token(token)
        if person.id and not await self.owners.has_login(person.id, mounted[0]):
            raise errors.InvalidArgument("the login of this token was deleted or unlinked: log in again")
        return _limits(parameters)

    async def would_repeat(self, path: str, caller: CallerIdentity) -> bool:
        """Whether a login by certificate at `path` would give the policies and metadata that `caller` has."""
        mounted = await self._mounts.find(path)
        method = mounted and self._mounts.engine(mounted[0])
        return isinstance(method, CertLogins) and await method.would_repeat(caller)

    async def passwords_of(self, entity: IdentitySubject) -> dict[str, PasswordUsers]:
        """Returns an entity's users of userpass, as MOUNT:NAME, each with its engine."""
        passwords = {}
        for mount in list((await self._mounts.table()).values()):
            alias = entity.alias_in(mount.accessor)
            if alias is None:
                continue
            users = self._mounts.engine(mount)
            if isinstance(users, PasswordUsers) and await users.exists(alias.name):
                passwords[f"{mount.path.removeprefix('auth/')}:{alias.name.lower()}"] = users
        return passwords

    def _method(self, mount: EngineMount) -> AuthMethod:
        return cast("AuthMethod", self._mounts.engine(mount))


def _as_step(entry: AuditScope, begun: challenge.Challenge) -> challenge.Challenge:
    """Gives a record the id that all requests about one challenge share, and returns that challenge."""
    entry.add(sign_in_id=derived_id("challenge", begun.signature))
    return begun


def described(login: Login, mount: EngineMount) -> JSON:
    """Returns the description of a login's token, from which `Tokens.login` creates it."""
    parameters = login.parameters
    name = mount.path.removeprefix("auth/").replace("/", "-")
    return {
        **_limits(parameters),
        "policies": parameters.token_policies,
        "no_default_policy": parameters.token_no_default_policy,
        "display_name": f"{name}-{login.display_name}" if login.display_name else mount.type,
        "entity": login.entity,
        "metadata": login.metadata,
        "login": login.renewal,
        "renewable": login.renewable,
        "num_uses": parameters.token_num_uses,
        "bound_cidrs": parameters.token_bound_cidrs,
        "token_type": parameters.kind(mount.tuning),
    }


def _limits(parameters: TokenParameters) -> JSON:
    return {
        "ttl": parameters.token_ttl,
        "max_ttl": parameters.token_max_ttl,
        "explicit_max_ttl": parameters.token_explicit_max_ttl,
        "period": parameters.token_period,
    }
