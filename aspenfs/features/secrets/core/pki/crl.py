"""Builds complete and delta certificate revocation lists (RFC 5280 §5).

CRLs are not stored. The head row (`revocation.py`) has the current CRL's number and times, and the number
determines which revocations it includes. Each node builds the CRL from the head and the keys of the
revocation rows, and caches it until the head changes. Signatures are deterministic, so all nodes serve the
same bytes.
"""

import functools
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.features.secrets.core.pki import der, keys, lifetime
from aspenfs.features.secrets.core.pki.authority import PkiAuthority, key_identifier, signer_id
from aspenfs.features.secrets.core.pki.certificates import extension
from aspenfs.features.secrets.core.pki.handlers import config
from aspenfs.features.secrets.core.pki.handlers.revocation import CrlEdition, CrlHead, generation_path
from aspenfs.features.secrets.core.pki.mount import BuiltCrl, EncodedCrlEntries, PkiMount, retry_on_conflict
from aspenfs.features.secrets.core.pki.state import CrlConfig, Issuer
from aspenfs.state_machine.clocks.cluster_time import FUTURE_S, Verdict, compared

_UTC_TIME_UNTIL: Final = 2050  # RFC 5280 §5.1.2.4
_PAGE: Final = 5_000  # entries that are encoded in one go: some 20 ms
_NO_ENTRIES: Final = EncodedCrlEntries()


async def get(mount: PkiMount, authority: PkiAuthority, issuer: Issuer, *, delta: bool = False) -> bytes:
    """Returns the issuer's current CRL in DER. Without `enable_delta`, the delta CRL is always empty."""
    certificate = authority.certificate(issuer)
    signer = signer_id(certificate.subject, key_identifier(certificate))
    head, revision = await current(mount, authority.state.crl, signer)
    assert head.complete is not None
    edition = head.delta if delta and head.delta is not None else head.complete
    made_of = revision, authority.revision
    built = mount.crls.get((signer, delta))
    if built is None or built.made_of != made_of:
        if edition.is_empty:
            entries = _NO_ENTRIES
        elif delta:
            entries = await _extend_entries(mount, signer, EncodedCrlEntries(head.complete.number), edition)
        else:
            known = built.entries if built is not None else _NO_ENTRIES
            # If tidy has removed revocations since, the cached entries are encoded anew.
            known = known if known.swept == head.swept else EncodedCrlEntries(swept=head.swept)
            entries = await _extend_entries(mount, signer, known, edition)
        base = head.complete if delta else None
        sign = functools.partial(_sign_crl, authority, issuer, edition, base, entries.der)
        built = BuiltCrl(made_of, entries, await mount.signing(authority.private_key(issuer), sign))
        mount.crls[signer, delta] = built
    return built.der


async def current(mount: PkiMount, settings: CrlConfig, signer: str, rotate: str = "") -> tuple[CrlHead, int]:
    """Returns the CRL head of `signer` and its revision, after committing a new head if a new CRL is due.

    `rotate` ("complete" or "delta") forces a new CRL of that kind.
    """
    path = f"crl/{signer}"

    async def attempt() -> tuple[CrlHead, int]:
        verdict = await compared(mount.clock)
        entry = await mount.storage.get(path)
        head, revision = (CrlHead.unpacked(entry.value), entry.revision) if entry else (CrlHead(), 0)
        now_s = _renewal_s(head, verdict)
        is_replaceable = verdict.is_confirmed and starts_in_future(head, now_s)
        kind = "complete" if is_replaceable else rotate
        new = _next_head(head, settings, now_s, functools.partial(_has_new, mount, signer), kind)
        if new == head:
            return head, revision
        try:
            return new, await mount.storage.commit({path: new.packed()}, {path: revision})
        except errors.ClusterError:
            # Nothing can be revoked without a quorum, so an unexpired CRL is still complete.
            if head.complete is None or head.complete.next_s <= mount.now_s() or rotate:
                raise
            return head, revision

    return await retry_on_conflict(attempt)


