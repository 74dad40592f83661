"""The forward handler: sends events to a topic of another cluster, over mutual TLS.

The ticket holds the CAs of that cluster, and a key with a self-signed certificate. No cluster's CA has signed
it, so only `forward_receiver.py` accepts it, by comparing its bytes.

A ticket is `aspenforward1-` and base64url of zlib of the msgpack array [addresses, the receiver's CAs in DER,
a new key and its self-signed certificate in PEM]. The receiver stores only the certificate.

1. The sender connects by TLS 1.3, and verifies the node's certificate by the CAs of the ticket. The receiver
   requires a certificate, and trusts those of its tickets alone.
2. The sender sends {forward: 1, series, event}, framed as on the control socket.
3. After a barrier, the receiver looks for an unexpired ticket with exactly that certificate. It refuses
   events of its own cluster and of a newer schema.
4. It publishes the event with the header `aspen-ticket`, and answers {committed: true}; step 2 may follow
   again. Or it answers {error} and closes. The header is the receiver's own; the event's `source` is the
   sender's claim.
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

from aspenfs import errors
from aspenfs.cluster.peers import addresses, ca, credentials
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.control import protocol as control_protocol
from aspenfs.features.hooks.core.delivery import DeliveryOutcome, HookDelivery
from aspenfs.host import linux
from aspenfs.limits import KIB, PEER_HANDSHAKE_S

VERSION: Final = 1
TEXT_PREFIX: Final = "aspenforward1-"
_ANSWER_BYTES_MAX: Final = 16 * KIB
_TICKET_BYTES_MAX: Final = 16 * KIB
_ADVICE: Final = "check `aspen hook ticket list` on the other cluster"


class ForwardTicket(NamedTuple):
    addresses: tuple[str, ...]
    authorities: tuple[bytes, ...]  # DER
    identity: bytes  # key and certificate, PEM

    def encode(self) -> str:
        return TEXT_PREFIX + base64.urlsafe_b64encode(zlib.compress(msgpack.packb(tuple(self)))).decode()


def new_identity() -> tuple[bytes, bytes]:
    """Returns a new private key and its self-signed certificate, in PEM. The expiry is in the receiver's
    ticket row instead.
    """
    pem = ca.new_key()
    serial = x509.random_serial_number()
    key = ca.load_key(pem)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{serial:x}")])
    since, until = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (1970, 9999))
    builder = x509.CertificateBuilder(name, name, key.public_key(), serial, since, until)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    return pem, ca.bundle_pem([builder.sign(key, hashes.SHA256())])


class ForwardLink:
    """One hook's connection to another cluster. It stays open from event to event."""

    def __init__(self) -> None:
        self._text = ""
        self._addresses: list[addresses.PeerAddress] = []
        self._context: ssl.SSLContext | None = None
        self._stream: TlsStream | None = None

    def use(self, text: str) -> None:
        """Sets the ticket for all further events. Raises NotPermitted if `text` is not a valid ticket."""
        if text == self._text:
            return
        try:
            packed = base64.urlsafe_b64decode(text.partition(TEXT_PREFIX)[2])
            ticket = ForwardTicket(
                *msgpack.unpackb(zlib.decompressobj().decompress(packed, _TICKET_BYTES_MAX))
            )
            self._addresses, self._context = list(addresses.parse_all(ticket.addresses)), _context(ticket)
        except ValueError, TypeError, AttributeError, zlib.error, ssl.SSLError, errors.InvalidArgument:
            raise errors.NotPermitted(
                "the secret is not a complete ticket from `aspen hook ticket create`"
            ) from None
        self._text = text
        self.close()

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    async def send(self, delivery: HookDelivery) -> DeliveryOutcome:
        """Sends one event, trying the open connection first and then each address. The receiver drops
        duplicates.
        """
        frame = control_protocol.encode(
            {"forward": VERSION, "series": delivery.series, "event": delivery.body}
        )
        causes = {}
        is_away = True  # an expired ticket or a full disk would fail every other event too
        # An open connection may have gone stale, so its address gets a second try.
        for _ in range(len(self._addresses) + (self._stream is not None)):
            address = self._addresses[0]
            is_sent = False
            try:
                await self._exchange(address, frame)
                is_sent = True
                return DeliveryOutcome()
            except (errors.LoopDetected, errors.TooLarge) as error:
                return DeliveryOutcome(f"{address}: {error}", is_final=True)
            except Broken as error:
                causes[address] = f"{error}: {_ADVICE}"
            except errors.AspenError as error:
                causes[address] = str(error).removeprefix(f"{address}: ")
                if isinstance(error, errors.ProtocolError):  # the receiver cannot read this event
                    is_away = False
            finally:
                if not is_sent:  # also at a timeout: the next attempt begins with another address
                    self.close()
                    self._addresses.append(self._addresses.pop(0))
        text = "; ".join(f"{address}: {cause}" for address, cause in causes.items())
        return DeliveryOutcome(text, is_away=is_away)

    async def _exchange(self, address: addresses.PeerAddress, frame: bytes) -> None:
        if self._stream is None:
            assert self._context is not None, "send before use"
            self._stream = TlsStream(await addresses.connect(address), self._context, server=False)
            with trio.move_on_after(PEER_HANDSHAKE_S) as time_limit:
                await self._stream.handshake()
            if time_limit.cancelled_caught:
                raise errors.PeerUnreachable(f"no handshake in {PEER_HANDSHAKE_S} s")
            self._stream.peer_certificate(time.time_ns(), "this host")
        await self._stream.send([frame])
        answer = control_protocol.decode(bytes((await self._stream.receive(_ANSWER_BYTES_MAX))[0]))
        if answer.get("committed") is not True:
            raise control_protocol.decode_error(answer.get("error"))


def _context(ticket: ForwardTicket) -> ssl.SSLContext:
    if not ticket.authorities:
        raise errors.InvalidArgument("the ticket contains no CA certificate")
    context = credentials.client_context(ca.load_certificates(ticket.authorities))
    load_identity(context, ticket.identity)
    return context


def load_identity(context: ssl.SSLContext, pem: bytes) -> None:
    """Loads a certificate and its key from PEM into `context`. Raises ssl.SSLError.

    OpenSSL requires a file, so they pass through one in memory, and never reach a disk.
    """
    with open(linux.memfd_create("identity"), "wb", buffering=0) as file:
        file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
