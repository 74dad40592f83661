"""The login in a browser: OpenID Connect's authorization code flow (Core §3.1) with PKCE (RFC 7636).

A login that has begun is stored nowhere. All that its callback needs is encrypted into the parameter `state`,
so any node can finish it, and a stranger who begins logins uses no memory and writes no row. A login that
succeeds leaves a row until its state expires, so that the state is good once.

    seed         24 random bytes
    derive(p)    HMAC-SHA256(key, p | 00 | seed)
    state        base64url(seed | AES-256-GCM(derive("state"), nonce 0, plaintext, associated data))
    plaintext    JSON [role, redirect URI, expiry in seconds]
    associated   JSON [oidc_discovery_url, oidc_client_id, client nonce]
    nonce        base64url(derive("nonce"))
    verifier     base64url(derive("verifier"))

The mount's row `key` has 32 random bytes. A used state leaves the empty row `used/EXPIRY-SEED`, with the
expiry in seconds as 12 digits and the seed in hex.
"""

import base64
import hashlib
import hmac
import json
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from typing import Final, NamedTuple
from urllib.parse import quote_plus, urlencode, urlsplit

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors, limits
from aspenfs.features.access.core.logins.jwt import claims
from aspenfs.features.access.core.logins.jwt.config import JwtConfig, is_safe_url
from aspenfs.features.access.core.logins.jwt.issuer import UNREACHABLE, Issuer, Provider, json_of
from aspenfs.features.access.core.logins.jwt.roles import JwtRole, as_list
from aspenfs.features.access.core.logins.method import Fetched, LoginRefusal, MethodContext
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.tokens.digests import StoredRandomKey
from aspenfs.host.loopback import is_loopback

STATE_S: Final = 600  # from `begin` to the callback, as in Vault
EXCHANGES_MAX: Final = 32  # callbacks of one mount that wait for the provider at once, on one node
_TEXT_CHARS_MAX: Final = 8192  # of a state and of a code
_SEED_BYTES: Final = 24
_USED: Final = "used/"
_GATEWAY_ERRORS: Final = (502, 503, 504)  # what a proxy answers for a provider that is down


class BegunLogin(NamedTuple):
    """What a state holds. The nonce, the code verifier and the state's own key are derived from `seed`."""

    seed: bytes
    role: str
    redirect_uri: str
    expires_s: int

    @property
    def row(self) -> str:
        return f"{_USED}{self.expires_s:012}-{self.seed.hex()}"


