"""Caches what an issuer publishes, its discovery document and its keys, in this node's memory.

Only URLs of the configuration and of its discovery document are fetched. A login fetches a document if the
copy is old, or if no key fits its token. Either way a document is fetched by one login at a time, and not
again within a pause, whatever callers send. The network is behind `Fetch`.

Keys are in each node's memory, tied to the revision of `config`. They are not replicated: a fetch that a
stranger's token causes would then write to the log.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.logins.jwt import signatures
from aspenfs.features.access.core.logins.jwt.config import JwtConfig, is_safe_url
from aspenfs.features.access.core.logins.method import Fetched, LoginRefusal, MethodContext
from aspenfs.features.access.core.request import JSON
from aspenfs.formats import strict_json
from aspenfs.outgoing.server_errors import error_text

FRESH_NS: Final = 300 * 10**9  # for so long a key counts after its issuer has withdrawn it
PAUSE_NS: Final = 10 * 10**9  # between two fetches of a document; a new key may be refused for so long
KEPT_NS: Final = 24 * 3600 * 10**9  # for so long a copy is used while the issuer is down

UNREACHABLE: Final = "the provider cannot be reached: try again later; the cause is in the audit trail"

Keys = Sequence[signatures.VerificationKey]


class Provider(NamedTuple):
    """What a discovery document says (OpenID Connect Discovery §3). An endpoint that it lacks is ""."""

    jwks_uri: str
    authorization_endpoint: str
    token_endpoint: str
    userinfo_endpoint: str
    wants_secret_in_form: bool


class _Cached[Value]:
    """The last good result of `load`. `fault` says why the last attempt has failed, if it has."""

    def __init__(self, context: MethodContext, load: Callable[[], Awaitable[Value]]) -> None:
        self._clock = context.clock
        self._load = load
        self._lock = context.fetch.lock()
        self._value: Value | None = None
        self._loaded_ns = 0
        self._next_ns = 0
        self.fault = ""

    async def get(self, *, anew: bool = False) -> Value | None:
        """Returns the value, or None. It is loaded first if it is old or `anew` is set, pause permitting."""
        if anew or self._value is None or self._age_ns() >= FRESH_NS:
            await self._refresh()
        return self._value if self._age_ns() < KEPT_NS else None

    def _age_ns(self) -> int:
        return self._clock.monotonic_ns() - self._loaded_ns

    async def _refresh(self) -> None:
        if self.fault and self._clock.monotonic_ns() < self._next_ns:
            return  # so only one login at a time waits for an issuer that is down
        async with self._lock:
            if self._clock.monotonic_ns() < self._next_ns:
                return
            self._next_ns = self._clock.monotonic_ns() + PAUSE_NS  # so it pauses also if this is cancelled
            try:
                self._value = await self._load()
                self._loaded_ns = self._clock.monotonic_ns()
                self.fault = ""
            except errors.Unavailable as error:
                self.fault = str(error)
            self._next_ns = self._clock.monotonic_ns() + PAUSE_NS


class Issuer:
    """The keys and endpoints of one configuration. Raises InvalidArgument for an unusable static key."""

    def __init__(self, context: MethodContext, config: JwtConfig) -> None:
        self.config = config
        self._context = context
        self.fetch = partial(context.fetch, proxy_url=config.proxy_url) if config.proxy_url else context.fetch
        self._static = [
            signatures.from_pem(pem, config.jwt_supported_algs) for pem in config.jwt_validation_pubkeys
        ]
        self._provider = _Cached(context, self._discover)
        self._key_sets = [_Cached(context, partial(self._keys, *source)) for source in config.key_sets]
        if config.oidc_discovery_url:
            self._key_sets.append(_Cached(context, self._discovered_keys))

    async def check(self) -> None:
        """Fetches the keys of a new configuration. Raises InvalidArgument if a source has none."""
        for keys in self._key_sets:
            if not await keys.get():
                cause = keys.fault or "no signing key has a supported algorithm"
                raise errors.InvalidArgument(f"the issuer's keys cannot be used: {cause}")

    async def verify(self, token: str) -> JSON:
        """Returns the claims of a token that the issuer has signed. Raises LoginRefusal."""
        # If no key fits, the issuer may have a new one, so keys that can be fetched are fetched anew.
        attempts = (False, True) if self._key_sets else (False,)
        for anew in attempts:
            keys = list(self._static)
            for cached in self._key_sets:
                keys += await cached.get(anew=anew) or ()
            claims = await self._context.work(partial(signatures.verified_claims, token, keys))
            if claims is not None:
                return claims
        faults = [f"; the keys could not be fetched: {keys.fault}" for keys in self._key_sets if keys.fault]
        # With any key at hand, the token may as well be forged, and then its sender must learn no cause.
        answer = UNREACHABLE if faults and not keys else ""
        raise LoginRefusal("no key of the issuer verifies the signature" + "".join(faults), answer=answer)

    async def provider(self) -> Provider:
        """Returns the discovery document. Raises LoginRefusal if there is no copy, and none can be had."""
        provider = await self._provider.get()
        if provider is None:
            cause = f"the discovery document could not be fetched: {self._provider.fault}"
            raise LoginRefusal(cause, answer=UNREACHABLE)
        return provider

    async def _discover(self) -> Provider:
        url = self.config.oidc_discovery_url
        place = f"{url.rstrip('/')}/.well-known/openid-configuration"
        document = json_of(place, await self.fetch(place, ca_pem=self.config.oidc_discovery_ca_pem))
        if document.get("issuer") != url:
            named = ascii(document.get("issuer"))[:200]
            raise errors.Unavailable(
                f"{place} names the issuer {named}, which must be oidc_discovery_url; if the nodes cannot "
                "reach that name, as with Kubernetes, set jwks_url and bound_issuer instead"
            )

        def endpoint(name: str) -> str:
            # Kubernetes has no endpoints for people, and some clusters fill in a URN.
            address = document.get(name)
            is_local = url.startswith("http:")
            if isinstance(address, str) and is_safe_url(address, allows_loopback=is_local):
                return address
            return ""

        if not endpoint("jwks_uri"):
            raise errors.Unavailable(f"{place} has no jwks_uri with https://")
        methods = document.get("token_endpoint_auth_methods_supported")
        return Provider(
            jwks_uri=endpoint("jwks_uri"),
            authorization_endpoint=endpoint("authorization_endpoint"),
            token_endpoint=endpoint("token_endpoint"),
            userinfo_endpoint=endpoint("userinfo_endpoint"),
            wants_secret_in_form=isinstance(methods, list) and "client_secret_basic" not in methods,
        )

    async def _discovered_keys(self) -> Keys:
        provider = await self._provider.get()
        if provider is None:
            raise errors.Unavailable(self._provider.fault)
        return await self._keys(provider.jwks_uri, self.config.oidc_discovery_ca_pem)

    async def _keys(self, url: str, ca_pem: str) -> Keys:
        document = json_of(url, await self.fetch(url, ca_pem=ca_pem))
        return await self._context.work(
            partial(signatures.from_jwks, document, self.config.jwt_supported_algs)
        )


def json_of(url: str, answer: Fetched, secrets: Iterable[str] = ()) -> JSON:
    """Returns the object in a successful answer. Raises Unavailable, without `secrets`, for any other."""
    if answer.status != 200:
        is_redirect = 300 <= answer.status < 400
        cause = "redirects are not followed" if is_redirect else error_text(answer.body, secrets)
        detail = f"; {cause}" if cause else ""
        raise errors.Unavailable(f"{url} returned HTTP {answer.status}{detail}")
    try:
        document = strict_json.loads(answer.body)
    except ValueError:
        document = None
    if not isinstance(document, dict):
        raise errors.Unavailable(f"{url} did not return a JSON object")
    return document
