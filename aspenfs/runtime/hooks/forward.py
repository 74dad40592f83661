"""The forward handler: events go to a topic of another cluster, over mutual TLS (docs/design/hooks.md).

The ticket holds the CAs of that cluster, and a key with a certificate that signs itself. No CA of a cluster
has signed it, so it is good for nothing but the inlet (`inlet.py`), which knows it by its bytes.
"""

import base64
import datetime
import ssl
import time
import zlib
from typing import Final, NamedTuple

import msgpack
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from aspenfs import errors, linux
from aspenfs.events.hooks.recording import Delivery, Outcome
from aspenfs.limits import KIB, PEER_HANDSHAKE_S
from aspenfs.runtime.control import protocol as control_protocol
from aspenfs.runtime.peers import addresses, ca, credentials
from aspenfs.runtime.peers.stream import Broken, TlsStream

VERSION: Final = 1
TEXT_PREFIX: Final = "aspenforward1-"
_ANSWER_BYTES_MAX: Final = 16 * KIB
_TICKET_BYTES_MAX: Final = 16 * KIB
_ADVICE: Final = "check `aspen hook ticket list` on the other cluster"


class Ticket(NamedTuple):
    addresses: tuple[str, ...]
    authorities: tuple[bytes, ...]  # DER
    identity: bytes  # key and certificate, PEM

    def encode(self) -> str:
        return TEXT_PREFIX + base64.urlsafe_b64encode(zlib.compress(msgpack.packb(tuple(self)))).decode()


def new_identity() -> tuple[bytes, bytes]:
    """A new key and its certificate, PEM. The receiver's row says how long it is valid."""
    pem, serial = ca.new_key(), x509.random_serial_number()
    key, name = ca.load_key(pem), x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{serial:x}")])
    since, until = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (1970, 9999))
    builder = x509.CertificateBuilder(name, name, key.public_key(), serial, since, until)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    return pem, ca.bundle_pem([builder.sign(key, hashes.SHA256())])


class Link:
    """One hook's connection to another cluster. It stays open from event to event."""

    def __init__(self) -> None:
        self._text = ""
        self._addresses: list[addresses.Address] = []
        self._context: ssl.SSLContext | None = None
        self._stream: TlsStream | None = None

    def use(self, text: str) -> None:
        """Takes the ticket for what is sent from now on. NotPermitted: it is none."""
        if text == self._text:
            return
        try:
            packed = base64.urlsafe_b64decode(text.partition(TEXT_PREFIX)[2])
            ticket = Ticket(*msgpack.unpackb(zlib.decompressobj().decompress(packed, _TICKET_BYTES_MAX)))
            self._addresses, self._context = list(addresses.parse_all(ticket.addresses)), _context(ticket)
        except (ValueError, TypeError, AttributeError, zlib.error, ssl.SSLError, errors.InvalidArgument):
            raise errors.NotPermitted(
                "the secret is not a whole ticket of `aspen hook ticket create`"
            ) from None
        self._text = text
        self.close()

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def send(self, delivery: Delivery) -> Outcome:
        """Tries the open connection, then each address. The receiver drops what it gets twice."""
        frame = control_protocol.encode(
            {"forward": VERSION, "series": delivery.series, "event": delivery.body}
        )
        causes = {}
        for _ in range(len(self._addresses) + (self._stream is not None)):
            address, is_sent = self._addresses[0], False
            try:
                await self._exchange(address, frame)
                is_sent = True
                return Outcome()
            except (errors.LoopDetected, errors.TooLarge) as error:
                return Outcome(f"{address}: {error}", is_final=True)
            except Broken as error:
                causes[address] = f"{error}: {_ADVICE}"
            except errors.AspenError as error:
                causes[address] = str(error).removeprefix(f"{address}: ")
            finally:
                if not is_sent:  # also at a timeout: the next attempt begins with another address
                    self.close()
                    self._addresses.append(self._addresses.pop(0))
        return Outcome("; ".join(f"{address}: {cause}" for address, cause in causes.items()))

    async def _exchange(self, address: addresses.Address, frame: bytes) -> None:
        if self._stream is None:
            assert self._context is not None, "send before use"
            self._stream = TlsStream(await addresses.connect(address), self._context, server=False)
            with trio.move_on_after(PEER_HANDSHAKE_S) as patience:
                await self._stream.handshake()
            if patience.cancelled_caught:
                raise errors.PeerUnreachable(f"no handshake in {PEER_HANDSHAKE_S} s")
            self._stream.peer_certificate(time.time_ns(), "this host")
        await self._stream.send([frame])
        answer = control_protocol.decode(bytes((await self._stream.receive(_ANSWER_BYTES_MAX))[0]))
        if answer.get("committed") is not True:
            raise control_protocol.decode_error(answer.get("error"))


def _context(ticket: Ticket) -> ssl.SSLContext:
    if not ticket.authorities:
        raise errors.InvalidArgument("without a CA the context would trust anybody")
    context = credentials.client_context(ca.load_certificates(ticket.authorities))
    load_identity(context, ticket.identity)
    return context


def load_identity(context: ssl.SSLContext, pem: bytes) -> None:
    """Loads a certificate and its key. OpenSSL wants a file; no disk gets it. ssl.SSLError."""
    with open(linux.memfd_create("identity"), "wb", buffering=0) as file:
        file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
