"""The cluster's own certificate authority: makes, signs and checks keys and certificates.

Works on bytes (PEM for files, DER on the wire); times are ns since the epoch. Not here: the files
(`credentials.py`), which nodes get a certificate (`admission.py`, `certificate_manager.py`).

A node is named by the one URI among its certificate's alternative names:

    aspen://<cluster id, 32 hex digits>/node/<node id, decimal>/<log id, 32 hex digits>

That name, signed by the CA, alone identifies the other end of a connection. Host names and addresses play no
part. Keys are ECDSA on P-256 (RFC 8446 §9.1: every TLS 1.3 has it).

Every certificate is valid from 1970, or a node whose clock is behind the signer's would refuse it.
`check_time` checks the expiry in place of OpenSSL, so that both nodes learn by whose clock it has expired.
"""

import datetime
import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from aspenfs.errors import InvalidArgument, PeerRefused
from aspenfs.host.state_directory.identity import CLUSTER_ID_BYTES, LOG_ID_BYTES
from aspenfs.host.state_directory.refusals import EXPIRED
from aspenfs.limits import CA_CERTIFICATE_S, CERTIFICATE_S

FINGERPRINT_BYTES = 32
NODE_ID_MAX = (1 << 63) - 1

_URI = re.compile(
    rf"aspen://([0-9a-f]{{{2 * CLUSTER_ID_BYTES}}})/node/([1-9][0-9]{{0,18}})/"
    rf"([0-9a-f]{{{2 * LOG_ID_BYTES}}})"
)
_NS_PER_S = 1_000_000_000
_BEGINNING = datetime.datetime.fromtimestamp(0, datetime.UTC)


class NodeName(NamedTuple):
    """The identity of a node in its certificate."""

    cluster_id: bytes
    node_id: int
    log_id: bytes

    def uri(self) -> str:
        return f"aspen://{self.cluster_id.hex()}/node/{self.node_id}/{self.log_id.hex()}"


def parse_uri(uri: str) -> NodeName | None:
    """Returns the node that a URI in the form of `NodeName.uri` names, or None for any other URI."""
    match = _URI.fullmatch(uri)
    if match is None or int(match[2]) > NODE_ID_MAX:
        return None
    return NodeName(bytes.fromhex(match[1]), int(match[2]), bytes.fromhex(match[3]))


class ClusterCa(NamedTuple):
    """A CA certificate together with its private key."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def fingerprint(self) -> bytes:
        return fingerprint(self.certificate)


# --- making ---


def new_key() -> bytes:
    """Returns a new private key as PEM, made with OpenSSL's random generator."""
    return _key_pem(ec.generate_private_key(ec.SECP256R1()))


def new_authority(cluster_name: str, now_ns: int) -> ClusterCa:
    """Creates a CA. Each gets another subject, so that OpenSSL never confuses two CAs of a cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    subject = x509.Name(
        [
            x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, cluster_name),
            x509.NameAttribute(x509.NameOID.COMMON_NAME, f"aspenfs CA {identifier.digest[:4].hex()}"),
        ]
    )
    builder = _builder(subject, subject, key.public_key(), now_ns, CA_CERTIFICATE_S)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage(signs=True), critical=True)
    builder = builder.add_extension(identifier, critical=False)
    return ClusterCa(key, builder.sign(key, hashes.SHA256()))


def request(key_pem: bytes, label: str) -> bytes:
    """Returns a certificate signing request (PKCS #10, DER). `label` is its common name, for display only."""
    key = load_key(key_pem)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, label[:64])])
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


def sign(
    authority: ClusterCa,
    public_key: ec.EllipticCurvePublicKey,
    name: NodeName,
    now_ns: int,
    lifetime_s: int = CERTIFICATE_S,
) -> x509.Certificate:
    """Issues a node's certificate, valid for both TLS client and server."""
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"node {name.node_id}")])
    issuer = authority.certificate
    builder = _builder(subject, issuer.subject, public_key, now_ns, lifetime_s)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage(signs=False), critical=True)
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(name.uri())])
    builder = builder.add_extension(names, critical=False)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    builder = builder.add_extension(identifier, critical=False)
    return builder.sign(authority.key, hashes.SHA256())


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: ec.EllipticCurvePublicKey, now_ns: int, lifetime_s: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_BEGINNING)
        .not_valid_after(_utc(now_ns) + datetime.timedelta(seconds=lifetime_s))
    )


def _key_usage(*, signs: bool) -> x509.KeyUsage:
    """Returns the key usage of a CA if it `signs` certificates, and else that of a node."""
    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )


# --- checking ---


