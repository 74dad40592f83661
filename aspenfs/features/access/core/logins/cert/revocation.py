"""Finds out whether a chain is revoked: by any PKI mount of this cluster, or by a CRL below `crls/`.

crl/NAME        the serial numbers of an uploaded CRL, in decimal with spaces between them
"""

from collections.abc import Sequence
from functools import partial
from typing import Protocol, cast

from cryptography import x509

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.crypto.pem import has_signed
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.logins.cert.chains import CERTIFICATES_MAX, Chain
from aspenfs.features.access.core.logins.method import MethodContext
from aspenfs.features.access.core.request import DONE, SecretsOperation, SecretsRequest, SecretsResponse


class Authority(Protocol):
    """What the engine of a mount of type `pki` offers to this method."""

    async def has_revoked(self, certificate: x509.Certificate) -> bool: ...
    async def requester(self, certificate: x509.Certificate) -> str: ...
    async def issuer_certificates(self) -> list[x509.Certificate]: ...


class Revocations:
    """The CRLs of one mount of the cert method, and its view of the PKI mounts."""

    def __init__(self, context: MethodContext) -> None:
        self._context = context
        self._storage = context.storage

    async def has(self, path: Chain) -> bool:
        """Returns whether a certificate of a verified path, or an authority above it, is revoked."""
        serials = [b" %d " % certificate.serial_number for certificate in path]
        for row in self._storage.walk("crl/"):
            entry = await self._storage.get(row)
            if entry is not None and any(serial in entry.value for serial in serials):
                return True
        pkis = await self._pkis()
        for certificate in path[:-1]:
            if await _is_revoked(pkis, certificate):
                return True
        return await _is_revoked_upward(pkis, path[-1:])

    async def requester(self, certificate: x509.Certificate) -> str:
        """Returns the marks, one a line, whose revocation ends a certificate of this cluster."""
        return "\n".join(filter(None, [await pki.requester(certificate) for pki in await self._pkis()]))

    async def _pkis(self) -> list[Authority]:
        mounts = self._context.mounts
        engines = [mounts.engine(mount) for mount in (await mounts.table()).values() if mount.type == "pki"]
        return cast(list[Authority], engines)

    async def handle(self, name: str, request: SecretsRequest) -> SecretsResponse:
        """Handles `crls` and `crls/NAME`."""
        row = f"crl/{name}"
        if request.operation is SecretsOperation.LIST:
            return names.listed(self._storage.names("crl/"))
        if request.operation is SecretsOperation.UPDATE:
            names.checked(name, "name")
            serials = await self._context.work(partial(_serials, fields.text(request.data, "crl")))
            await self._storage.commit({row: serials})
            return DONE
        entry = await self._storage.get(row)
        if entry is None:
            raise errors.InvalidArgument(f"no such CRL {name[:128]}")
        if request.operation is SecretsOperation.DELETE:
            await self._storage.commit({row: None})
            return DONE
        return SecretsResponse(
            data={"cdp": None, "serials": {serial: {} for serial in entry.value.decode().split()}}
        )


def _serials(text: str) -> bytes:
    """Returns the row for CRLs in PEM. As in Vault, their signatures and times are not checked."""
    try:
        crls = [x509.load_der_x509_crl(block.der) for block in pem.blocks(text, "crl")]
        return b" %b " % b" ".join(b"%d" % revoked.serial_number for crl in crls for revoked in crl)
    except ValueError, x509.InvalidVersion:
        raise errors.InvalidArgument("crl: must be a CRL in PEM format") from None


async def _is_revoked(pkis: Sequence[Authority], certificate: x509.Certificate) -> bool:
    for pki in pkis:
        if await pki.has_revoked(certificate):
            return True
    return False


async def _is_revoked_upward(pkis: Sequence[Authority], path: Chain) -> bool:
    """Returns whether the last of `path` is revoked, or each certificate that the mounts have of its signer.

    A role may trust a certificate whose own issuer is in no chain that a client shows.
    """
    last = path[-1]
    if await _is_revoked(pkis, last):
        return True
    if len(path) > CERTIFICATES_MAX or has_signed(last, last):
        return False
    issuers = {issuer for pki in pkis for issuer in await pki.issuer_certificates()}
    signers = [issuer for issuer in issuers if issuer not in path and has_signed(issuer, last)]
    return bool(signers) and all([await _is_revoked_upward(pkis, [*path, signer]) for signer in signers])
