"""A TLS context that requests a certificate from the client, and accepts any certificate or none.

The handshake proves only that the client has the key. Whether the certificate is trusted is decided at a
login. Python's `ssl` cannot do that: it ends the handshake if it does not trust the certificate. So this
module wraps pyOpenSSL for `trio.SSLStream` and for asyncio. The daemon imports it only while a login by
certificate is enabled.
"""

import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from OpenSSL import SSL

from aspenfs.errors import InvalidArgument

_CIPHERS: Final = b"@SECLEVEL=2:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:DHE+AES:!aNULL:!eNULL:!aDSS:!SHA1:!AESCCM"
_READ_BYTES: Final = 1 << 16


class RequestingContext:
    """The part of `ssl.SSLContext` that trio and asyncio use. It prefers the first of `protocols` (ALPN).

    Without `for_browsers` it names no issuer, so that every client sends the certificate that it has.
    """

    def __init__(
        self,
        chain_pem: bytes,
        key_pem: bytes,
        protocols: Sequence[bytes] = (b"http/1.1",),
        *,
        for_browsers: bool = True,
    ) -> None:
        """Raises InvalidArgument if the server's certificates or key cannot be used."""
        self._context = context = SSL.Context(SSL.TLS_SERVER_METHOD)
        context.set_min_proto_version(SSL.TLS1_2_VERSION)
        context.set_cipher_list(_CIPHERS)  # those of Python's `ssl`
        context.set_alpn_select_callback(
            lambda _, offered: next(
                (protocol for protocol in protocols if protocol in offered), SSL.NO_OVERLAPPING_PROTOCOLS
            )
        )
        # A resumed session would lack the client's intermediate certificates.
        context.set_options(SSL.OP_NO_TICKET | SSL.OP_NO_RENEGOTIATION | SSL.OP_CIPHER_SERVER_PREFERENCE)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        context.set_session_id(b"aspenfs")
        context.set_mode(SSL.MODE_RELEASE_BUFFERS)
        context.set_verify(SSL.VERIFY_PEER, lambda *_: True)
        if for_browsers:
            context.add_client_ca(_absent_authority())
        try:
            leaf, *signers = x509.load_pem_x509_certificates(chain_pem)
            context.use_certificate(leaf)
            for signer in signers:
                context.add_extra_chain_cert(signer)
            context.use_privatekey(load_pem_private_key(key_pem, None))  # type: ignore[arg-type]
        except (ValueError, TypeError, UnsupportedAlgorithm, SSL.Error) as error:
            raise InvalidArgument(f"the server's certificate or key cannot be used: {error}") from None

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **_: object) -> RequestingSession:
        return RequestingSession(SSL.Connection(self._context), incoming, outgoing)


def _absent_authority() -> x509.Certificate:
    """Returns a certificate whose name no issuer has, to be named as the only acceptable one.

    A browser offers its user the certificates of the named issuers, or all if none is named. So it shows no
    dialog. Vault's clients, curl and Python send the certificate that they were given, whatever is named.
    """
    key = Ed25519PrivateKey.generate()
    time = datetime.fromtimestamp(0, UTC)
    name = x509.Name.from_rfc4514_string("CN=aspenfs: a certificate is optional")
    return x509.CertificateBuilder(name, name, key.public_key(), 1, time, time).sign(key, None)


class RequestingSession:
    """The part of `ssl.SSLObject` that trio and asyncio use, with the errors of `ssl`."""

    server_side: Final = True

    def __init__(self, connection: SSL.Connection, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> None:
        self._connection = connection
        self._incoming = incoming
        self._outgoing = outgoing
        connection.set_accept_state()

    def getpeercert(self) -> tuple[bytes, ...]:
        """Returns the client's certificates in DER, its own first; none if it sent none that can be read.

        It has the name of the method of `ssl`, because trio passes on only such names.
        """
        with suppress(ValueError, x509.InvalidVersion):
            if leaf := self._connection.get_peer_certificate(as_cryptography=True):
                signers = self._connection.get_peer_cert_chain(as_cryptography=True) or ()
                return tuple(certificate.public_bytes(Encoding.DER) for certificate in (leaf, *signers))
        return ()

    def version(self) -> str:
        return self._connection.get_protocol_version_name()

    def cipher(self) -> None:
        """Returns nothing, like `compression`. asyncio calls both, and only stores their results."""

    compression = cipher

    def do_handshake(self) -> None:
        self._call(self._connection.do_handshake)

    def read(self, size: int) -> bytes:
        try:
            return self._call(lambda: self._connection.recv(size))
        except ssl.SSLZeroReturnError:
            return b""

    def write(self, data: bytes) -> int:
        self._call(lambda: self._connection.sendall(data))
        return len(data)

    def unwrap(self) -> None:
        self._call(self._connection.shutdown)

    def _call[T](self, step: Callable[[], T]) -> T:
        """Runs one step of TLS, and moves the bytes between trio's buffers and OpenSSL's."""
        if received := self._incoming.read():
            self._connection.bio_write(received)
        try:
            return step()
        except SSL.WantReadError:
            raise (ssl.SSLEOFError if self._incoming.eof else ssl.SSLWantReadError)() from None
        except SSL.ZeroReturnError:
            raise ssl.SSLZeroReturnError from None
        except SSL.Error as error:
            raise ssl.SSLError(str(error)) from None
        finally:
            with suppress(SSL.WantReadError):
                while True:
                    self._outgoing.write(self._connection.bio_read(_READ_BYTES))
