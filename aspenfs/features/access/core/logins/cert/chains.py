"""Verifies that a client's certificate leads to a trusted one, and may be used to log in.

These are computations only, to be run off the event loop. OpenSSL builds and validates the path (RFC 5280
§6): signatures, times, basic and name constraints, and unknown critical extensions. Usages, strength and the
constraints on a common name are checked here. Revocation is in `revocation.py`.
"""

import re
from collections.abc import Sequence
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
lazy from OpenSSL import crypto

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core.logins.method import LoginRefusal

Chain = Sequence[x509.Certificate]  # the client's own first
CERTIFICATES_MAX: Final = 8  # in the chain that a client shows
CHAIN_BYTES_MAX: Final = 32 * 1024
_FOR_CLIENTS: Final = {ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}
_WEAK_HASHES: Final = ("md5", "sha1")
_LABEL: Final = r"\w(?:[\w-]*\w)?"
_HOST_NAME: Final = re.compile(rf"{_LABEL}(?:\.{_LABEL})+", re.ASCII)  # a name without a dot is a person's


def parsed(shown: Sequence[bytes]) -> Chain:
    """Parses a client's certificates from DER. Raises LoginRefusal."""
    if len(shown) > CERTIFICATES_MAX or sum(map(len, shown)) > CHAIN_BYTES_MAX:
        raise LoginRefusal(
            f"the chain is too long (limit {CERTIFICATES_MAX} certificates, {CHAIN_BYTES_MAX} bytes)"
        )
    try:
        return [pem.certificate_of(der, "certificate") for der in shown]
    except errors.InvalidArgument:
        raise LoginRefusal("cannot parse a certificate in the chain") from None


def extension[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    return next((entry.value for entry in certificate.extensions if isinstance(entry.value, kind)), None)


def is_for_clients(certificate: x509.Certificate) -> bool:
    """Returns whether the extended key usage, if there is one, allows the authentication of clients."""
    purposes = extension(certificate, x509.ExtendedKeyUsage)
    return purposes is None or not _FOR_CLIENTS.isdisjoint(purposes)


def verified(shown: Chain, trusted: Chain, now: datetime) -> Chain | None:
    """Returns the path from `shown[0]` to one of `trusted`, or None if it names none of them as an issuer.

    If the first of `trusted` is no authority, only that very certificate is trusted. Raises LoginRefusal if
    the path is invalid at `now`.
    """
    if not pem.is_issuer(trusted[0]):
        path = trusted[:1] if shown[0] == trusted[0] else None
    elif shown[0] in trusted or {certificate.issuer for certificate in shown} & {
        certificate.subject for certificate in trusted
    }:
        path = _validated(shown, trusted, now)
    else:
        path = None
    if path is not None:
        _check_use(path, now)
        _check_common_name(path)
    return path


def _validated(shown: Chain, trusted: Chain, now: datetime) -> Chain:
    store = crypto.X509Store()
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)  # an intermediate may be trusted without its root
    store.set_time(now)
    try:
        for authority in trusted:
            store.add_cert(crypto.X509.from_cryptography(authority))
        leaf, *others = map(crypto.X509.from_cryptography, shown)
        return [
            link.to_cryptography()
            for link in crypto.X509StoreContext(store, leaf, others).get_verified_chain()
        ]
    except crypto.X509StoreContextError as error:
        raise LoginRefusal(f"the certificate chain is invalid: {error}") from None
    except crypto.Error:
        raise LoginRefusal("cannot parse a certificate in the chain") from None


def _check_common_name(path: Chain) -> None:
    """Raises LoginRefusal if the common name is that of a host outside an authority's name constraints.

    A login takes its name from the common name. OpenSSL made this check up to version 4.0. Like OpenSSL's,
    this check skips a certificate that has DNS names among its alternative names.
    """
    leaf, *authorities = path
    alternatives = extension(leaf, x509.SubjectAlternativeName)
    if alternatives and alternatives.get_values_for_type(x509.DNSName):
        return
    names = [str(attribute.value) for attribute in leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    for host in filter(_HOST_NAME.fullmatch, names):
        for authority in authorities:
            constraints = extension(authority, x509.NameConstraints)
            if constraints and not _allows(constraints, host.lower()):
                raise LoginRefusal("the common name is outside of an authority's name constraints")


def _allows(constraints: x509.NameConstraints, host: str) -> bool:
    def domains(subtrees: Sequence[x509.GeneralName] | None) -> list[str]:
        return [subtree.value.lower() for subtree in subtrees or () if isinstance(subtree, x509.DNSName)]

    def is_within(domain: str) -> bool:
        """A domain with a leading dot has only its subdomains, and an empty one has all hosts."""
        if not domain or domain.startswith("."):
            return host.endswith(domain)
        return host == domain or host.endswith(f".{domain}")

    permitted = domains(constraints.permitted_subtrees)
    is_permitted = not permitted or any(map(is_within, permitted))
    return is_permitted and not any(map(is_within, domains(constraints.excluded_subtrees)))


def _check_use(path: Chain, now: datetime) -> None:
    if not all(
        certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc for certificate in path
    ):
        raise LoginRefusal("a certificate has expired, or is not valid yet")
    usage = extension(path[0], x509.KeyUsage)
    if not all(map(is_for_clients, path)) or (usage is not None and not usage.digital_signature):
        raise LoginRefusal("the key usage does not allow client authentication")
    try:
        signed = path[:-1]  # the last is trusted as it is
        hashes = [certificate.signature_hash_algorithm for certificate in signed]
        has_weak_hash = any(algorithm and algorithm.name in _WEAK_HASHES for algorithm in hashes)
        is_weak = has_weak_hash or any(map(_has_weak_key, path))
    except UnsupportedAlgorithm:
        is_weak = True
    if is_weak:
        raise LoginRefusal("a key or a signature is too weak")


def _has_weak_key(certificate: x509.Certificate) -> bool:
    key = certificate.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        return key.key_size < 224
    # RSA and DSA are the other keys with a size. Naming DSA's class warns from cryptography 51 on.
    bits: int | None = getattr(key, "key_size", None)
    return bits is not None and bits < 2048
