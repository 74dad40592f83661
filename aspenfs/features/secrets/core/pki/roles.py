"""Roles: named policies for issuing certificates, with the fields, defaults and order of Vault's
`roles/:name`.

This module parses, validates and serializes roles; `role_checks.py` enforces them.
"""

import dataclasses
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgpack

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.secrets.core.pki import keys, lifetime, names, sans, usages
from aspenfs.features.secrets.core.pki.state import from_known_fields

Texts = tuple[str, ...]
_DURATION: Final = {"read": fields.duration_s}
_POLICIES: Final = {"read": usages.policy_texts}
# Vault settings with a fixed value in aspenfs.
FIXED: Final = {"allow_token_displayname": False, "serial_number_source": "json-csr"}


@dataclass(frozen=True, slots=True, kw_only=True)
class PkiRole:
    """A policy for issuing certificates. Durations are in seconds, and 0 means unset."""

    ttl: int = field(default=0, metadata=_DURATION)
    max_ttl: int = field(default=0, metadata=_DURATION)
    allow_localhost: bool = True
    allowed_domains: Texts = ()
    allowed_domains_template: bool = False
    allow_bare_domains: bool = False
    allow_subdomains: bool = False
    allow_glob_domains: bool = False
    allow_wildcard_certificates: bool = True
    allow_any_name: bool = False
    enforce_hostnames: bool = True
    allow_ip_sans: bool = True
    allowed_ip_sans_cidr: Texts = ()
    allowed_uri_sans: Texts = ()
    allowed_uri_sans_template: bool = False
    allowed_other_sans: Texts = ()
    allowed_serial_numbers: Texts = ()
    allowed_user_ids: Texts = ()
    server_flag: bool = True
    client_flag: bool = True
    code_signing_flag: bool = False
    email_protection_flag: bool = False
    key_type: str = "rsa"
    key_bits: int = 0
    signature_bits: int = 0
    use_pss: bool = False
    key_usage: Texts = ("DigitalSignature", "KeyAgreement", "KeyEncipherment")
    ext_key_usage: Texts = ()
    ext_key_usage_oids: Texts = ()
    use_csr_common_name: bool = True
    use_csr_sans: bool = True
    ou: Texts = ()
    organization: Texts = ()
    country: Texts = ()
    locality: Texts = ()
    province: Texts = ()
    street_address: Texts = ()
    postal_code: Texts = ()
    generate_lease: bool = False
    no_store: bool = False
    require_cn: bool = True
    cn_validations: Texts = ("email", "hostname")
    policy_identifiers: Texts = field(default=(), metadata=_POLICIES)
    basic_constraints_valid_for_non_ca: bool = False
    not_before_duration: int = field(default=30, metadata=_DURATION)
    not_after: str = ""
    issuer_ref: str = "default"

    def shown(self) -> dict[str, Any]:
        """Returns the role as the data of a Vault response."""
        return {
            name: list(value) if isinstance(value, tuple) else value
            for name, value in dataclasses.asdict(self).items()
        } | FIXED


_READERS: Final[Mapping[object, Callable[[Mapping[str, Any], str], Any]]] = {
    bool: fields.boolean,
    int: fields.integer,
    str: fields.text,
    Texts: fields.texts,
}
_FIELDS: Final = dataclasses.fields(PkiRole)


def read(data: Mapping[str, Any], base: PkiRole) -> PkiRole:
    """Returns `base` updated with the fields in `data`. Raises InvalidArgument, naming the invalid field."""
    changes: dict[str, Any] = {}
    for role_field in _FIELDS:
        if data.get(role_field.name) is not None:
            value = role_field.metadata.get("read", _READERS[role_field.type])(data, role_field.name)
            changes[role_field.name] = tuple(value) if role_field.type == Texts else value
    role = dataclasses.replace(base, **changes)
    if "key_type" in changes and "key_bits" not in changes:
        role = dataclasses.replace(role, key_bits=0)
    return _checked(role)


def _checked(role: PkiRole) -> PkiRole:
    """Returns a role with its defaults filled in. Its fields are parsed only to raise InvalidArgument."""
    if 0 < role.max_ttl < role.ttl:
        raise errors.InvalidArgument('"ttl" value must be less than "max_ttl" value')
    kind = keys.kind(role.key_type, role.key_bits)
    keys.check_signature_bits(role.signature_bits)
    usages.extended(role.ext_key_usage, role.ext_key_usage_oids)
    usages.key_usage(role.key_usage)
    usages.policies(role.policy_identifiers)
    _check_lists(role)
    if role.not_after:
        lifetime.moment_s(role.not_after, "not_after")
    return dataclasses.replace(
        role,
        key_bits=kind.bits,
        cn_validations=_cn_validations(role.cn_validations),
        generate_lease=role.generate_lease and not role.no_store,
        issuer_ref=role.issuer_ref or "default",
    )


def _check_lists(role: PkiRole) -> None:
    for domain in role.allowed_domains:
        names.ascii_name(domain)
    sans.networks(role.allowed_ip_sans_cidr, "allowed_ip_sans_cidr")
    if role.allowed_other_sans != ("*",):
        sans.other_names(role.allowed_other_sans, "allowed_other_sans")


def _cn_validations(validations: Texts) -> Texts:
    chosen = tuple(word.lower() for word in validations) or ("email", "hostname")
    for word in chosen:
        if word not in ("email", "hostname", "disabled"):
            raise errors.InvalidArgument(f"cn_validations value incorrect: unknown type: `{word}`")
    if len(set(chosen)) != len(chosen) or ("disabled" in chosen and len(chosen) > 1):
        raise errors.InvalidArgument(
            "cn_validations value incorrect: give `disabled` alone, or "
            "`email` and `hostname` at most once each"
        )
    return chosen


def packed(role: PkiRole) -> bytes:
    row: bytes = msgpack.packb(dataclasses.asdict(role))
    return row


def unpacked(row: bytes) -> PkiRole:
    return from_known_fields(PkiRole, msgpack.unpackb(row, use_list=False))
