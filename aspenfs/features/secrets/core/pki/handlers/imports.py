"""Handlers that import issuers and private keys.

intermediate/set-signed      certificates for keys that are here already
issuers/import/cert          certificates
issuers/import/bundle        certificates and private keys; config/ca is the same
keys/import                  one private key
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.pki import keys, state
from aspenfs.features.secrets.core.pki.authority import PkiAuthority
from aspenfs.features.secrets.core.pki.handlers.generate import NO_URLS
from aspenfs.features.secrets.core.pki.handlers.issuers import checked_name
from aspenfs.features.secrets.core.pki.mount import PkiMount
from aspenfs.features.secrets.core.pki.state import Issuer, PkiKey, PkiState

_CERTIFICATES: Final = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
_IGNORED_LABELS: Final = ("X509 CRL", "CRL", "EC PARAMETERS", "CERTIFICATE REQUEST", "DH PARAMETERS")


async def set_signed(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    """Imports the certificate signed for a CSR of `intermediate/generate`, optionally with its chain.

    Raises InvalidArgument unless at least one of the certificates matches a key of this mount.
    """
    certificates = pem.certificates(fields.text(request.data, "certificate"), "certificate")
    present = await mount.authority()
    if not any(present.key_for(keys.public_der(certificate.public_key())) for certificate in certificates):
        raise errors.InvalidArgument(
            "the certificate matches none of this mount's keys: set-signed needs a certificate that was "
            "signed for a CSR from intermediate/generate"
        )
    return await _import(mount, certificates, [])


async def import_certificates(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    certificates, private = await _split_bundle(mount, fields.text(request.data, "pem_bundle"))
    if private:
        raise errors.InvalidArgument(
            "private keys found in the PEM bundle but not allowed by the path; use /issuers/import/bundle"
        )
    return await _import(mount, certificates, [])


async def import_bundle(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    certificates, private = await _split_bundle(mount, fields.text(request.data, "pem_bundle"))
    return await _import(mount, certificates, [state.new_key(key, mount.new_id()) for key in private])


async def import_key(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    certificates, private = await _split_bundle(mount, fields.text(request.data, "pem_bundle"))
    if len(private) != 1 or certificates:
        raise errors.InvalidArgument("pem_bundle: must contain exactly one private key, and nothing else")
    key = state.new_key(private[0], mount.new_id(), checked_name(request.data, "key"))

    def decide(present: PkiAuthority) -> tuple[PkiState, PkiKey]:
        known = present.key_for(key.public)
        return (present.state, known) if known else (state.with_key(present.state, key), key)

    stored = await mount.change(decide)
    warnings = unused(request.data, "key_name", "the key already exists in this mount", key_name=stored.name)
    return SecretsResponse(
        data={"key_id": stored.id, "key_name": stored.name, "key_type": stored.type}, warnings=warnings
    )


async def _split_bundle(mount: PkiMount, text: str) -> tuple[list[x509.Certificate], list[keys.PrivateKey]]:
    name = "pem_bundle"
    certificates = []
    private = []
    for label, der in pem.blocks(text, name):
        if label in _CERTIFICATES or (not label and _is_certificate(der)):
            certificates.append(pem.certificate_of(der, name))
        elif label not in _IGNORED_LABELS:
            private.append(await mount.work(partial(keys.private_key, der, name)))
    return certificates, private


def _is_certificate(der: bytes) -> bool:
    """Returns whether DER that came without a PEM label parses as a certificate."""
    try:
        return bool(x509.load_der_x509_certificate(der))
    except ValueError:
        return False


async def _import(
    mount: PkiMount, found: Sequence[x509.Certificate], given: Sequence[PkiKey]
) -> SecretsResponse:
    """Adds CA certificates and keys to the mount in one atomic change."""
    for certificate in found:
        if not pem.is_issuer(certificate):
            raise errors.InvalidArgument(
                f"the certificate of {certificate.subject.rfc4514_string():.200} is not a CA certificate"
            )
    new = [Issuer(id=mount.new_id(), der=certificate.public_bytes(Encoding.DER)) for certificate in found]
    public = [keys.public_der(certificate.public_key()) for certificate in found]

    def decide(present: PkiAuthority) -> tuple[PkiState, Mapping[str, Any]]:
        return _with_all(present, given, list(zip(new, public, strict=True)))

    answer = await mount.change(decide)
    has_urls = bool((await mount.authority()).state.urls)
    return SecretsResponse(data=answer, warnings=[] if has_urls or not found else [NO_URLS])


def _with_all(
    present: PkiAuthority, given: Sequence[PkiKey], issuers: Sequence[tuple[Issuer, bytes]]
) -> tuple[PkiState, Mapping[str, Any]]:
    """Returns the state with the keys and issuers added, and the response data. Existing ones are left
    unchanged.
    """
    result = present.state
    answer: dict[str, Any] = {
        "mapping": {},
        "imported_keys": [],
        "existing_keys": [],
        "imported_issuers": [],
        "existing_issuers": [],
    }
    for key in given:
        known = next((stored for stored in result.keys.values() if stored.public == key.public), None)
        if known is None:
            result = state.with_key(result, key)
        answer["existing_keys" if known else "imported_keys"].append((known or key).id)
    for issuer, public in issuers:
        same = next((other for other in result.issuers.values() if other.der == issuer.der), None)
        if same is None:
            key_id = next((key.id for key in result.keys.values() if key.public == public), "")
            result = state.with_issuer(result, replace(issuer, key_id=key_id))
        stored_issuer = result.issuers[(same or issuer).id]
        answer["existing_issuers" if same else "imported_issuers"].append(stored_issuer.id)
        answer["mapping"][stored_issuer.id] = stored_issuer.key_id
    return result, answer
