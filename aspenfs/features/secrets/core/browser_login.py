"""Runs the login by OIDC for the web pages, through the same two routes as any other client.

A page sends the browser to the URL from `begin`, and keeps the client nonce in a cookie with `HttpOnly` and
`SameSite=Lax` (a strict one does not come back from the provider). The page at the redirect URI passes its
query and that cookie to `finish`. The nonce ties the login to the browser that began it, so nobody can sign
a victim in to an account of their own.
"""

from collections.abc import Mapping
from typing import NamedTuple

from aspenfs import errors
from aspenfs.features.secrets.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.router import CallerCredentials, SecretsCore


class BrowserLogin(NamedTuple):
    url: str
    client_nonce: str


async def begin(
    core: SecretsCore, caller: CallerCredentials, mount: str, redirect_uri: str, role: str = ""
) -> BrowserLogin:
    """Begins a login at `mount`, such as "auth/oidc". Raises InvalidArgument if the role forbids it."""
    client_nonce = core.entropy.random_bytes(16).hex()
    wanted = {"role": role, "redirect_uri": redirect_uri, "client_nonce": client_nonce}
    response = await core.request(caller, SecretsOperation.UPDATE, f"{mount}/oidc/auth_url", wanted)
    if not (url := (response.data or {}).get("auth_url")):
        raise errors.InvalidArgument(
            f"the role does not exist, or its allowed_redirect_uris lacks {redirect_uri}"
        )
    return BrowserLogin(url, client_nonce)


async def finish(
    core: SecretsCore, caller: CallerCredentials, mount: str, query: Mapping[str, str], client_nonce: str
) -> JSON:
    """Returns the `auth` of the new token. Raises InvalidArgument if the login is refused."""
    if not client_nonce:  # anybody can begin a login without one, and send its callback to a victim
        raise errors.InvalidArgument("this browser has begun no login: sign in again")
    given = {"state": query.get("state", ""), "code": query.get("code", ""), "client_nonce": client_nonce}
    response = await core.request(caller, SecretsOperation.READ, f"{mount}/oidc/callback", given)
    if response.auth is None:
        raise errors.InvalidArgument(f"{mount} is no auth method of the type oidc")
    return response.auth
