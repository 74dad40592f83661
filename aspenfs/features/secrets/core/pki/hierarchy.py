"""Follows chains of certificates across the PKI engines: which are revoked, and what a verifier needs.

An intermediate usually has an engine of its own, and its root another. Each engine may have another
administrator, and anybody can import or cross-sign a CA's public certificate. So a further engine speaks for
a CA only if it has the private key of that CA, or of its parent.
"""

import functools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.secrets.core.pki import crl, keys
from aspenfs.features.secrets.core.pki.authority import PkiAuthority, expiry_s, key_identifier, signer_id
from aspenfs.features.secrets.core.pki.engine import PkiEngine
from aspenfs.features.secrets.core.pki.handlers import revocation
from aspenfs.features.secrets.core.pki.mount import PkiMount, serial_path
from aspenfs.features.secrets.core.pki.state import Issuer

_SIGNATURES_MAX: Final = 4096  # results in the cache, since each stat(2) of a file follows all chains
_has_signed: Final = functools.lru_cache(_SIGNATURES_MAX)(pem.has_signed)
_Verdict = Callable[[x509.Certificate], Awaitable[bool]]


class HeldIssuer(NamedTuple):
    """An issuer, with the engine that holds it."""

    mount: PkiMount
    authority: PkiAuthority
    issuer: Issuer

    @property
    def certificate(self) -> x509.Certificate:
        return self.authority.certificate(self.issuer)


