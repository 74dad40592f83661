"""A replaced CA's signature for its successor, by which a client follows a rotation that it has missed.

A cross-certificate cannot do that, since the CAs have a path length of 0. Members never use one to trust each
other. A client imports this module late: it loads an X.509 library.
"""

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from aspenfs.cluster.peers import ca

ENDORSEMENTS_MAX: Final = 8  # they must fit into one frame for a stranger
_CONTEXT: Final = b"aspenfs next CA 1\0"
_SCHEME: Final = ec.ECDSA(hashes.SHA256())


class Endorsement(NamedTuple):
    former: bytes  # the certificate, in DER
    successor: bytes  # the SHA-256 of its certificate
    signature: bytes
    ends_ns: int  # until when members show it


def endorse(former: ca.ClusterCa, successor: x509.Certificate, ends_ns: int) -> Endorsement:
    digest = hashlib.sha256(ca.der(successor)).digest()
    signature = former.key.sign(_CONTEXT + digest, _SCHEME)
    return Endorsement(ca.der(former.certificate), digest, signature, ends_ns)


def follow(known: Iterable[bytes], offered: Iterable[Any]) -> set[bytes]:
    """Returns the SHA-256 of the known CAs and of their successors. `offered` is untrusted, oldest first."""
    trusted = set(known)
    for endorsement in offered:
        match endorsement:
            case (bytes(former), bytes(successor), bytes(signature), *_):
                if hashlib.sha256(former).digest() in trusted:
                    key: Any = x509.load_der_x509_certificate(former).public_key()
                    with suppress(InvalidSignature):
                        key.verify(signature, _CONTEXT + successor, _SCHEME)
                        trusted.add(successor)
    return trusted
