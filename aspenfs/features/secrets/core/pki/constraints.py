"""Name constraints (RFC 5280 §4.2.1.10): builds the extension for a new issuer, and enforces it on issuance.

Verifiers would reject a certificate that violates its issuer's constraints, so it is never issued.
"""

import ipaddress
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, Final
from urllib.parse import urlsplit

from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.secrets.core.pki import names, sans

_NAME = Callable[[str], x509.GeneralName]
_KINDS: Final[Mapping[str, _NAME]] = {
    "dns_domains": lambda text: x509.DNSName(names.ascii_name(text)),
    "ip_ranges": lambda text: x509.IPAddress(sans.networks([text], "ip_ranges")[0]),
    "email_addresses": x509.RFC822Name,
    "uri_domains": x509.UniformResourceIdentifier,
}
FIELDS: Final = tuple(f"{side}_{kind}" for side in ("permitted", "excluded") for kind in _KINDS)


def from_request(data: Mapping[str, Any]) -> x509.NameConstraints | None:
    """Builds name constraints from the `permitted_*` and `excluded_*` fields of a request. Returns None if
    all are empty.
    """
    permitted, excluded = (_side(data, side) for side in ("permitted", "excluded"))
    return x509.NameConstraints(permitted, excluded) if permitted or excluded else None


def _side(data: Mapping[str, Any], side: str) -> list[x509.GeneralName] | None:
    subtrees = []
    for kind, make in _KINDS.items():
        for text in fields.texts(data, f"{side}_{kind}"):
            if not text:
                continue
            try:
                subtrees.append(make(text))
            except ValueError as error:
                raise errors.InvalidArgument(f"{side}_{kind}: {text!r:.60}: {error}") from None
    return subtrees or None


def from_certificate(certificate: x509.Certificate) -> x509.NameConstraints | None:
    try:
        return certificate.extensions.get_extension_for_class(x509.NameConstraints).value
    except x509.ExtensionNotFound:
        return None


def _satisfies(name: x509.GeneralName, constraint: x509.NameConstraints) -> bool:
    """Whether a name is within the permitted subtrees of its type, if any, and outside the excluded ones."""
    permitted = [subtree for subtree in constraint.permitted_subtrees or () if type(subtree) is type(name)]
    if permitted and not any(_is_within(name, subtree) for subtree in permitted):
        return False
    excluded = [subtree for subtree in constraint.excluded_subtrees or () if type(subtree) is type(name)]
    return not any(_is_within(name, subtree) or _may_overlap(name, subtree) for subtree in excluded)


def check(general: x509.SubjectAlternativeName | None, constraints: Sequence[x509.NameConstraints]) -> None:
    """Raises InvalidArgument if a subject alternative name violates one of `constraints`."""
    for name in general or ():
        for constraint in constraints:
            if not _satisfies(name, constraint):
                raise errors.InvalidArgument(
                    f"{names.for_message(str(name.value))} is outside of the name constraints of the issuer"
                )


def _is_within(name: x509.GeneralName, subtree: x509.GeneralName) -> bool:
    match name, subtree:
        case x509.DNSName(), x509.DNSName():
            return _is_below(name.value.removeprefix("*."), subtree.value)
        case x509.IPAddress(), x509.IPAddress():
            assert isinstance(subtree.value, ipaddress.IPv4Network | ipaddress.IPv6Network)
            return name.value in subtree.value
        case x509.RFC822Name(), x509.RFC822Name():
            wanted = subtree.value.lower()
            address = name.value.lower()
            if "@" in wanted:
                return wanted == address
            return _is_host(address.rpartition("@")[2], wanted)
        case x509.UniformResourceIdentifier(), x509.UniformResourceIdentifier():
            return _is_host(_host(name.value), subtree.value.lower())
    return False


def _may_overlap(name: x509.GeneralName, subtree: x509.GeneralName) -> bool:
    """Whether `name` is a wildcard that matches the domain of `subtree`, or cannot be compared with it."""
    match name, subtree:
        case x509.DNSName(), x509.DNSName():
            pattern = name.value.lower()
            domain = subtree.value.lower()
            return pattern.count(".") == domain.count(".") and fnmatchcase(domain, pattern)
        case x509.UniformResourceIdentifier(), x509.UniformResourceIdentifier():
            return not _host(name.value)
        case x509.OtherName(), x509.OtherName():
            return name.type_id == subtree.type_id
    return False


def _is_below(host: str, domain: str) -> bool:
    host = host.lower()
    domain = domain.lower().lstrip(".")
    return not domain or host == domain or host.endswith("." + domain)


def _is_host(host: str, wanted: str) -> bool:
    """Matches the host of an email address or URI: exactly, or as any subdomain if `wanted` begins with a
    dot.
    """
    return host.endswith(wanted) if wanted.startswith(".") else host == wanted


def _host(uri: str) -> str:
    try:
        return (urlsplit(uri).hostname or "").lower()
    except ValueError:
        return ""
