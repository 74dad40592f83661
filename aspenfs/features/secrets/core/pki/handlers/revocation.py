"""Handlers that revoke certificates, and the rows that record revocations.

    revoked/SERIAL                        the time of revocation, and the certificate's signer
    crl/SIGNER                            the head: describes the current CRLs (`crl.py`)
    crl/SIGNER/GENERATION/SERIAL.TIME     an index for building CRLs, which reads only these keys

SIGNER identifies all issuers with the same name and key (`authority.signer_id`). A revocation is written into
the head's current generation, on condition that the head is unchanged; a new CRL ends the generation. So
every revocation is in the next CRL, even if several nodes revoke and sign at once, and revocations never
conflict with each other. The keys reveal nothing that the CRL does not publish.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.crypto.pem import has_signed
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki import keys, state
from aspenfs.features.secrets.core.pki.authority import PkiAuthority, expiry_s, key_identifier, signer_id
from aspenfs.features.secrets.core.pki.handlers import issuers
from aspenfs.features.secrets.core.pki.handlers.issuers import revocation_times
from aspenfs.features.secrets.core.pki.mount import (
    PkiMount,
    Rows,
    certificate_rows,
    retry_on_conflict,
    serial_path,
    serial_text,
)
from aspenfs.features.secrets.core.pki.state import Issuer, PkiState

_GRACE_S: Final = 2  # leases count whole seconds


class RevocationRecord(NamedTuple):
    time_s: int
    signer: str
    generation: int

    @classmethod
    def unpacked(cls, row: bytes) -> RevocationRecord:
        """Decodes a stored revocation, and ignores fields that a later release has added."""
        return cls(*msgpack.unpackb(row)[:3])

    def entry(self, serial: str) -> str:
        """Returns the path of this revocation's row in the CRL index."""
        return f"{generation_path(self.signer, self.generation)}{serial}.{self.time_s:x}"


class CrlEdition(NamedTuple):
    """The number and validity period of one CRL. It includes the revocations of all generations before
    `number`.
    """

    number: int
    this_s: int
    next_s: int
    is_empty: bool = False


class CrlHead(NamedTuple):
    """The current CRLs of one signer. New revocations go into `generation`; tidy last removed some in
    `swept`.
    """

    generation: int = 0
    complete: CrlEdition | None = None
    delta: CrlEdition | None = None
    swept: int = 0

    def packed(self) -> bytes:
        row: bytes = msgpack.packb(self)
        return row

    @classmethod
    def unpacked(cls, row: bytes) -> CrlHead:
        generation, complete, delta, swept, *_ = msgpack.unpackb(row)
        # Fields that a later release has added are ignored.
        complete_crl, delta_crl = (
            CrlEdition(*edition[:4]) if edition else None for edition in (complete, delta)
        )
        return cls(generation, complete_crl, delta_crl, swept)


def generation_path(signer: str, generation: int) -> str:
    return f"crl/{signer}/{generation:08x}/"


def signer_of(authority: PkiAuthority, certificate: x509.Certificate) -> str:
    """Returns the signer id for a certificate, even if its issuer has been deleted from the mount."""
    try:
        named = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        if named.key_identifier:
            return signer_id(certificate.issuer, named.key_identifier)
    except x509.ExtensionNotFound:
        pass
    parent = authority.parent(certificate)
    identifier = key_identifier(authority.certificate(parent)) if parent is not None else b""
    return signer_id(certificate.issuer, identifier)


async def status(mount: PkiMount, serial: str) -> RevocationRecord | None:
    entry = await mount.storage.get(f"revoked/{serial}")
    return RevocationRecord.unpacked(entry.value) if entry is not None else None


async def is_revoked(mount: PkiMount, certificate: x509.Certificate) -> bool:
    """Returns whether this mount has revoked a certificate, which any authority may have issued."""
    authority = await mount.authority()
    signed = certificate.tbs_certificate_bytes
    revoked = [
        authority.certificate(issuer) for issuer in authority.state.issuers.values() if issuer.revoked_s
    ]
    if any(ca.tbs_certificate_bytes == signed for ca in revoked):
        return True
    serial = certificate.serial_number
    revocation = await status(mount, serial_path(serial)) if serial >= 0 else None
    if revocation is None:
        return False
    # Authorities that count from 1 share their serial numbers, so a short one also needs the same signer.
    is_random = serial >= 1 << 64
    return is_random or revocation.signer == signer_of(authority, certificate)


async def record(mount: PkiMount, serial: str, signer: str, rows: Rows) -> RevocationRecord:
    """Commits a revocation together with `rows`, and returns it. If the serial is already revoked, returns
    that record.
    """
    path = f"revoked/{serial}"
    head_path = f"crl/{signer}"

    async def attempt() -> RevocationRecord:
        known, head = await mount.storage.get_many([path, head_path])
        if known is not None:
            return RevocationRecord.unpacked(known.value)
        generation = CrlHead.unpacked(head.value).generation if head is not None else 0
        revoked = RevocationRecord(mount.now_s(), signer, generation)
        changes = {path: msgpack.packb(revoked), revoked.entry(serial): b"", **rows}
        await mount.storage.commit(changes, {path: 0, head_path: head.revision if head is not None else 0})
        return revoked

    return await retry_on_conflict(attempt)


# --- requests ---