class Hierarchy:
    """The CAs of all engines at one moment, as they concern the engine `own`."""

    def __init__(self, own: PkiMount, authorities: dict[PkiMount, PkiAuthority]) -> None:
        self._own = own
        self._authorities = authorities
        self._issuers = [
            HeldIssuer(mount, authority, issuer)
            for mount, authority in authorities.items()
            for issuer in authority.state.issuers.values()
            if mount is own or issuer.key_id
        ]
        self._by_subject: dict[x509.Name, list[HeldIssuer]] = defaultdict(list)
        for held in self._issuers:
            self._by_subject[held.certificate.subject].append(held)

    @classmethod
    async def of(cls, core: AccessCore, own: PkiMount) -> Hierarchy:
        """Loads the issuers of all PKI engines. Raises Sealed."""
        authorities = {own: await own.authority()}
        mounts = core.opened().mounts
        for mount in list((await mounts.table()).values()):
            # `aspen check` reports a damaged engine, which must not stop the renewals of the others.
            with suppress(errors.Corrupt, errors.NotFound):
                if mount.type == "pki" and isinstance(engine := mounts.engine(mount), PkiEngine):
                    authorities[engine.mount] = await engine.mount.authority()
        return cls(own, authorities)

    # --- relatives ---

    def _parents(self, certificate: x509.Certificate) -> list[HeldIssuer]:
        """Returns the issuers that have signed a certificate: several if one key has several certificates."""
        if _is_root(certificate):
            return []
        namesakes = self._by_subject.get(certificate.issuer, ())
        return [held for held in namesakes if _has_signed(held.certificate, certificate)]

    def _children(self, certificate: x509.Certificate) -> list[HeldIssuer]:
        return [held for held in self._issuers if _has_signed(certificate, held.certificate)]

    def _own_and(self, relatives: Callable[[x509.Certificate], list[HeldIssuer]]) -> list[HeldIssuer]:
        """Returns the engine's unexpired issuers, and all those that `relatives` leads to from them."""
        found = self._unexpired(held for held in self._issuers if held.mount is self._own)
        for held in found:  # which grows
            found += [new for new in self._unexpired(relatives(held.certificate)) if new not in found]
        return found

    def _unexpired(self, issuers: Iterable[HeldIssuer]) -> list[HeldIssuer]:
        return [held for held in issuers if expiry_s(held.certificate) >= self._own.now_s()]

    # --- revocations ---

    async def has_revoked_link(self, chain: Iterable[x509.Certificate]) -> bool:
        """Whether a CA of `chain`, or one above it, is revoked in its own engine or in that of its parent."""
        for certificate in chain:
            if await self._is_cut_off(certificate, self._is_revoked_anywhere):
                return True
        return False

    async def _is_cut_off(
        self, certificate: x509.Certificate, is_revoked: _Verdict, below: Sequence[x509.Certificate] = ()
    ) -> bool:
        """Whether each way up from a CA meets one that `is_revoked`. `below` is the way so far."""
        if await is_revoked(certificate):
            return True
        way = [*below, certificate]
        # Two CAs that have cross-signed each other make a circle.
        parents = [held.certificate for held in self._parents(certificate) if held.certificate not in way]
        for parent in parents:
            if not await self._is_cut_off(parent, is_revoked, way):
                return False
        return bool(parents)

    async def _is_revoked_anywhere(self, certificate: x509.Certificate) -> bool:
        namesakes = self._by_subject.get(certificate.subject, ())
        holders = [held for held in namesakes if held.certificate == certificate]
        mounts = {held.mount for held in (*holders, *self._parents(certificate))}
        return await _any_has_revoked({self._own, *mounts}, certificate)

    async def _is_revoked_for_verifiers(self, certificate: x509.Certificate) -> bool:
        """Whether a CA is a revoked root, or on its parent's CRL.

        An intermediate that only its own engine has revoked issues nothing, but its certificates stay valid.
        """
        if _is_root(certificate):
            return await self._is_revoked_anywhere(certificate)
        signers = {held.mount for held in self._parents(certificate) if held.issuer.key_id}
        return await _any_has_revoked(signers, certificate)

    async def _is_deleted(self, root: x509.Certificate) -> bool:
        """Whether the engine that has made a root, or has its key, no longer has it as an issuer.

        An intermediate's engine may still have a copy. A root from outside the cluster has no such engine.
        """
        serial = serial_path(abs(root.serial_number))
        der = root.public_bytes(Encoding.DER)
        public = keys.public_der(root.public_key())
        homes = []
        for mount, authority in self._authorities.items():
            stored = await mount.storage.get(f"cert/{serial}")
            # A revocation stores a certificate too, wherever it was made.
            has_made = stored and stored.value == der and not mount.storage.stat(f"revoked/{serial}")
            if has_made or authority.key_for(public):
                homes.append(authority)
        kept = [home.certificate(issuer) for home in homes for issuer in home.state.issuers.values()]
        return bool(homes) and root not in kept

    # --- what a verifier needs ---

    async def roots(self) -> bytes:
        """Returns the roots of the engine's issuers in PEM, except those that are revoked or deleted."""
        texts = []
        for held in self._own_and(self._parents):
            root = held.certificate
            if _is_root(root) and not (await self._is_deleted(root) or await self._is_revoked_anywhere(root)):
                texts.append(pem.certificate_pem(held.issuer.der))
        return _joined(texts)

    async def crls(self) -> bytes:
        """Returns in PEM the CRLs of the engine's issuers, and of the CAs above and below them.

        A revoked CA's own CRL is left out, so that even a verifier that checks only the CRL of the first
        certificate refuses its chains.
        """
        by_signer: dict[str, str] = {}
        for held in (*self._own_and(self._parents), *self._own_and(self._children)):
            certificate = held.certificate
            signer = signer_id(certificate.subject, key_identifier(certificate))
            can_sign = bool(held.issuer.key_id) and "crl-signing" in held.issuer.usage
            if signer in by_signer or not can_sign:
                continue
            if not await self._is_cut_off(certificate, self._is_revoked_for_verifiers):
                by_signer[signer] = pem.pem(
                    "X509 CRL", await crl.get(held.mount, held.authority, held.issuer)
                )
        return _joined(by_signer.values())


def _is_root(certificate: x509.Certificate) -> bool:
    return _has_signed(certificate, certificate)


async def _any_has_revoked(mounts: Iterable[PkiMount], certificate: x509.Certificate) -> bool:
    for mount in mounts:
        if await revocation.is_revoked(mount, certificate):
            return True
    return False


def _joined(texts: Iterable[str]) -> bytes:
    return "".join(f"{text.strip()}\n" for text in dict.fromkeys(texts)).encode()
