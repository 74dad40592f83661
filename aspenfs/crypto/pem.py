"""Parses certificates and CSRs from user input, and writes PEM as Vault's clients expect it.

What comes in may be PEM with text around it, several blocks, any line ends, a byte order mark, `\\n` written
out, or DER in base64. What cannot be read raises InvalidArgument with the field's name and the cause.
"""

import base64
import binascii
import re
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from aspenfs import errors

TEXT_CHARS_MAX: Final = 1 << 20
BLOCKS_MAX: Final = 100
_BEGIN: Final = "-----BEGIN "
_DASHES: Final = "-----"
_BLANK: Final = re.compile(r"\\[nr]|\s+")
_CERTIFICATES: Final = frozenset(("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE", ""))
_REQUESTS: Final = frozenset(("CERTIFICATE REQUEST", "NEW CERTIFICATE REQUEST", ""))
UNREADABLE: Final = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


class PemBlock(NamedTuple):
    """One PEM block. `label` is the text after BEGIN, or "" for DER that came as bare base64."""

    label: str
    der: bytes


def blocks(text: str, field: str) -> list[PemBlock]:
    """Returns all PEM blocks of `text` in order; there is at least one. `field` names the input in error
    messages.
    """
    if len(text) > TEXT_CHARS_MAX:
        raise errors.InvalidArgument(
            f"{field} is too long: {len(text)} characters, the limit is {TEXT_CHARS_MAX}"
        )
    if _BEGIN not in text:
        return [PemBlock("", _decoded(text.lstrip("\ufeff"), f"{field}: must be PEM, or DER in base64"))]
    parsed: list[PemBlock] = []
    start = text.find(_BEGIN)
    while start >= 0:
        label, dashes, _ = text[start + len(_BEGIN) : start + 100].partition(_DASHES)
        body_at = start + len(_BEGIN) + len(label) + len(_DASHES)
        end = text.find(f"{_DASHES}END {label}{_DASHES}", body_at) if dashes else -1
        if end < 0:
            raise errors.InvalidArgument(f"{field}: a PEM block has no END line")
        if len(parsed) == BLOCKS_MAX:
            raise errors.InvalidArgument(f"{field}: at most {BLOCKS_MAX} PEM blocks are allowed")
        parsed.append(
            PemBlock(label, _decoded(_body(text[body_at:end]), f"{field}: the {label} is not base64"))
        )
        start = text.find(_BEGIN, end)
    return parsed


def _body(text: str) -> str:
    """Strips the RFC 1421 headers that old tools write into a PEM block."""
    return "\n".join(line for line in text.splitlines() if ":" not in line) if ":" in text else text


def _decoded(text: str, message: str) -> bytes:
    try:
        der = base64.b64decode(_BLANK.sub("", text), validate=True)
    except binascii.Error, ValueError:
        der = b""
    if not der:
        raise errors.InvalidArgument(message)
    return der


def certificates(text: str, field: str) -> list[x509.Certificate]:
    """Returns the certificates of a PEM bundle in order, and ignores its other blocks."""
    encodings = [block.der for block in blocks(text, field) if block.label in _CERTIFICATES]
    if not encodings:
        raise errors.InvalidArgument(f"{field}: contains no certificate")
    return [certificate_of(der, field) for der in encodings]


def certificate_of(der: bytes, field: str) -> x509.Certificate:
    """Parses a DER certificate. Reads every field that is used later, because `cryptography` parses
    lazily.
    """
    try:
        certificate = x509.load_der_x509_certificate(der)
        _touch(certificate.subject, certificate.issuer, certificate.extensions, certificate.public_key())
        _touch(certificate.not_valid_after_utc, certificate.serial_number)
    except UNREADABLE as error:
        raise errors.InvalidArgument(f"{field}: certificate could not be parsed: {error}") from None
    return certificate


def is_issuer(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def request(text: str, field: str = "csr") -> x509.CertificateSigningRequest:
    """Parses the single CSR in `text` and verifies its signature, which proves that the sender has
    the key.
    """
    encodings = [block.der for block in blocks(text, field) if block.label in _REQUESTS]
    if len(encodings) != 1:
        raise errors.InvalidArgument(
            f"{field}: must contain exactly one certificate request, but has {len(encodings) or 'none'}"
        )
    try:
        csr = x509.load_der_x509_csr(encodings[0])
        _touch(csr.subject, csr.extensions, csr.public_key())
        signed = csr.is_signature_valid
    except UNREADABLE as error:
        raise errors.InvalidArgument(f"certificate request could not be parsed: {error}") from None
    if not signed:
        raise errors.InvalidArgument("request signature invalid")
    return csr


def _touch(*_: object) -> None:
    """Does nothing. Evaluating the arguments makes `cryptography` parse those attributes."""


def pem(label: str, der: bytes) -> str:
    """Encodes `der` as a PEM block without a trailing newline, as Vault does."""
    body = base64.b64encode(der, wrapcol=64).decode()
    return f"-----BEGIN {label}-----\n{body}\n-----END {label}-----"


def certificate_pem(der: bytes) -> str:
    return pem("CERTIFICATE", der)


def has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    if certificate.issuer != issuer.subject:
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature, ValueError, TypeError:
        return False
    return True
