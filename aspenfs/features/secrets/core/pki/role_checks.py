"""Enforces a role on every name that goes into a certificate, whether it comes from the request or from a
CSR.

Each check raises InvalidArgument with the refused name, in Vault's wording. Order matters: wildcards and host
name syntax are checked before `allow_any_name`, which does not waive them.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.policies import rules
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.secrets.core.pki import names
from aspenfs.features.secrets.core.pki.keys import KeyKind
from aspenfs.features.secrets.core.pki.names import for_message, glob
from aspenfs.features.secrets.core.pki.roles import PkiRole
from aspenfs.features.secrets.core.pki.sans import Address, CertificateNames, networks, other_names

_TEMPLATE: Final = re.compile(r"\{\{\s*(identity\.(?:entity\.metadata\.([\w-]+)|[^{}\s]+))\s*\}\}")
_PLAIN: Final = re.compile(r"[\w.@+-]+", re.ASCII)  # nothing that means something in a pattern, path or URL
_LOCAL: Final = ("localhost", "localdomain")


def check(role: PkiRole, wanted: CertificateNames, caller: CallerIdentity) -> None:
    if wanted.common_name:
        _check_common_name(role, wanted.common_name, caller)
    elif role.require_cn:
        raise errors.InvalidArgument(
            "the common_name field is required, or must be provided in a CSR with "
            '"use_csr_common_name" set to true, unless "require_cn" is set to false'
        )
    if wanted.serial_number and not _any_glob(role.allowed_serial_numbers, wanted.serial_number):
        raise _refused(f"serial_number {for_message(wanted.serial_number)} not allowed by this role")
    for name in wanted.dns:
        if not _is_allowed(role, name, caller):
            raise _refused(f"subject alternate name {for_message(name)} not allowed by this role")
    for address in wanted.emails:
        if not _is_allowed(role, address, caller):
            raise _refused(f"email address {for_message(address)} not allowed by this role")
    _check_addresses(role, wanted.addresses)
    _check_uris(role, wanted.uris, caller)
    _check_others(role, wanted.others)
    for user_id in wanted.user_ids:
        if not _any_glob(role.allowed_user_ids, user_id):
            raise _refused(f"user_id {for_message(user_id)} is not allowed by this role")


def check_key(role: PkiRole, kind: KeyKind) -> None:
    """Raises InvalidArgument unless a CSR's key has the role's type and at least the role's size."""
    if role.key_type not in ("any", kind.type):
        raise errors.InvalidArgument(f"role requires keys of type {role.key_type}")
    least = {"rsa": 2048, "ec": 224, "ed25519": 0}[kind.type]
    least = max(least, role.key_bits)  # `key_bits` is 0 in a role for any type
    if kind.bits < least:
        raise errors.InvalidArgument(
            f"role requires a minimum of a {least}-bit key, but CSR's key is {kind.bits} bits"
        )


