"""Builds and signs X.509 certificates: subject, extensions and signature.

Policy is decided beforehand: the permitted names in `role_checks.py`, the validity period in `lifetime.py`.
"""

import functools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtensionOID, NameOID

from aspenfs import errors
from aspenfs.features.secrets.core.pki import keys, lifetime, usages
from aspenfs.features.secrets.core.pki.keys import PrivateKey
from aspenfs.features.secrets.core.pki.lifetime import Validity
from aspenfs.features.secrets.core.pki.roles import PkiRole, Texts
from aspenfs.features.secrets.core.pki.sans import CertificateNames

# The order is that of Go's `pkix.Name`, so that subjects look as they do with Vault.
_ATTRIBUTES: Final = (
    ("country", NameOID.COUNTRY_NAME),
    ("organization", NameOID.ORGANIZATION_NAME),
    ("ou", NameOID.ORGANIZATIONAL_UNIT_NAME),
    ("locality", NameOID.LOCALITY_NAME),
    ("province", NameOID.STATE_OR_PROVINCE_NAME),
    ("street_address", NameOID.STREET_ADDRESS),
    ("postal_code", NameOID.POSTAL_CODE),
)
SUBJECT_FIELDS: Final = tuple(field for field, _ in _ATTRIBUTES)
# Extensions that are never taken from a CSR, not even by sign-verbatim.
_ISSUER_CONTROLLED: Final = frozenset(
    (
        ExtensionOID.BASIC_CONSTRAINTS,
        ExtensionOID.NAME_CONSTRAINTS,
        ExtensionOID.AUTHORITY_KEY_IDENTIFIER,
        ExtensionOID.SUBJECT_KEY_IDENTIFIER,
        ExtensionOID.AUTHORITY_INFORMATION_ACCESS,
        ExtensionOID.CRL_DISTRIBUTION_POINTS,
        ExtensionOID.FRESHEST_CRL,
    )
)
Extensions = list[x509.Extension[Any]]


@dataclass(frozen=True, slots=True)
class CertificateSigner:
    """The issuer's name, private key and signature options. `extensions` are those that identify
    the issuer.
    """

    name: x509.Name
    key: PrivateKey
    extensions: Sequence[x509.Extension[Any]]
    signature_bits: int = 0
    use_pss: bool = False


def subject(names: CertificateNames, attributes: Mapping[str, Sequence[str]]) -> x509.Name:
    parts = [
        _attribute(field, oid, text)
        for field, oid in _ATTRIBUTES
        for text in dict.fromkeys(attributes[field])
    ]
    if names.common_name:
        parts.append(_attribute("common_name", NameOID.COMMON_NAME, names.common_name))
    if names.serial_number:
        parts.append(_attribute("serial_number", NameOID.SERIAL_NUMBER, names.serial_number))
    parts += [_attribute("user_ids", NameOID.USER_ID, text) for text in names.user_ids]
    return x509.Name(parts)


def _attribute(field: str, oid: x509.ObjectIdentifier, text: str) -> x509.NameAttribute[str]:
    if any(character < " " or character == "\x7f" for character in text):
        raise errors.InvalidArgument(f"{field}: {text!a:.80} must not contain control characters")
    try:
        return x509.NameAttribute(oid, text)
    except ValueError as error:
        raise errors.InvalidArgument(f"{field}: {text!r:.80}: {error}") from None


def extension(value: x509.ExtensionType, *, critical: bool = False) -> x509.Extension[Any]:
    return x509.Extension(value.oid, critical, value)


def leaf_extensions(role: PkiRole) -> Sequence[x509.Extension[Any]]:
    """Returns the extensions that all certificates issued under `role` have in common."""
    flags = {
        "ServerAuth": role.server_flag,
        "ClientAuth": role.client_flag,
        "CodeSigning": role.code_signing_flag,
        "EmailProtection": role.email_protection_flag,
    }
    extended = (*(name for name, is_set in flags.items() if is_set), *role.ext_key_usage)
    return _leaf_extensions(
        role.key_usage,
        extended,
        role.ext_key_usage_oids,
        role.policy_identifiers,
        role.basic_constraints_valid_for_non_ca,
    )


@functools.lru_cache(maxsize=256)
def _leaf_extensions(
    key_usage: Texts, extended: Texts, oids: Texts, policies: Texts, with_basic_constraints: bool
) -> Sequence[x509.Extension[Any]]:
    extensions: Extensions = []
    if (usage := usages.key_usage(key_usage)) is not None:
        extensions.append(extension(usage, critical=True))
    if purposes := usages.extended(extended, oids):
        extensions.append(extension(x509.ExtendedKeyUsage(purposes)))
    if with_basic_constraints:
        extensions.append(extension(x509.BasicConstraints(ca=False, path_length=None), critical=True))
    if (identifiers := usages.policies(policies)) is not None:
        extensions.append(extension(identifiers))
    return tuple(extensions)


def alternative_names(names: CertificateNames, subject: x509.Name) -> Extensions:
    """Returns the SAN extension, if there are any SANs. It is critical if the subject is empty (RFC 5280
    §4.2.1.6).
    """
    alternatives = names.extension()
    return [] if alternatives is None else [extension(alternatives, critical=not subject.rdns)]


def requested_extensions(csr: x509.CertificateSigningRequest) -> Extensions:
    """Returns the extensions of a CSR, without those that only the issuer may set."""
    return [requested for requested in csr.extensions if requested.oid not in _ISSUER_CONTROLLED]


def merge_extensions(first: Iterable[x509.Extension[Any]], then: Iterable[x509.Extension[Any]]) -> Extensions:
    """Merges two lists of extensions. If both have the same OID, the one from `first` wins."""
    return list({entry.oid: entry for entry in (*then, *first)}.values())


def sign(
    signer: CertificateSigner,
    subject: x509.Name,
    public_key: CertificatePublicKeyTypes,
    serial: int,
    validity: Validity,
    extensions: Iterable[x509.Extension[Any]],
    key_id: bytes = b"",
) -> x509.Certificate:
    """Builds and signs a certificate. `key_id` overrides the subject key identifier, by default the hash of
    the key.
    """
    identifier = (
        x509.SubjectKeyIdentifier(key_id) if key_id else x509.SubjectKeyIdentifier.from_public_key(public_key)
    )
    algorithm = keys.signing_hash(signer.key, signer.signature_bits)
    return x509.CertificateBuilder(
        signer.name,
        subject,
        public_key,
        serial,
        lifetime.naive(validity.not_before_s),
        lifetime.naive(validity.not_after_s),
        [*extensions, extension(identifier), *signer.extensions],
    ).sign(signer.key, algorithm, rsa_padding=keys.rsa_padding(signer.key, algorithm, signer.use_pss))
