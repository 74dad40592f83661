"""Signs a visitor in through an auth method: by name and password, or at an OIDC provider.

Each login is a request to the secrets engine, so it is limited and audited like one by Vault's API. The
cookies and pages are in `site.py`.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import quote

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.logins.challenge import token_in
from aspenfs.features.access.core.logins.jwt.method import JwtMethod
from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsResponse
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.site.web.visit import Visit

CALLBACK: Final = "sign-in/oidc/"  # and the name of the mount


class OfferedLogins(NamedTuple):
    """The mounts that the sign-in page offers, by their paths below auth/.

    `providers` has the default role of each, which may be "".
    """

    passwords: Sequence[str]
    providers: Mapping[str, str]


class PageLogins:
    def __init__(self, secrets: AccessCore) -> None:
        self._secrets = secrets

    async def offered(self) -> OfferedLogins:
        """Returns the mounts that this node knows of; none while it is sealed."""
        passwords = []
        providers = {}
        with suppress(errors.AspenError):
            mounts = self._secrets.opened().mounts
            for path, mount in sorted((await mounts.table()).items()):
                name = path.removeprefix("auth/")
                engine = mounts.engine(mount) if name != path else None
                if mount.type == "userpass":
                    passwords.append(name)
                elif isinstance(engine, JwtMethod) and (role := await engine.browser_role()) is not None:
                    providers[name] = role
        return OfferedLogins(passwords, providers)

    async def by_password(self, visit: Visit) -> SecretsResponse:
        """Returns a new token for the form's `username` and `password`, or a challenge: for a code, or for
        the enrolment of a required second factor. Raises AccessDenied.
        """
        mount = visit.form.get("mount", "")
        name = visit.form.get("username", "").strip()
        _require(mount in (await self.offered()).passwords)
        data = {"password": visit.form["password"]}
        try:
            return await self._request(visit, SecretsOperation.UPDATE, f"{mount}/login/{name}", data)
        except errors.AccessDenied as error:
            if error.reason != Reason.NOT_ENROLLED:
                raise
        data["username"] = name
        return await self._request(visit, SecretsOperation.UPDATE, f"{mount}/second-factor/enroll", data)

    async def provider_url(self, visit: Visit, nonce: str) -> str:
        """Begins a login at the form's `provider`, which only the holder of `nonce` can finish.

        Returns the address to which the browser goes. Raises AccessDenied.
        """
        mount = visit.form["provider"]
        _require(mount in (await self.offered()).providers)
        callback = f"{visit.origin}/{CALLBACK}{quote(mount)}"
        data = {"role": visit.form.get("role", "").strip(), "redirect_uri": callback, "client_nonce": nonce}
        answer = await self._request(visit, SecretsOperation.UPDATE, f"{mount}/oidc/auth_url", data)
        if not (url := (answer.data or {})["auth_url"]):
            raise errors.AccessDenied(
                f"the role does not exist, or its allowed_redirect_uris lack {callback}"
            )
        return str(url)

    async def by_provider(self, visit: Visit, nonce: str) -> str:
        """Returns a new token for a browser that the provider has sent back. Raises AccessDenied."""
        mount = visit.path.decode(errors="replace").removeprefix(CALLBACK)
        _require(mount in (await self.offered()).providers)
        if not nonce:  # else a link could finish a login that somebody else has begun without one
            raise errors.AccessDenied(
                "this sign-in was not started in this browser, or took too long: try again"
            )
        if visit.query.get("error") == "invalid_scope":  # a link's own text is never shown
            raise errors.AccessDenied(
                "the provider rejected a scope: an administrator must correct the role's oidc_scopes"
            )
        if "code" not in visit.query:
            raise errors.AccessDenied("the provider did not sign you in")
        data = {"state": visit.query.get("state", ""), "code": visit.query["code"], "client_nonce": nonce}
        return token_in(await self._request(visit, SecretsOperation.READ, f"{mount}/oidc/callback", data))

    async def revoke(self, visit: Visit, token: str, *, is_replaced: bool) -> None:
        """Revokes the token of a login, whatever its policies, and also that of a suspended person.

        Raises Sealed or a ClusterError if the token stays valid.
        """
        await self._secrets.store.barrier()
        tokens = self._secrets.opened().tokens
        stored = await tokens.rows.find(token)
        if stored is None or not stored.token.accessor:
            return  # it has ended, or is a batch token, which is not stored
        with suppress(errors.AccessDenied):  # it has ended meanwhile
            identity = await tokens.identity_of(stored.token, token, visit.peer.remote)
            await self._secrets.revoke_own(identity, is_replaced=is_replaced)

    async def _request(self, visit: Visit, verb: SecretsOperation, below: str, data: JSON) -> SecretsResponse:
        caller = CallerCredentials(remote=visit.peer.remote, user_agent=visit.user_agent)
        try:
            return await self._secrets.request(caller, verb, f"auth/{below}", data)
        except (errors.InvalidArgument, errors.Overloaded) as error:
            raise errors.AccessDenied(str(error)).because(error.reason) from None


def _require(is_offered: bool) -> None:
    if not is_offered:
        raise errors.AccessDenied("this sign-in method is currently not available on this node")
