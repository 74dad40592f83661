"""Handlers for public reads: issuer certificates, chains, CRLs, and stored certificates by serial number.

ca[/pem]    ca_chain    crl[/pem]    crl/delta[/pem]                  bodies as they are, in DER or PEM
issuer/REF/{pem,der}    issuer/REF/crl[/pem|/der|/delta...]
cert/{SERIAL,ca,ca_chain,crl,delta-crl}                               JSON; with /raw or /raw/pem as above
"""

from typing import Any, Final

from cryptography import x509

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki import crl, output_formats
from aspenfs.features.secrets.core.pki.authority import DEFAULT, PkiAuthority, key_identifier, signer_id
from aspenfs.features.secrets.core.pki.handlers import issuers, revocation
from aspenfs.features.secrets.core.pki.handlers.issuers import revocation_times
from aspenfs.features.secrets.core.pki.mount import PkiMount
from aspenfs.features.secrets.core.pki.state import Issuer

NOTHING: Final = SecretsResponse(status=204, body=b"")
_CERTIFICATE: Final = "application/pkix-cert"
_CERTIFICATES: Final = "application/pem-certificate-chain"
_CRL: Final = "application/pkix-crl"
_CRL_PEM: Final = "application/x-pem-file"


def _certificate(der: bytes, form: str) -> SecretsResponse:
    if form == "pem":
        return SecretsResponse(body=pem.certificate_pem(der).encode(), content_type=_CERTIFICATES)
    return SecretsResponse(body=der, content_type=_CERTIFICATE)


def _default(authority: PkiAuthority) -> Issuer | None:
    return authority.issuer(DEFAULT) if authority.state.default_issuer else None


async def read_ca(mount: PkiMount, request: SecretsRequest, *, form: str = "der") -> SecretsResponse:
    issuer = _default(await mount.authority())
    return _certificate(issuer.der, form) if issuer is not None else NOTHING


def _chain(authority: PkiAuthority, issuer: Issuer) -> str:
    return "\n".join(pem.certificate_pem(link.der) for link in authority.chain(issuer))


async def read_chain(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    authority = await mount.authority()
    issuer = _default(authority)
    if issuer is None:
        return NOTHING
    return SecretsResponse(body=_chain(authority, issuer).encode(), content_type=_CERTIFICATE)


async def read_issuer(
    mount: PkiMount, request: SecretsRequest, reference: str, *, form: str
) -> SecretsResponse:
    try:
        return _certificate((await mount.authority()).issuer(reference).der, form)
    except errors.NotFound as error:
        return issuers.not_found_response(error)


# --- the same in JSON, and certificates by serial number ---


_NEVER: Final = {"revocation_time": 0, "revocation_time_rfc3339": ""}


def _needed(authority: PkiAuthority) -> Issuer:
    issuer = _default(authority)
    if issuer is None:
        raise errors.InvalidArgument("no default issuer currently configured")
    return issuer


def _shown(der: bytes) -> dict[str, Any]:
    key_id = output_formats.authority_key_id(x509.load_der_x509_certificate(der))
    return {"certificate": pem.certificate_pem(der), "authority_key_id": key_id, **_NEVER}


async def show_ca(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return SecretsResponse(data=_shown(_needed(await mount.authority()).der))


async def show_chain(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    authority = await mount.authority()
    issuer = _needed(authority)
    chain = _chain(authority, issuer)
    return SecretsResponse(data=_shown(issuer.der) | {"certificate": chain, "ca_chain": chain})


async def show_certificate(mount: PkiMount, request: SecretsRequest, name: str) -> SecretsResponse:
    serial = revocation.read_serial(name)
    der = await _stored(mount, serial)
    revoked = await revocation.status(mount, serial)
    if revoked is None:
        return SecretsResponse(data=_shown(der))
    parent = (await mount.authority()).parent(x509.load_der_x509_certificate(der))
    signed_by = {"issuer_id": parent.id} if parent is not None else {}
    return SecretsResponse(data=_shown(der) | revocation_times(revoked.time_s) | signed_by)


async def read_certificate(
    mount: PkiMount, request: SecretsRequest, name: str, *, form: str = "der"
) -> SecretsResponse:
    return _certificate(await _stored(mount, revocation.read_serial(name)), form)


async def _stored(mount: PkiMount, serial: str) -> bytes:
    entry = await mount.storage.get(f"cert/{serial}")
    if entry is None:
        raise errors.NotFound
    return entry.value


async def list_certificates(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return revocation.list_serials(mount, request, "cert/")


# --- CRLs ---


async def read_crl(
    mount: PkiMount, request: SecretsRequest, *, delta: bool = False, form: str = "der"
) -> SecretsResponse:
    authority = await mount.authority()
    issuer = _default(authority)
    if issuer is None or not issuer.key_id or "crl-signing" not in issuer.usage:
        return NOTHING
    return _crl(await crl.get(mount, authority, issuer, delta=delta), form)


async def read_issuers_crl(
    mount: PkiMount, request: SecretsRequest, reference: str, *, delta: bool = False, form: str = "json"
) -> SecretsResponse:
    authority = await mount.authority()
    try:
        authority.issuer(reference)
    except errors.NotFound as error:
        return issuers.not_found_response(error)
    issuer = authority.signing(reference, "crl-signing")
    crl_der = await crl.get(mount, authority, issuer, delta=delta)
    if form == "json":
        return SecretsResponse(data={"crl": pem.pem("X509 CRL", crl_der)})
    return _crl(crl_der, form)


def _crl(found: bytes, form: str) -> SecretsResponse:
    if form == "pem":
        return SecretsResponse(body=pem.pem("X509 CRL", found).encode(), content_type=_CRL_PEM)
    return SecretsResponse(body=found, content_type=_CRL)


async def show_crl(mount: PkiMount, request: SecretsRequest, *, delta: bool = False) -> SecretsResponse:
    answer = await read_crl(mount, request, delta=delta, form="pem")
    text = answer.body.decode() if answer.body is not None else ""
    return SecretsResponse(data={"certificate": text, **_NEVER})


async def rotate_crl(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    await _rotate(mount, await mount.authority(), "complete")
    return SecretsResponse(data={"success": True})


async def rotate_delta(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    authority = await mount.authority()
    if not authority.state.crl.enable_delta:
        warning = "delta CRLs stay empty: enable_delta is not set in config/crl"
        return SecretsResponse(data={"success": True}, warnings=[warning])
    await _rotate(mount, authority, "delta")
    return SecretsResponse(data={"success": True})


async def _rotate(mount: PkiMount, authority: PkiAuthority, what: str) -> None:
    certificates = map(authority.certificate, authority.state.issuers.values())
    for signer in {
        signer_id(certificate.subject, key_identifier(certificate)) for certificate in certificates
    }:
        await crl.current(mount, authority.state.crl, signer, what)