def _renewal_s(head: CrlHead, verdict: Verdict) -> int:
    """Returns the time by which a CRL is renewed. It never waits, since it may have to list a revocation."""
    if verdict.deletion_ns is not None or verdict.renewal_ns is None or head.complete is None:
        return verdict.request_ns // 10**9
    # The earliest clock may be the wrong one, and a CRL of its time would have expired long ago.
    return min(max(verdict.renewal_ns // 10**9, head.complete.this_s), verdict.request_ns // 10**9)


async def heads(mount: PkiMount) -> list[CrlHead]:
    """Returns the stored heads of the mount's present issuers."""
    authority = await mount.authority()
    certificates = map(authority.certificate, authority.state.issuers.values())
    signers = {signer_id(certificate.subject, key_identifier(certificate)) for certificate in certificates}
    entries = await mount.storage.get_many([f"crl/{signer}" for signer in sorted(signers)])
    return [CrlHead.unpacked(entry.value) for entry in entries if entry]


def starts_in_future(head: CrlHead, now_s: float) -> bool:
    """Whether a clock that was ahead has dated one of these CRLs, so that clients refuse it."""
    return any(edition and edition.this_s > now_s + FUTURE_S for edition in (head.complete, head.delta))


def _has_new(mount: PkiMount, signer: str, since: CrlEdition) -> bool:
    """Returns whether a certificate was revoked after the CRL `since` was made."""
    prefix = f"crl/{signer}/"
    return next(mount.storage.walk(prefix, after=f"{prefix}{since.number:08x}"), None) is not None


async def _extend_entries(
    mount: PkiMount, signer: str, known: EncodedCrlEntries, edition: CrlEdition
) -> EncodedCrlEntries:
    """Returns the encoded entries of `edition`, by appending to the cached entries `known`.

    Finished generations never grow, so only new entries are encoded. Full pages are encoded off the event
    loop.
    """
    prefix = f"crl/{signer}/"
    end = generation_path(signer, edition.number)
    encoded = [known.der]
    names = []
    for path in mount.storage.walk(prefix, after=f"{prefix}{known.until:08x}"):
        if path >= end:
            break
        names.append(path[len(end) :])
        if len(names) == _PAGE:
            encoded.append(await mount.work(functools.partial(_encode_entries, names)))
            names = []
    encoded.append(_encode_entries(names))
    return EncodedCrlEntries(edition.number, known.swept, b"".join(encoded))


def _next_head(
    head: CrlHead, settings: CrlConfig, now_s: int, has_new: Callable[[CrlEdition], bool], rotate: str
) -> CrlHead:
    """Returns the successor of `head` if a new complete or delta CRL is due, otherwise `head` itself."""
    complete = head.complete
    delta = head.delta
    if complete is None or rotate == "complete" or complete.is_empty != settings.disable:
        return renewed(head, settings, now_s)
    grace_s = _grace_s(settings)
    is_stale = not settings.auto_rebuild and not settings.disable and has_new(complete)
    if is_stale or now_s >= complete.next_s - grace_s:
        return renewed(head, settings, now_s)
    if not settings.enable_delta:
        return head._replace(delta=None)
    interval_s = config.seconds(settings, "delta_rebuild_interval")
    if delta is None or rotate == "delta":
        is_delta_due = True
    else:
        is_ending = now_s >= delta.next_s - grace_s
        is_delta_due = is_ending or (now_s >= delta.this_s + interval_s and has_new(delta))
    if is_delta_due:
        return renewed(head, settings, now_s)._replace(complete=complete)
    return head


def renewed(head: CrlHead, settings: CrlConfig, now_s: int) -> CrlHead:
    """Returns a head with a new complete CRL, which includes all revocations up to the generation
    of `head`.
    """
    number = head.generation + 1
    new = CrlEdition(number, now_s, now_s + config.seconds(settings, "expiry"), settings.disable)
    return CrlHead(number, new, new if settings.enable_delta else None, head.swept)


def _grace_s(settings: CrlConfig) -> int:
    """Returns how many seconds before its expiry a CRL is replaced."""
    return min(config.seconds(settings, "auto_rebuild_grace_period"), config.seconds(settings, "expiry") // 2)


# --- encoding ---


def _sign_crl(
    authority: PkiAuthority, issuer: Issuer, edition: CrlEdition, base: CrlEdition | None, entries: bytes
) -> bytes:
    key = authority.private_key(issuer)
    certificate = authority.certificate(issuer)
    algorithm = keys.signing_hash(key, 0)
    identifier = x509.AuthorityKeyIdentifier(key_identifier(certificate), None, None)
    extensions: list[x509.Extension[Any]] = [extension(identifier), extension(x509.CRLNumber(edition.number))]
    if base is not None:
        extensions.append(extension(x509.DeltaCRLIndicator(base.number), critical=True))
    else:
        extensions += [added for added in authority.extensions(issuer) if added.oid == x509.FreshestCRL.oid]
    empty = x509.CertificateRevocationListBuilder(
        certificate.subject, lifetime.naive(edition.this_s), lifetime.naive(edition.next_s), extensions
    ).sign(
        key,
        algorithm,
        rsa_padding=keys.rsa_padding(key, algorithm, False),
        ecdsa_deterministic=True if isinstance(key, ec.EllipticCurvePrivateKey) else None,
    )
    return _with_entries(empty, entries, key) if entries else empty.public_bytes(Encoding.DER)


def _with_entries(empty: x509.CertificateRevocationList, entries: bytes, key: keys.PrivateKey) -> bytes:
    """Inserts DER `entries` into an empty CRL and signs it again: five times faster than `cryptography`'s
    builder.
    """
    *before, extensions = (whole for whole, _ in der.children(der.content_of(empty.tbs_certlist_bytes)))
    listed = der.element(der.SEQUENCE, entries)
    to_sign = der.element(der.SEQUENCE, b"".join([*before, listed, extensions]))
    _, (algorithm, _), _ = der.children(der.content_of(empty.public_bytes(Encoding.DER)))
    # A BIT STRING begins with the number of its unused bits.
    signature = der.element(der.BIT_STRING, b"\0" + keys.sign(key, to_sign))
    return der.element(der.SEQUENCE, to_sign + algorithm + signature)


def _encode_entries(names: Sequence[str]) -> bytes:
    """Encodes revokedCertificates (RFC 5280 §5.1.2.6) from SERIAL.TIME names, as `RevocationRecord.entry`
    makes them.
    """
    return b"".join(_entry(*name.split(".")) for name in names)


def _entry(serial: str, moment: str) -> bytes:
    number = bytes.fromhex(serial)
    if number[0] & 0x80:  # DER would read it as negative
        number = b"\0" + number
    return der.element(der.SEQUENCE, der.element(der.INTEGER, number) + _time(moment))


@functools.lru_cache(maxsize=4096)
def _time(moment: str) -> bytes:
    time: datetime = lifetime.utc(int(moment, 16))
    if time.year < _UTC_TIME_UNTIL:
        return der.element(der.UTC_TIME, time.strftime("%y%m%d%H%M%SZ").encode())
    return der.element(der.GENERALIZED_TIME, time.strftime("%Y%m%d%H%M%SZ").encode())
