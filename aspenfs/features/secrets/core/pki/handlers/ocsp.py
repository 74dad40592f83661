"""The OCSP responder (RFC 6960). Each response is signed by the issuer that the request names.

    ocsp           POST, with the request in DER
    ocsp/BASE64    GET; `-` and `_` are the same as `+` and `/`

A certificate that is not revoked is reported as good even if it is not stored, since roles may set
`no_store`. If the mount does not have the issuer, the default issuer signs the status unknown.
"""

import base64
import hashlib
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import ocsp

from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki import der, keys, lifetime
from aspenfs.features.secrets.core.pki.authority import DEFAULT, PkiAuthority, key_identifier, signer_id
from aspenfs.features.secrets.core.pki.handlers import config, revocation
from aspenfs.features.secrets.core.pki.mount import PkiMount, serial_path
from aspenfs.features.secrets.core.pki.state import Issuer

REQUEST_BYTES_MAX: Final = 2048  # an ordinary one has less than 100
_TYPE: Final = "application/ocsp-response"


def _failure(status: int, answer: ocsp.OCSPResponseStatus) -> SecretsResponse:
    body = ocsp.OCSPResponseBuilder.build_unsuccessful(answer).public_bytes(Encoding.DER)
    return SecretsResponse(status=status, body=body, content_type=_TYPE)


_MALFORMED: Final = _failure(400, ocsp.OCSPResponseStatus.MALFORMED_REQUEST)
_UNAUTHORIZED: Final = _failure(401, ocsp.OCSPResponseStatus.UNAUTHORIZED)


async def answer(mount: PkiMount, request: SecretsRequest, *encoded: str) -> SecretsResponse:
    authority = await mount.authority()
    if authority.state.crl.ocsp_disable:
        return _UNAUTHORIZED
    query = _read(request, "/".join(encoded))
    if query is None:
        return _MALFORMED
    known = [
        issuer for issuer in authority.state.issuers.values() if _matches_cert_id(authority, issuer, query)
    ]
    issuer = next(filter(_may_answer, known), known[0] if known else None)
    signer = issuer or (authority.issuer(DEFAULT) if authority.state.default_issuer else None)
    if signer is None or not _may_answer(signer):
        return _UNAUTHORIZED
    revoked = None
    if issuer is not None:
        certificate = authority.certificate(issuer)
        record = await revocation.status(mount, serial_path(query.serial_number))
        if record and record.signer == signer_id(certificate.subject, key_identifier(certificate)):
            revoked = record
    status = ocsp.OCSPCertStatus.UNKNOWN if issuer is None else ocsp.OCSPCertStatus.GOOD
    return await _signed(mount, authority, signer, query, status, revoked)


def _may_answer(issuer: Issuer) -> bool:
    return bool(issuer.key_id) and "ocsp-signing" in issuer.usage


def _read(request: SecretsRequest, encoded: str) -> ocsp.OCSPRequest | None:
    """Parses the OCSP request of a GET or POST. Returns None if it is malformed or names several
    certificates.
    """
    body: Any = request.data.get("body")
    if request.operation is SecretsOperation.READ:
        if len(encoded) > REQUEST_BYTES_MAX * 4 // 3:
            return None
        # A path does not end with '/', as base64 may.
        encoded = encoded.translate(str.maketrans("-_ ", "+/+")) + "/" * (-len(encoded) % 4)
        try:
            body = base64.b64decode(encoded, validate=True)
        except ValueError:
            return None
    if not isinstance(body, bytes) or len(body) > REQUEST_BYTES_MAX:
        return None
    try:
        query = ocsp.load_der_ocsp_request(body)
        # The library parses these on access, so a malformed one raises here.
        _ = query.serial_number, query.hash_algorithm, query.extensions
    except ValueError, NotImplementedError, UnsupportedAlgorithm, x509.DuplicateExtension:
        return None
    return query if query.serial_number >= 0 else None


def _matches_cert_id(authority: PkiAuthority, issuer: Issuer, asked: ocsp.OCSPRequest) -> bool:
    """Returns whether the request's CertID (RFC 6960 §4.1.1) has the hashes of this issuer's name and key."""
    certificate = authority.certificate(issuer)
    _, (key, _) = der.children(der.content_of(keys.public_der(certificate.public_key())))
    bits = der.content_of(key)[1:]  # without the number of unused bits
    name = asked.hash_algorithm.name
    return (
        hashlib.new(name, certificate.subject.public_bytes()).digest() == asked.issuer_name_hash
        and hashlib.new(name, bits).digest() == asked.issuer_key_hash
    )


async def _signed(
    mount: PkiMount,
    authority: PkiAuthority,
    signer: Issuer,
    asked: ocsp.OCSPRequest,
    status: ocsp.OCSPCertStatus,
    revoked: revocation.RevocationRecord | None,
) -> SecretsResponse:
    now_s = mount.now_s()
    valid_s = config.seconds(authority.state.crl, "ocsp_expiry")
    builder = ocsp.OCSPResponseBuilder().add_response_by_hash(
        asked.issuer_name_hash,
        asked.issuer_key_hash,
        asked.serial_number,
        asked.hash_algorithm,
        ocsp.OCSPCertStatus.REVOKED if revoked else status,
        lifetime.naive(now_s),
        lifetime.naive(now_s + valid_s) if valid_s else None,
        lifetime.naive(revoked.time_s) if revoked else None,
        None,
    )
    builder = builder.responder_id(ocsp.OCSPResponderEncoding.HASH, authority.certificate(signer))
    for extension in asked.extensions:
        if isinstance(extension.value, x509.OCSPNonce):
            builder = builder.add_extension(extension.value, critical=False)
    key = authority.private_key(signer)
    signed = await mount.signing(key, lambda: builder.sign(key, keys.signing_hash(key, 0)))
    return SecretsResponse(body=signed.public_bytes(Encoding.DER), content_type=_TYPE)
