"""Collects the names requested for a certificate, from the fields of a request or from a CSR.

Roles are not applied here: `role_checks.py` checks the resulting `CertificateNames`, whatever their source.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import NameOID

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.secrets.core.pki import der, names, usages

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network
NAMES_MAX: Final = 1000
# The request fields that `from_request` reads.
NAME_FIELDS: Final = (
    "common_name exclude_cn_from_sans alt_names ip_sans uri_sans other_sans serial_number user_ids"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateNames:
    """A certificate's subject names and SANs. `dns` has A-labels, `others` (OID, text) pairs.

    `serial_number` is the subject's attribute, not the certificate's serial number.
    """

    common_name: str = ""
    dns: tuple[str, ...] = ()
    emails: tuple[str, ...] = ()
    addresses: tuple[Address, ...] = ()
    uris: tuple[str, ...] = ()
    others: tuple[tuple[str, str], ...] = ()
    serial_number: str = ""
    user_ids: tuple[str, ...] = ()

    def extension(self) -> x509.SubjectAlternativeName | None:
        general: list[x509.GeneralName] = [
            x509.OtherName(usages.oid(oid, "other_sans"), der.utf8(text)) for oid, text in self.others
        ]
        try:
            general += [x509.DNSName(name) for name in self.dns]
            general += [x509.RFC822Name(address) for address in self.emails]
            general += [x509.IPAddress(address) for address in self.addresses]
            general += [x509.UniformResourceIdentifier(uri) for uri in self.uris]
        except ValueError as error:
            raise errors.InvalidArgument(f"invalid subject alternative name: {error}") from None
        return x509.SubjectAlternativeName(general) if general else None


def from_request(data: Mapping[str, Any], *, common_name: str | None = None) -> CertificateNames:
    """Returns the names in a request's fields. `common_name`, taken from a CSR, overrides the field of that
    name.
    """
    common = fields.text(data, "common_name", "").strip() if common_name is None else common_name
    dns, emails = _split_alt_names(fields.texts(data, "alt_names"))
    if common and not fields.boolean(data, "exclude_cn_from_sans"):
        own_dns, own_emails = _of_common_name(common)
        dns = own_dns + dns
        emails = own_emails + emails
    names = CertificateNames(
        common_name=common,
        dns=_unique(dns),
        emails=_unique(emails),
        addresses=tuple(address(text) for text in fields.texts(data, "ip_sans")),
        uris=tuple(fields.texts(data, "uri_sans")),
        others=other_names(fields.texts(data, "other_sans"), "other_sans"),
        serial_number=fields.text(data, "serial_number", ""),
        user_ids=tuple(fields.texts(data, "user_ids")),
    )
    _check(names)
    return names


def _split_alt_names(alternatives: Sequence[str]) -> tuple[list[str], list[str]]:
    """Splits `alt_names` into host names and email addresses, both converted to ASCII."""
    present = [name for name in alternatives if name]
    return (
        [names.ascii_name(name) for name in present if "@" not in name],
        [_ascii_email(name) for name in present if "@" in name],
    )


def _ascii_email(address: str) -> str:
    mailbox, _, host = address.rpartition("@")
    return f"{mailbox}@{names.ascii_name(host)}"


def _of_common_name(common: str) -> tuple[list[str], list[str]]:
    """Returns the common name as (DNS SANs, email SANs). Both are empty for a name such as "Example
    Root CA".
    """
    try:
        if "@" in common:
            return [], [_ascii_email(common)]
        name = names.ascii_name(common)
    except errors.InvalidArgument:
        return [], []
    return ([name], []) if names.is_dns_name(name) else ([], [])


def in_subject(csr: x509.CertificateSigningRequest) -> CertificateNames:
    """Returns the common name, serial number and user ids in the subject of a CSR."""
    subject = csr.subject
    return CertificateNames(
        common_name=_attribute(subject, NameOID.COMMON_NAME),
        serial_number=_attribute(subject, NameOID.SERIAL_NUMBER),
        user_ids=tuple(str(item.value) for item in subject.get_attributes_for_oid(NameOID.USER_ID)),
    )


def in_csr(csr: x509.CertificateSigningRequest) -> CertificateNames:
    """Returns the subject names and SANs of a CSR. Its common name is not added to the SANs."""
    names = in_subject(csr)
    try:
        general = csr.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return names
    names = replace(
        names,
        dns=tuple(general.get_values_for_type(x509.DNSName)),
        emails=tuple(general.get_values_for_type(x509.RFC822Name)),
        addresses=tuple(_single(item) for item in general.get_values_for_type(x509.IPAddress)),
        uris=tuple(general.get_values_for_type(x509.UniformResourceIdentifier)),
        others=tuple(_other(name) for name in general.get_values_for_type(x509.OtherName)),
    )
    if _count(names) != len(list(general)):
        raise errors.InvalidArgument("csr: the request has a subject alternative name of an unsupported type")
    _check(names)
    return names


def with_common_name(found: CertificateNames, common: str, *, exclude: bool) -> CertificateNames:
    """Returns `found` with this common name, which is also added as a SAN unless `exclude` is set."""
    dns, emails = ([], []) if exclude or not common else _of_common_name(common)
    return replace(
        found, common_name=common, dns=_unique([*found.dns, *dns]), emails=_unique([*found.emails, *emails])
    )


def with_subject(
    found: CertificateNames, *, serial_number: str, user_ids: tuple[str, ...]
) -> CertificateNames:
    return replace(found, serial_number=serial_number, user_ids=user_ids)


def _attribute(subject: x509.Name, oid: x509.ObjectIdentifier) -> str:
    attributes = subject.get_attributes_for_oid(oid)
    return str(attributes[0].value) if attributes else ""


def _single(value: Address | Network) -> Address:
    if isinstance(value, ipaddress.IPv4Network | ipaddress.IPv6Network):
        raise errors.InvalidArgument("csr: a subject alternative name must be an IP address, not a network")
    return value


def _other(name: x509.OtherName) -> tuple[str, str]:
    text = der.text_of(name.value)
    if text is None:
        raise errors.InvalidArgument(
            "could not parse requested other SAN: no UTF-8 string found in OtherName"
        )
    return name.type_id.dotted_string, text


def _unique(found: Sequence[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(found))


def _count(found: CertificateNames) -> int:
    return sum(map(len, (found.dns, found.emails, found.addresses, found.uris, found.others)))


def _check(found: CertificateNames) -> None:
    """Raises InvalidArgument for SANs that no role can allow: invalid characters, or more than `NAMES_MAX`
    names.
    """
    for name in (*found.dns, *found.emails, *found.uris):
        if not name.isprintable() or " " in name or not name.isascii():
            raise errors.InvalidArgument(f"{names.for_message(name)} cannot be a subject alternative name")
    if _count(found) > NAMES_MAX:
        raise errors.InvalidArgument(
            f"too many subject alternative names: {_count(found)}, the limit is {NAMES_MAX}"
        )


def address(text: str) -> Address:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        raise errors.InvalidArgument(f"the value {text!r:.60} is not a valid IP address") from None


def networks(texts: Sequence[str], field: str) -> tuple[Network, ...]:
    try:
        return tuple(ipaddress.ip_network(text, strict=False) for text in texts)
    except ValueError as error:
        raise errors.InvalidArgument(f"{field}: {error}") from None


def other_names(texts: Sequence[str], field: str) -> tuple[tuple[str, str], ...]:
    """Parses otherName SANs such as `1.3.6.1.4.1.311.20.2.3;UTF8:text` into (OID, text) pairs."""
    pairs = []
    for text in texts:
        oid, semicolon, typed = text.partition(";")
        kind, colon, value = typed.partition(":")
        if not semicolon or not colon or kind.lower() not in ("utf8", "utf-8"):
            raise errors.InvalidArgument(f"{field}: {text!r:.60} must have the form <oid>;UTF8:<text>")
        pairs.append((usages.oid(oid, field).dotted_string, value))
    return tuple(pairs)
