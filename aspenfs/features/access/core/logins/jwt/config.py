"""The configuration of a JWT mount: where its keys come from, and how it is known to an OIDC provider."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final
from urllib.parse import urlsplit

from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins.jwt import signatures
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.schema import Fields
from aspenfs.host.loopback import is_loopback
from aspenfs.outgoing.url import parse_proxy, parse_url

PAIRS_MAX: Final = 8  # a login may wait for each
URL_CHARS_MAX: Final = 2000
_TEXTS: Final = (
    "bound_issuer default_role jwks_ca_pem jwks_url oidc_client_id oidc_client_secret oidc_discovery_ca_pem "
    "oidc_discovery_url proxy_url"
)
FIELDS: Final = Fields(
    f"{_TEXTS} groups_ttl jwt_supported_algs jwt_validation_pubkeys",
    jwks_pairs=Fields("jwks_url jwks_ca_pem"),
    namespace_in_state=(True, False),  # there are no namespaces, so neither value adds one
    oidc_response_mode="query",
    oidc_response_types=["code"],
    provider_config=None,
    unsupported_critical_cert_extensions=[],
)
_FIXED: Final[JSON] = {
    "namespace_in_state": True,
    "oidc_response_mode": "",
    "oidc_response_types": [],
    "provider_config": {},
    "unsupported_critical_cert_extensions": [],
}


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class JwtConfig:
    """A stored configuration. The fields have Vault's names; `proxy_url` and `groups_ttl` are our own."""

    bound_issuer: str
    default_role: str
    jwks_ca_pem: str
    jwks_pairs: Sequence[Mapping[str, str]]
    jwks_url: str
    jwt_supported_algs: Sequence[str]
    jwt_validation_pubkeys: Sequence[str]
    oidc_client_id: str
    oidc_client_secret: str
    oidc_discovery_ca_pem: str
    oidc_discovery_url: str
    proxy_url: str = ""
    groups_ttl: int = 0  # seconds

    @property
    def issuer(self) -> str:
        """The `iss` that tokens must have; "" stands for any."""
        return self.bound_issuer or self.oidc_discovery_url

    @property
    def key_sets(self) -> Sequence[tuple[str, str]]:
        """The URLs of the key sets that are named directly, each with its CAs."""
        pairs = [(pair["jwks_url"], pair["jwks_ca_pem"]) for pair in self.jwks_pairs]
        return [(self.jwks_url, self.jwks_ca_pem)] if self.jwks_url else pairs

    def shown(self) -> JSON:
        shown = {**asdict(self), **_FIXED}
        del shown["oidc_client_secret"]
        if not self.groups_ttl:
            del shown["groups_ttl"]
        if shown.pop("proxy_url"):  # it may have a password
            shown["proxy_url"] = f"http://{parse_url(self.proxy_url).authority}"
        return shown


def parse(data: JSON) -> JwtConfig:
    """Returns the configuration that `data` describes as a whole. Raises InvalidArgument."""
    pairs = data.get("jwks_pairs") or []
    if not isinstance(pairs, list) or len(pairs) > PAIRS_MAX or not all(isinstance(p, dict) for p in pairs):
        raise errors.InvalidArgument(f"jwks_pairs: must be a list of at most {PAIRS_MAX} objects")
    config = JwtConfig(
        **{name: fields.text(data, name, "").strip() for name in _TEXTS.split()},
        jwks_pairs=[{name: fields.text(p, name, "") for name in ("jwks_url", "jwks_ca_pem")} for p in pairs],
        groups_ttl=fields.duration_s(data, "groups_ttl"),
        jwt_supported_algs=fields.texts(data, "jwt_supported_algs"),
        jwt_validation_pubkeys=fields.texts(data, "jwt_validation_pubkeys"),
    )
    sources = (config.jwt_validation_pubkeys, config.jwks_url, pairs, config.oidc_discovery_url)
    if sum(map(bool, sources)) != 1:
        raise errors.InvalidArgument(
            "exactly one of 'jwt_validation_pubkeys', 'jwks_url', 'jwks_pairs' or 'oidc_discovery_url' "
            "must be set"
        )
    for name, needed in (
        ("jwks_ca_pem", "jwks_url"),
        ("oidc_discovery_ca_pem", "oidc_discovery_url"),
        ("oidc_client_id", "oidc_discovery_url"),
        ("oidc_client_secret", "oidc_client_id"),
    ):
        if getattr(config, name) and not getattr(config, needed):
            raise errors.InvalidArgument(f"{name}: requires {needed}")
    if not set(config.jwt_supported_algs) <= set(signatures.ALGORITHMS):
        raise errors.InvalidArgument(
            f"jwt_supported_algs: the supported algorithms are {', '.join(signatures.ALGORITHMS)}"
        )
    if len(config.jwt_validation_pubkeys) > signatures.KEYS_MAX:
        raise errors.InvalidArgument(
            f"jwt_validation_pubkeys: at most {signatures.KEYS_MAX} keys are allowed"
        )
    if config.proxy_url:
        parse_proxy(config.proxy_url, "proxy_url")
        if config.jwt_validation_pubkeys:
            raise errors.InvalidArgument(
                "proxy_url: cannot be used with jwt_validation_pubkeys, since nothing is fetched"
            )
    for url, ca_pem in config.key_sets:
        _check_source("jwks", url, ca_pem)
    if config.oidc_discovery_url:
        _check_source("oidc_discovery", config.oidc_discovery_url, config.oidc_discovery_ca_pem)
    return config


def _check_source(prefix: str, url: str, ca_pem: str) -> None:
    if not is_safe_url(url, allows_loopback=True):
        raise errors.InvalidArgument(
            f"{prefix}_url: must be https://, or http:// on loopback, without a user"
        )
    try:
        if ca_pem:
            x509.load_pem_x509_certificates(ca_pem.encode("ascii"))
    except ValueError, x509.InvalidVersion:
        raise errors.InvalidArgument(f"{prefix}_ca_pem: contains no PEM certificates") from None


def is_safe_url(url: str, *, allows_loopback: bool) -> bool:
    """Whether `url` is well formed, and nobody on the network could change its answer."""
    if len(url) > URL_CHARS_MAX or not all("!" <= character <= "~" for character in url):
        return False
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.port == 0 or "@" in parts.netloc or parts.fragment:
            return False
    except ValueError:
        return False
    return parts.scheme == "https" or (
        parts.scheme == "http" and allows_loopback and is_loopback(parts.hostname)
    )
