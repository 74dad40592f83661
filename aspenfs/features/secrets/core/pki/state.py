"""The row `ca`, which stores a mount's issuers, keys and settings.

They share one row, so that names stay unique, the defaults always exist, and issuing needs few reads.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgpack
from cryptography.x509 import load_der_x509_certificate

from aspenfs import errors
from aspenfs.features.secrets.core.pki.keys import PrivateKey, kind_of, public_der, to_pkcs8

ROW: Final = "ca"
USAGES: Final = ("read-only", "issuing-certificates", "crl-signing", "ocsp-signing")


def from_known_fields[T](kind: type[T], row: Mapping[str, Any]) -> T:
    """Builds the dataclass `kind` from a stored mapping, and ignores fields that a later release
    has added.
    """
    names = {known.name for known in dataclasses.fields(kind)}  # type: ignore[arg-type]  # a dataclass
    return kind(**{name: value for name, value in row.items() if name in names})


@dataclass(frozen=True, slots=True)
class IssuerUrls:
    """The issuer, CRL and OCSP URLs that are written into certificates (RFC 5280 §4.2.2.1, §4.2.1.13)."""

    issuing_certificates: Sequence[str] = ()
    crl_distribution_points: Sequence[str] = ()
    delta_crl_distribution_points: Sequence[str] = ()
    ocsp_servers: Sequence[str] = ()
    templating: bool = False

    def __bool__(self) -> bool:
        crls = self.crl_distribution_points or self.delta_crl_distribution_points
        return bool(self.issuing_certificates or crls or self.ocsp_servers)


@dataclass(frozen=True, slots=True, kw_only=True)
class PkiKey:
    id: str
    name: str = ""
    type: str
    der: bytes = field(repr=False)  # PKCS #8
    public: bytes  # SubjectPublicKeyInfo


@dataclass(frozen=True, slots=True, kw_only=True)
class Issuer:
    """A CA certificate with its settings. `key_id` is empty if the mount does not have its private key."""

    id: str
    name: str = ""
    key_id: str = ""
    der: bytes = field(repr=False)
    manual_chain: Sequence[str] = ()
    usage: Sequence[str] = USAGES
    leaf_not_after_behavior: str = "err"
    urls: IssuerUrls = IssuerUrls()
    revoked_s: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class CrlConfig:
    """The settings of `config/crl`. Durations are kept as the strings that were given, as Vault
    returns them.
    """

    expiry: str = "72h"
    disable: bool = False
    ocsp_disable: bool = False
    ocsp_expiry: str = "12h"
    auto_rebuild: bool = False
    auto_rebuild_grace_period: str = "12h"
    enable_delta: bool = False
    delta_rebuild_interval: str = "15m"


@dataclass(frozen=True, slots=True, kw_only=True)
class PkiState:
    issuers: Mapping[str, Issuer] = field(default_factory=dict)
    keys: Mapping[str, PkiKey] = field(default_factory=dict)
    default_issuer: str = ""
    default_key: str = ""
    follows_latest: bool = False
    urls: IssuerUrls = IssuerUrls()
    crl: CrlConfig = CrlConfig()
    path: str = ""  # config/cluster: what {{cluster_path}} stands for
    aia_path: str = ""

    def packed(self) -> bytes:
        row: bytes = msgpack.packb(dataclasses.asdict(self))
        return row

    @classmethod
    def unpacked(cls, row: bytes) -> PkiState:
        stored: dict[str, Any] = msgpack.unpackb(row, use_list=False)
        stored["urls"], stored["crl"] = (
            from_known_fields(IssuerUrls, stored["urls"]),
            from_known_fields(CrlConfig, stored["crl"]),
        )
        stored["keys"] = {id: from_known_fields(PkiKey, key) for id, key in stored["keys"].items()}
        stored["issuers"] = {
            id: from_known_fields(Issuer, {**issuer, "urls": from_known_fields(IssuerUrls, issuer["urls"])})
            for id, issuer in stored["issuers"].items()
        }
        return from_known_fields(cls, stored)


def new_key(private: PrivateKey, id: str, name: str = "") -> PkiKey:
    public = private.public_key()
    return PkiKey(
        id=id, name=name, type=kind_of(public).type, der=to_pkcs8(private), public=public_der(public)
    )


def _check_free(those: Mapping[str, Issuer] | Mapping[str, PkiKey], name: str, id: str, noun: str) -> None:
    if name and any(other.id != id and name in (other.name, other.id) for other in those.values()):
        raise errors.InvalidArgument(f"{noun} name already in use")


def with_key(present: PkiState, key: PkiKey) -> PkiState:
    """Returns the state with `key` added or replaced, and linked to the keyless issuers that match it.

    It becomes the default key if there was none.
    """
    _check_free(present.keys, key.name, key.id, "key")
    owned = {
        issuer.id: replace(issuer, key_id=key.id)
        for issuer in present.issuers.values()
        if not issuer.key_id and public_der(load_der_x509_certificate(issuer.der).public_key()) == key.public
    }
    return replace(
        present,
        keys={**present.keys, key.id: key},
        issuers={**present.issuers, **owned},
        default_key=present.default_key or key.id,
    )


def with_issuer(present: PkiState, issuer: Issuer) -> PkiState:
    """Returns the state with `issuer` added or replaced.

    A new issuer becomes the default if there is none. One with a key also replaces a default without a key,
    or any default if `follows_latest` is set.
    """
    _check_free(present.issuers, issuer.name, issuer.id, "issuer")
    default = present.issuers.get(present.default_issuer)
    can_sign = bool(issuer.key_id)
    is_default = default is None or (can_sign and (present.follows_latest or not default.key_id))
    is_new = issuer.id not in present.issuers
    return replace(
        present,
        issuers={**present.issuers, issuer.id: issuer},
        default_issuer=issuer.id if is_new and is_default else present.default_issuer,
    )