def check_request(der: bytes) -> ec.EllipticCurvePublicKey:
    """Verifies a certificate signing request, and returns its public key.

    Raises InvalidArgument unless it is correctly signed with a P-256 key. Names and extensions in it are
    ignored: the signer decides what to certify.
    """
    try:
        csr = x509.load_der_x509_csr(der)
        public_key = csr.public_key()
        valid = csr.is_signature_valid
    except Exception as error:  # what parsing hostile DER may raise is not documented as closed
        raise InvalidArgument(f"invalid certificate signing request: {error}") from None
    if not valid or not isinstance(public_key, ec.EllipticCurvePublicKey):
        raise InvalidArgument(
            "the certificate signing request has an unsupported type or an invalid signature"
        )
    if not isinstance(public_key.curve, ec.SECP256R1):
        raise InvalidArgument("the certificate signing request must be for a P-256 key")
    return public_key


def name_of(certificate: x509.Certificate) -> NodeName | None:
    """Returns the node that a certificate names, or None if it is not a node's certificate."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return parse_uri(uris[0]) if len(uris) == 1 else None


def issued_by(certificate: x509.Certificate, bundle: Iterable[x509.Certificate]) -> x509.Certificate | None:
    """Returns the CA in `bundle` that signed the certificate, or None."""
    for authority in bundle:
        try:
            certificate.verify_directly_issued_by(authority)
        except InvalidSignature, ValueError, TypeError:
            continue
        return authority
    return None


def fingerprint(certificate: x509.Certificate) -> bytes:
    """Returns the SHA-256 of the certificate's public key (SubjectPublicKeyInfo, DER)."""
    return key_fingerprint(certificate.public_key())


def key_fingerprint(public_key: object) -> bytes:
    if not isinstance(public_key, ec.EllipticCurvePublicKey):
        raise InvalidArgument(f"this cluster does not use keys of type {type(public_key).__name__}")
    return hashlib.sha256(public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()


def is_due(certificate: x509.Certificate, now_ns: int) -> bool:
    """Whether a node's certificate should be renewed, since only a third of its lifetime is left.

    One that is not valid yet is due too. Release 0.1.0 signs such a one if its clock is ahead, and nodes of
    that release refuse it.
    """
    begins_ns = int(certificate.not_valid_before_utc.timestamp()) * _NS_PER_S
    due_ns = expires_ns(certificate) - CERTIFICATE_S * _NS_PER_S // 3
    return now_ns < begins_ns or now_ns >= due_ns


def check_time(certificate: x509.Certificate, now_ns: int, where: str) -> None:
    """Raises PeerRefused if a peer's certificate has expired. `where` names the local host in the message."""
    if now_ns >= expires_ns(certificate):
        name = name_of(certificate)
        node = name.node_id if name is not None else 0
        whose = f"node {node}" if name is not None else "the other end"
        end = certificate.not_valid_after_utc
        now = _utc(now_ns)
        raise PeerRefused(
            f"the certificate of {whose}, valid until {end:%Y-%m-%d}, has expired by the clock of {where}, "
            f"which shows {now:%Y-%m-%d %H:%M} UTC",
            EXPIRED,
            node,
        )


def expires_ns(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp()) * _NS_PER_S


def _utc(time_ns: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(time_ns // _NS_PER_S, datetime.UTC)


# --- bytes ---


def load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    """Parses a PEM private key. Raises InvalidArgument unless it is an elliptic-curve key."""
    try:
        key = load_pem_private_key(pem, None)
    except (ValueError, TypeError) as error:
        raise InvalidArgument(f"invalid private key: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidArgument(f"unsupported type of private key: {type(key).__name__}")
    return key


def load_keys(pem: bytes) -> list[ec.EllipticCurvePrivateKey]:
    """Parses all private keys in a PEM file, which has two during a rotation. Raises InvalidArgument."""
    blocks = re.findall(rb"-----BEGIN [A-Z ]+-----.*?-----END [A-Z ]+-----\n?", pem, re.DOTALL)
    if not blocks:
        raise InvalidArgument("no private key found in the PEM data")
    return [load_key(block) for block in blocks]


def keys_pem(keys: Iterable[ec.EllipticCurvePrivateKey]) -> bytes:
    return b"".join(_key_pem(key) for key in keys)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def load_bundle(pem: bytes) -> list[x509.Certificate]:
    """Parses the certificates in a PEM file. Raises InvalidArgument if it is malformed or has none."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise InvalidArgument(f"invalid certificates: {error}") from None


def bundle_pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)


def der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.DER)


def load_certificates(ders: Sequence[bytes]) -> list[x509.Certificate]:
    """Parses DER certificates. Raises InvalidArgument if one is malformed."""
    try:
        return [x509.load_der_x509_certificate(encoded) for encoded in ders]
    except (ValueError, TypeError) as error:
        raise InvalidArgument(f"invalid certificate: {error}") from None
