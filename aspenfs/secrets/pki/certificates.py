"""Certificates as they are signed: subject, extensions, signature.

Belongs here: what stands in a certificate, once everything about it is decided. Whether it may: `rules.py`;
from when until when: `lifetime.py`.
"""

import functools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtensionOID, NameOID

from aspenfs import errors
from aspenfs.secrets.pki import keys, lifetime, usages
from aspenfs.secrets.pki.keys import PrivateKey
from aspenfs.secrets.pki.lifetime import Validity
from aspenfs.secrets.pki.roles import Role, Texts
from aspenfs.secrets.pki.sans import Names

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
# What a CSR may not decide, however it is signed.
_ISSUERS_BUSINESS: Final = frozenset(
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
class Signer:
    """With what it is signed. `extensions`: those that name the issuer."""

    name: x509.Name
    key: PrivateKey
    extensions: Sequence[x509.Extension[Any]]
    signature_bits: int = 0
    use_pss: bool = False


def subject(names: Names, attributes: Mapping[str, Sequence[str]]) -> x509.Name:
    found = [
        _attribute(field, oid, text)
        for field, oid in _ATTRIBUTES
        for text in dict.fromkeys(attributes[field])
    ]
    if names.common_name:
        found.append(_attribute("common_name", NameOID.COMMON_NAME, names.common_name))
    if names.serial_number:
        found.append(_attribute("serial_number", NameOID.SERIAL_NUMBER, names.serial_number))
    found += [_attribute("user_ids", NameOID.USER_ID, text) for text in names.user_ids]
    return x509.Name(found)


def _attribute(field: str, oid: x509.ObjectIdentifier, text: str) -> x509.NameAttribute[str]:
    if any(character < " " or character == "\x7f" for character in text):
        raise errors.InvalidArgument(f"{field}: {text!a:.80} has control characters")
    try:
        return x509.NameAttribute(oid, text)
    except ValueError as error:
        raise errors.InvalidArgument(f"{field}: {text!r:.80}: {error}") from None


def extension(value: x509.ExtensionType, *, critical: bool = False) -> x509.Extension[Any]:
    return x509.Extension(value.oid, critical, value)


def leaf_extensions(role: Role) -> Sequence[x509.Extension[Any]]:
    """Those by which all certificates of a role are the same."""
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
    found: Extensions = []
    if (usage := usages.key_usage(key_usage)) is not None:
        found.append(extension(usage, critical=True))
    if purposes := usages.extended(extended, oids):
        found.append(extension(x509.ExtendedKeyUsage(purposes)))
    if with_basic_constraints:
        found.append(extension(x509.BasicConstraints(ca=False, path_length=None), critical=True))
    if (identifiers := usages.policies(policies)) is not None:
        found.append(extension(identifiers))
    return tuple(found)


def alternative_names(names: Names, subject: x509.Name) -> Extensions:
    """Critical if there is no subject (RFC 5280 §4.2.1.6)."""
    found = names.extension()
    return [] if found is None else [extension(found, critical=not subject.rdns)]


def requested_extensions(csr: x509.CertificateSigningRequest) -> Extensions:
    """What a CSR asks for, but for what is the issuer's business."""
    return [found for found in csr.extensions if found.oid not in _ISSUERS_BUSINESS]


def merged(first: Iterable[x509.Extension[Any]], then: Iterable[x509.Extension[Any]]) -> Extensions:
    """Of two with the same OID the one of `first`."""
    return list({found.oid: found for found in (*then, *first)}.values())


def sign(
    signer: Signer,
    subject: x509.Name,
    public_key: CertificatePublicKeyTypes,
    serial: int,
    validity: Validity,
    extensions: Iterable[x509.Extension[Any]],
    key_id: bytes = b"",
) -> x509.Certificate:
    """`key_id`: the subject key identifier, in place of the hash of the key."""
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
