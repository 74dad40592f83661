"""Proves that a client has the key of its certificate, by a signature that holds for one TLS connection.

The members' port takes a certificate in the handshake as a node's, so a client shows its own afterwards.
Import this module late: it loads an X.509 library.

LOGIN and ATTACH carry a client's chain, and a signature over `aspenfs client login 1`, a zero byte and the
connection's first Finished message from the client. That covers the member's certificate and both ends'
random values, so it cannot be replayed or relayed. A chain whose signature is wrong counts as none.
"""

from collections.abc import Sequence
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from aspenfs import errors

_CONTEXT: Final = b"aspenfs client login 1\0"
_RSA_BITS_MAX: Final = 8192  # this bounds the time of a verification
_PSS: Final = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.DIGEST_LENGTH)


def sign(certificates: bytes, key: bytes, binding: bytes) -> tuple[tuple[bytes, ...], bytes]:
    """Returns a PEM chain in DER, and the signature of `binding` by a PEM key. Raises InvalidArgument."""
    try:
        chain = x509.load_pem_x509_certificates(certificates)
        private: Any = serialization.load_pem_private_key(key, None)
        if private.public_key() != chain[0].public_key():
            raise errors.InvalidArgument("the key does not match the first certificate")
        signature = private.sign(_CONTEXT + binding, *_scheme(private.public_key()))
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise errors.InvalidArgument(
            "the certificate and its key must be PEM, without a password: RSA, ECDSA or Ed25519"
        ) from None
    return tuple(certificate.public_bytes(serialization.Encoding.DER) for certificate in chain), signature


def is_proven(chain: Sequence[bytes], signature: bytes, binding: bytes) -> bool:
    """Whether the key of the first certificate has signed `binding`."""
    try:
        public: Any = x509.load_der_x509_certificate(chain[0]).public_key()
        public.verify(signature, _CONTEXT + binding, *_scheme(public))
    except ValueError, UnsupportedAlgorithm, InvalidSignature, x509.InvalidVersion, AttributeError:
        return False
    return True


def _scheme(public: Any) -> tuple[Any, ...]:
    """Returns the further arguments of `sign` and `verify` for this kind of key. Raises ValueError."""
    if isinstance(public, rsa.RSAPublicKey) and public.key_size <= _RSA_BITS_MAX:
        return _PSS, hashes.SHA256()
    if isinstance(public, ec.EllipticCurvePublicKey):
        return (ec.ECDSA(hashes.SHA256()),)
    if isinstance(public, ed25519.Ed25519PublicKey):
        return ()
    raise ValueError("unsupported key type")
