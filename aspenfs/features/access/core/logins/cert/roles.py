"""A role of the cert method: the certificates that it trusts, and its constraints on a client's."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from cryptography import x509
from cryptography.x509.oid import NameOID

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core.logins.cert import chains
from aspenfs.features.access.core.logins.method import LoginRefusal, TokenParameters

_TEXT_TAGS: Final = b"\x0c\x12\x13\x14\x16"  # ASN.1: UTF8String, and the string types of ASCII
_HEX: Final = "hex:"


@dataclass(frozen=True, slots=True, kw_only=True)
class CertRole(TokenParameters):
    """A stored role. The fields have Vault's names."""

    certificate: str = ""
    display_name: str = ""
    allowed_names: Sequence[str] = ()
    allowed_common_names: Sequence[str] = ()
    allowed_dns_sans: Sequence[str] = ()
    allowed_email_sans: Sequence[str] = ()
    allowed_uri_sans: Sequence[str] = ()
    allowed_organizational_units: Sequence[str] = ()
    allowed_organizations: Sequence[str] = ()
    required_extensions: Sequence[str] = ()
    allowed_metadata_extensions: Sequence[str] = ()

    def trusted(self) -> chains.Chain:
        """Parses `certificate`. Raises InvalidArgument."""
        return pem.certificates(self.certificate, "certificate")

    def check_fields(self) -> Sequence[str]:
        """Returns warnings. Raises InvalidArgument if the certificates or an extension cannot take effect."""
        if "PRIVATE KEY" in self.certificate:  # it would be shown to all who may read the role
            raise errors.InvalidArgument("certificate: contains a private key; send only certificates")
        for required in self.required_extensions:
            oid, colon, _ = required.removeprefix(_HEX).partition(":")
            _check_oid("required_extensions", oid if colon else "", "OID:VALUE or hex:OID:VALUE")
        for oid in self.allowed_metadata_extensions:
            _check_oid("allowed_metadata_extensions", oid, "an OID")
        first, *others = self.trusted()
        if pem.is_issuer(first):
            if not all(map(pem.is_issuer, others)):
                raise errors.InvalidArgument("certificate: give CA certificates, or one client certificate")
            return ()
        if not chains.is_for_clients(first):
            raise errors.InvalidArgument("certificate: its extended key usage lacks client authentication")
        return ["certificate: only the first one is trusted, since it is not a CA"] if others else ()

    def check_constraints(self, certificate: x509.Certificate) -> None:
        """Raises LoginRefusal unless the certificate meets each constraint that is set."""
        sans = chains.extension(certificate, x509.SubjectAlternativeName)
        hosts = sans.get_values_for_type(x509.DNSName) if sans else []
        emails = sans.get_values_for_type(x509.RFC822Name) if sans else []
        uris = sans.get_values_for_type(x509.UniformResourceIdentifier) if sans else []
        for field, values in {
            "allowed_names": [common_name(certificate), *hosts, *emails],
            "allowed_common_names": [common_name(certificate)],
            "allowed_dns_sans": hosts,
            "allowed_email_sans": emails,
            "allowed_uri_sans": uris,
            "allowed_organizational_units": _subject(certificate, NameOID.ORGANIZATIONAL_UNIT_NAME),
            "allowed_organizations": _subject(certificate, NameOID.ORGANIZATION_NAME),
        }.items():
            patterns = getattr(self, field)
            if patterns and not any(_matches(value, pattern) for value in values for pattern in patterns):
                raise LoginRefusal(f"the certificate does not match {field}")
        for required in self.required_extensions:
            oid, _, pattern = required.removeprefix(_HEX).partition(":")
            der = _extension(certificate, oid)
            if der is None or not (
                _matches(der.hex(), pattern.lower())
                if required.startswith(_HEX)
                else _matches(_text(der), pattern)
            ):
                raise LoginRefusal("the certificate does not match required_extensions")

    def metadata(self, name: str, certificate: x509.Certificate) -> Mapping[str, str]:
        """Returns the metadata of a token, as Vault has it. `name` is this role's."""
        key_id = chains.extension(certificate, x509.SubjectKeyIdentifier)
        signer = chains.extension(certificate, x509.AuthorityKeyIdentifier)
        metadata = {
            "cert_name": name,
            "common_name": common_name(certificate),
            "serial_number": str(certificate.serial_number),
            "subject_key_id": key_id.digest.hex(":") if key_id else "",
            "authority_key_id": signer.key_identifier.hex(":") if signer and signer.key_identifier else "",
        }
        for oid in self.allowed_metadata_extensions:
            if (der := _extension(certificate, oid)) is not None:
                metadata[oid.replace(".", "-")] = _text(der)
        return metadata


def common_name(certificate: x509.Certificate) -> str:
    """Returns the subject's common name; "" if it has none, or several of which a CA may have checked one."""
    common_names = _subject(certificate, NameOID.COMMON_NAME)
    return common_names[0] if len(common_names) == 1 else ""


def _subject(certificate: x509.Certificate, oid: x509.ObjectIdentifier) -> list[str]:
    return [str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(oid)]


def _matches(value: str, pattern: str) -> bool:
    """Returns whether `value` matches a pattern in which only `*` is special."""
    return fnmatchcase(value, pattern.replace("[", "[[]").replace("?", "[?]"))


def _check_oid(field: str, text: str, form: str) -> None:
    try:
        x509.ObjectIdentifier(text)
    except ValueError:
        raise errors.InvalidArgument(f"{field}: each entry must be {form}") from None


def _extension(certificate: x509.Certificate, oid: str) -> bytes | None:
    """Returns the value of an extension in DER, or None."""
    wanted = x509.ObjectIdentifier(oid)
    return next((entry.value.public_bytes() for entry in certificate.extensions if entry.oid == wanted), None)


def _text(der: bytes) -> str:
    """Returns the text of an ASN.1 string, and "" for any other value."""
    if len(der) < 2 or der[0] not in _TEXT_TAGS:
        return ""
    # The tag is followed by a byte of length. If its top bit is set, the rest counts further bytes of length.
    further_length_bytes = der[1] & 0x7F if der[1] & 0x80 else 0
    return der[2 + further_length_bytes :].decode(errors="replace")