async def revoke(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    certificate, rows = await _certificate(mount, request.data)
    return await _revoke(mount, certificate, rows)


async def revoke_with_key(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    """Revokes a certificate for a caller who proves possession of its private key."""
    data = request.data
    certificate, rows = await _certificate(mount, data)
    blocks = pem.blocks(fields.text(data, "private_key"), "private_key")
    key = await mount.work(partial(keys.private_key, blocks[-1].der, "private_key"))
    if keys.public_der(key.public_key()) != keys.public_der(certificate.public_key()):
        raise errors.InvalidArgument("provided private key does not match certificate's public key")
    return await _revoke(mount, certificate, rows)


async def revoke_issued(mount: PkiMount, certificate: x509.Certificate) -> None:
    """Revokes a certificate that this mount is known to have issued, unless it has expired."""
    await _revoke(mount, certificate, certificate_rows(certificate))


async def _revoke(mount: PkiMount, certificate: x509.Certificate, rows: Rows) -> SecretsResponse:
    authority = await mount.authority()
    der = certificate.public_bytes(Encoding.DER)
    ca = next((issuer for issuer in authority.state.issuers.values() if issuer.der == der), None)
    if ca is not None:
        raise errors.InvalidArgument(
            f"adding issuer (id: {ca.id}) to its own CRL is not allowed; issuer/{ca.id}/revoke revokes it"
        )
    serial = serial_path(certificate.serial_number)
    if expiry_s(certificate) < mount.now_s() + _GRACE_S and await status(mount, serial) is None:
        warning = f"certificate with serial {serial_text(serial)} already expired; refusing to add to CRL"
        return SecretsResponse(status=200, data={}, warnings=[warning])
    revoked = await record(mount, serial, signer_of(authority, certificate), rows)
    return SecretsResponse(data={**revocation_times(revoked.time_s), "state": "revoked"})


async def _certificate(mount: PkiMount, data: Mapping[str, Any]) -> tuple[x509.Certificate, Rows]:
    """Returns the certificate that a revoke request names or contains, and the rows to write if it is not
    stored yet.
    """
    has_serial = bool(data.get("serial_number"))
    has_certificate = bool(data.get("certificate"))
    if has_serial == has_certificate:
        raise errors.InvalidArgument("either serial_number or certificate must be given, and not both")
    if has_certificate:
        return await _given(mount, fields.text(data, "certificate"))
    serial = read_serial(fields.text(data, "serial_number"))
    entry = await mount.storage.get(f"cert/{serial}")
    if entry is None:  # the cause lets the lease of a removed certificate end
        raise errors.InvalidArgument(
            f"certificate with serial {serial_text(serial)} not found."
        ) from errors.NotFound()
    return x509.load_der_x509_certificate(entry.value), {}


async def _given(mount: PkiMount, text: str) -> tuple[x509.Certificate, Rows]:
    """Parses the first certificate of a bundle and checks that it is this mount's. Returns it and any rows to
    write.
    """
    certificate = pem.certificates(text, "certificate")[0]
    stored = await mount.storage.get(f"cert/{serial_path(certificate.serial_number)}")
    if stored is not None:
        if stored.value != certificate.public_bytes(Encoding.DER):
            raise errors.InvalidArgument(
                "certificate: a different certificate with its serial number is stored in this mount"
            )
        return certificate, {}
    authority = await mount.authority()
    if authority.parent(certificate) is None:
        raise errors.InvalidArgument("certificate: no issuer of this mount has signed it")
    return certificate, certificate_rows(certificate)


def read_serial(text: str) -> str:
    """Normalizes a serial number such as `3f:0A-92` to its form in storage paths. Raises InvalidArgument."""
    digits = "".join(character for character in text if character not in ":- \t\r\n").lower()
    digits = digits.removeprefix("0x")
    try:
        if 0 < len(digits) <= 64:
            return serial_path(int(digits, 16))
    except ValueError:
        pass
    raise errors.InvalidArgument(f"serial_number: {text!r:.80} is not valid; use the form 3f:0a:92")


async def list_revoked(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return list_serials(mount, request, "revoked/")


def list_serials(mount: PkiMount, request: SecretsRequest, prefix: str) -> SecretsResponse:
    """Lists the serial numbers below `prefix`, paginated by the request's `after` and `limit`."""
    after = fields.text(request.data, "after", "")
    limit = max(0, fields.integer(request.data, "limit"))
    serials = mount.storage.names(prefix, after=read_serial(after) if after else "", limit=limit)
    if not serials:
        raise errors.NotFound
    return SecretsResponse(data={"keys": [serial_text(name) for name in serials]})


async def revoke_issuer(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    """Revokes an issuer: it stops issuing certificates, and goes on its parent's CRL if the mount has the
    parent.
    """

    def decide(authority: PkiAuthority) -> tuple[PkiState, Issuer]:
        issuer = authority.issuer(reference)
        if issuer.revoked_s:
            return authority.state, issuer
        other_usages = [usage for usage in issuer.usage if usage != "issuing-certificates"]
        revoked = replace(issuer, revoked_s=mount.now_s(), usage=other_usages)
        return state.with_issuer(authority.state, revoked), revoked

    try:
        issuer = await mount.change(decide)
    except errors.NotFound as error:
        return issuers.not_found_response(error)
    authority = await mount.authority()
    certificate = authority.certificate(issuer)
    warnings = []
    if has_signed(certificate, certificate):
        warnings.append("the issuer is a root, so it appears on no CRL: remove it from every trust store")
    else:
        await record(mount, serial_path(certificate.serial_number), signer_of(authority, certificate), {})
        if authority.parent(certificate) is None:
            warnings.append(
                "this issuer's parent is not in this mount: revoke the certificate at the parent too"
            )
    if authority.state.default_issuer == issuer.id:
        warnings.append("this issuer is the default: choose another one in config/issuers")
    return SecretsResponse(data=issuers.issuer_data(authority, issuer), warnings=warnings)