class OidcFlow:
    """Begins and finishes the logins in a browser of one mount."""

    def __init__(self, context: MethodContext) -> None:
        self._context = context
        self._exchanges = 0
        self._key = StoredRandomKey(context.storage, context.entropy, "key")

    async def prepare(self) -> None:
        """Creates the mount's key, which no caller without a token may cause to be written."""
        await self._key.get()

    async def begin(
        self, issuer: Issuer, name: str, role: JwtRole, redirect_uri: str, client_nonce: str
    ) -> str:
        """Returns the provider's URL to which the browser goes. Raises LoginRefusal."""
        config = issuer.config
        provider = await issuer.provider()
        if not provider.authorization_endpoint or not provider.token_endpoint:
            raise LoginRefusal("the discovery document lacks the endpoints for a browser login")
        seed = self._context.entropy.random_bytes(_SEED_BYTES)
        plain = json.dumps([name, redirect_uri, int(self._now_s()) + STATE_S]).encode()
        sealed = (await self._cipher(seed)).encrypt(bytes(12), plain, _bound(config, client_nonce))
        verifier = _text(await self._derive("verifier", seed))
        query = {
            "client_id": config.oidc_client_id,
            "code_challenge": _text(hashlib.sha256(verifier.encode()).digest()),
            "code_challenge_method": "S256",
            "nonce": _text(await self._derive("nonce", seed)),
            "redirect_uri": redirect_uri,
            "response_type": "code",
            "scope": " ".join(dict.fromkeys(["openid", *role.oidc_scopes])),
            "state": _text(seed + sealed),
            **({"max_age": role.max_age} if role.max_age else {}),
        }
        endpoint = provider.authorization_endpoint
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"

    async def resume(self, config: JwtConfig, state: str, client_nonce: str) -> BegunLogin:
        """Returns the login that `state` belongs to. Raises LoginRefusal unless it may still be finished."""
        try:
            data = base64.urlsafe_b64decode(state[:_TEXT_CHARS_MAX])
            seed = data[:_SEED_BYTES]
            sealed = data[_SEED_BYTES:]
            plain = (await self._cipher(seed)).decrypt(bytes(12), sealed, _bound(config, client_nonce))
        except ValueError, InvalidTag:
            raise LoginRefusal(
                "the state does not belong to this mount, or the client nonce does not match"
            ) from None
        begun = BegunLogin(seed, *json.loads(plain))
        if self._now_s() >= begun.expires_s or self._context.storage.stat(begun.row) is not None:
            raise LoginRefusal("the OIDC state has expired or has been used")
        return begun

    async def redeem(self, issuer: Issuer, role: JwtRole, begun: BegunLogin, code: str) -> JSON:
        """Exchanges a code for an ID token, checks it, and returns its claims with those of UserInfo.

        Raises LoginRefusal, or Overloaded if too many callbacks wait for the provider.
        """
        if not 0 < len(code) <= _TEXT_CHARS_MAX:
            raise LoginRefusal("the provider sent no authorization code")
        if self._exchanges >= EXCHANGES_MAX:
            raise errors.Overloaded("too many logins are waiting for the provider: try again")
        self._exchanges += 1
        try:
            provider = await issuer.provider()
            tokens = await self._exchange(issuer, provider, begun, code)
            id_claims = await issuer.verify(str(tokens.get("id_token")))
            await self._check_id_token(issuer.config, role, begun, id_claims)
            return {**await self._user_info(issuer, provider, tokens, id_claims["sub"]), **id_claims}
        finally:
            self._exchanges -= 1

    async def finish(self, begun: BegunLogin) -> None:
        """Uses up the state of a login that has succeeded. Raises LoginRefusal if another was faster."""
        try:
            await self._context.storage.commit({begun.row: b""}, {begun.row: 0})
        except errors.Conflict:
            raise LoginRefusal("the OIDC state has already been used") from None

    async def tidy(self, now_ns: int) -> None:
        """Removes the rows of expired states, somewhat late because the nodes' clocks differ."""
        storage = self._context.storage
        end = f"{_USED}{now_ns // 10**9 - STATE_S:012}"

        def is_expired(row: str) -> bool:
            return row < end

        while page := list(islice(takewhile(is_expired, storage.walk(_USED)), limits.TXN_OPS_MAX)):
            await storage.commit(dict.fromkeys(page))

    async def _exchange(self, issuer: Issuer, provider: Provider, begun: BegunLogin, code: str) -> JSON:
        """Sends the code to the provider's token endpoint, and returns its answer. Raises LoginRefusal."""
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "code_verifier": _text(await self._derive("verifier", begun.seed)),
            "redirect_uri": begun.redirect_uri,
        }
        client = issuer.config.oidc_client_id
        secret = issuer.config.oidc_client_secret
        url = provider.token_endpoint
        post = partial(issuer.fetch, url, ca_pem=issuer.config.oidc_discovery_ca_pem)
        basic = base64.b64encode(f"{quote_plus(client)}:{quote_plus(secret)}".encode()).decode()
        form_with_client = form | {"client_id": client, **({"client_secret": secret} if secret else {})}
        try:
            if secret and not provider.wants_secret_in_form:  # RFC 6749 §2.3.1
                answer = await post(form=form, headers={"authorization": f"Basic {basic}"})
                if _may_refuse_client(answer):
                    # A provider can offer both ways, and hold each client to the one that it has registered.
                    second_answer = await post(form=form_with_client)
                    answer = answer if _may_refuse_client(second_answer) else second_answer
            else:
                answer = await post(form=form_with_client)
        except errors.Unavailable as error:
            raise LoginRefusal(
                f"the authorization code could not be exchanged: {error}", answer=UNREACHABLE
            ) from None
        try:
            return json_of(url, answer, (secret, quote_plus(secret), basic, form["code_verifier"], code))
        except errors.Unavailable as error:
            public_cause = UNREACHABLE if answer.status in _GATEWAY_ERRORS else ""
            raise LoginRefusal(
                f"the authorization code could not be exchanged: {error}", answer=public_cause
            ) from None

    async def _check_id_token(
        self, config: JwtConfig, role: JwtRole, begun: BegunLogin, id_claims: JSON
    ) -> None:
        """Applies OpenID Connect Core §3.1.3.7."""
        now_s = self._now_s()
        client = config.oidc_client_id
        claims.check_token(role, id_claims, config.issuer, now_s)
        if id_claims.get("exp") is None or not isinstance(id_claims.get("sub"), str):
            raise LoginRefusal("the ID token lacks exp or sub")
        audiences = as_list(id_claims.get("aud"))
        # With several audiences, the claim `azp` must name this client.
        authorized_party = id_claims.get("azp", client if len(audiences) == 1 else None)
        if client not in audiences or authorized_party != client:
            raise LoginRefusal("the ID token is for another client")
        nonce = _text(await self._derive("nonce", begun.seed))
        if not hmac.compare_digest(ascii(id_claims.get("nonce")), ascii(nonce)):
            raise LoginRefusal("the ID token's nonce does not match")
        oldest_s = now_s - role.max_age - claims.leeway_s(role.clock_skew_leeway, claims.SKEW_S)
        if role.max_age and (claims.time_s(id_claims, "auth_time") or 0) < oldest_s:
            raise LoginRefusal("the user signed in longer ago than the role's max_age")

    async def _user_info(self, issuer: Issuer, provider: Provider, tokens: JSON, subject: str) -> JSON:
        """Returns the claims of UserInfo, or none if that fails. A role that needs one then refuses."""
        url = provider.userinfo_endpoint
        token = tokens.get("access_token")
        if url and isinstance(token, str):
            headers = {"authorization": f"Bearer {token}"}
            with suppress(errors.Unavailable):
                answer = await issuer.fetch(url, ca_pem=issuer.config.oidc_discovery_ca_pem, headers=headers)
                if (user_claims := json_of(url, answer)).get("sub") == subject:  # Core §5.3.2
                    return user_claims
        return {}

    async def _derive(self, purpose: str, seed: bytes) -> bytes:
        return hmac.digest(await self._key.get(), purpose.encode() + b"\0" + seed, "sha256")

    async def _cipher(self, seed: bytes) -> AESGCM:
        """Returns the cipher of one state. Its key encrypts nothing else, so the nonce can be constant."""
        return AESGCM(await self._derive("state", seed))

    def _now_s(self) -> float:
        return self._context.clock.time_ns() / 1e9


def allows_redirect(role: JwtRole, uri: str) -> bool:
    """Whether a role lists `uri`. On loopback the port is free, since a program picks it (RFC 8252 §7.3)."""
    wanted = _without_port(uri)
    return role.role_type == "oidc" and any(
        wanted == _without_port(allowed) for allowed in role.allowed_redirect_uris
    )


def _may_refuse_client(answer: Fetched) -> bool:
    """Whether a token endpoint has refused a request for anything but its code (RFC 6749 §5.2)."""
    return answer.status in (400, 401, 403) and b"invalid_grant" not in answer.body


def _without_port(uri: str) -> object:
    if is_safe_url(uri, allows_loopback=True) and is_loopback((parts := urlsplit(uri)).hostname or ""):
        return parts.scheme, parts.hostname, parts.path, parts.query
    return uri


def _bound(config: JwtConfig, client_nonce: str) -> bytes:
    """Returns the associated data of a state. With it, no code goes to a provider that has not issued it."""
    return json.dumps([config.oidc_discovery_url, config.oidc_client_id, client_nonce]).encode()


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data, padded=False).decode()