def _refused(message: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(message)


def _check_common_name(role: PkiRole, common: str, caller: CallerIdentity) -> None:
    if role.cn_validations == ("disabled",):
        return
    kind = "email" if "@" in common else "hostname"
    try:
        name = names.ascii_name(common)
    except errors.InvalidArgument:
        name = common  # "Jürgen Müller": fine where no host name is needed
    if kind not in role.cn_validations or not _is_allowed(role, name, caller):
        raise _refused(f"common name {for_message(common)} not allowed by this role")


def _is_allowed(role: PkiRole, name: str, caller: CallerIdentity) -> bool:
    """Returns whether the role permits a host name or email address, given in ASCII."""
    mailbox, at, host = name.rpartition("@")
    if at and (not mailbox or "@" in mailbox or "*" in host):
        return False
    label, _, parent = host.partition(".")
    is_wild = "*" in host
    if is_wild and (not role.allow_wildcard_certificates or "*" in parent or label.count("*") > 1):
        return False
    if role.enforce_hostnames and not (names.is_wildcard(host) if is_wild else names.is_hostname(host)):
        return False
    # A wildcard is allowed if every name that it matches is.
    base = (parent if is_wild else host).lower()
    if role.allow_any_name or (role.allow_localhost and _is_local(role, base, is_wild)):
        return True
    return any(_fits(role, domain, name.lower(), base, is_wild) for domain in _domains(role, caller))


def _is_local(role: PkiRole, base: str, is_wild: bool) -> bool:
    if base in _LOCAL:
        return role.allow_subdomains or not is_wild
    return role.allow_subdomains and base.endswith((".localhost", ".localdomain"))


def _fits(role: PkiRole, domain: str, name: str, base: str, is_wild: bool) -> bool:
    """Returns whether a name matches one allowed `domain`. `base` is `name` without its mailbox or wildcard
    label.
    """
    if role.allow_bare_domains and (name == domain or (not is_wild and base == domain)):
        return True
    if role.allow_subdomains and (base.endswith("." + domain) or (is_wild and base == domain)):
        return True
    return role.allow_glob_domains and "*" in domain and glob(domain, name)


def _domains(role: PkiRole, caller: CallerIdentity) -> Iterator[str]:
    for domain in role.allowed_domains:
        if role.allowed_domains_template:
            domain = expand_identity_template(domain, caller) or ""
        if domain:
            yield names.ascii_name(domain).lower()


def expand_identity_template(template: str, caller: CallerIdentity) -> str | None:
    """Expands the `{{identity.entity…}}` placeholders in `template` with the caller's values.

    Returns None if a value is missing or has special characters: a caller named `*` must not match every
    name.
    """
    expanded = template
    values = dict(caller.person.values)
    # The metadata of a login, such as a secret ID's, counts for AppRoles and for callers without an entity.
    is_machine = not caller.person.is_linked or ":" in caller.entity
    metadata = caller.metadata if is_machine and not caller.has_chosen_metadata else {}
    for match in _TEMPLATE.finditer(template):
        value = rules.value_of(match[1], caller.entity, values) or metadata.get(match[2] or "", "")
        if not _PLAIN.fullmatch(value):
            return None
        expanded = expanded.replace(match[0], value)
    return None if "{{" in expanded else expanded


def _any_glob(patterns: Sequence[str], text: str) -> bool:
    return any(glob(pattern, text) for pattern in patterns if pattern)


def _check_addresses(role: PkiRole, addresses: Sequence[Address]) -> None:
    if not addresses:
        return
    if not role.allow_ip_sans:
        raise _refused(
            "IP Subject Alternative Names are not allowed in this role, but was provided "
            f"{for_message(', '.join(map(str, addresses)))}"
        )
    allowed = networks(role.allowed_ip_sans_cidr, "allowed_ip_sans_cidr")
    for address in addresses:
        if allowed and not any(address in network for network in allowed):
            raise _refused(f"IP Subject Alternative Name {address} not allowed by this role")


def _check_uris(role: PkiRole, uris: Sequence[str], caller: CallerIdentity) -> None:
    if not uris:
        return
    patterns: Sequence[str] = role.allowed_uri_sans
    if not patterns:
        raise _refused("URI Subject Alternative Names are not allowed in this role, but were provided")
    if role.allowed_uri_sans_template:
        patterns = [pattern for text in patterns if (pattern := expand_identity_template(text, caller))]
    for uri in uris:
        if not _any_glob(patterns, uri):
            raise _refused(f"URI Subject Alternative Name {for_message(uri)} is not valid for this role")


def _check_others(role: PkiRole, others: Sequence[tuple[str, str]]) -> None:
    if not others or role.allowed_other_sans == ("*",):
        return
    allowed = other_names(role.allowed_other_sans, "allowed_other_sans")
    for oid, text in others:
        patterns = [pattern for known, pattern in allowed if known == oid]
        if not patterns:
            raise _refused(f"other SAN OID {oid} not allowed by this role")
        if not _any_glob(patterns, text):
            raise _refused(f"other SAN {for_message(text)} not allowed for OID {oid} by this role")
