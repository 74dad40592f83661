"""The webhook handler: one signed POST over HTTPS, with the headers of Standard Webhooks.

The name is resolved once for an attempt, and the connection goes to a numeric address that was checked.
Redirects are not followed and proxies are not used, so nothing else is ever connected to.
"""

import base64
import binascii
import calendar
import contextlib
import email.utils
import functools
import hashlib
import hmac
import re
import socket
import ssl
import time
from collections.abc import Sequence
from typing import Final

import h11
import trio

from aspenfs import errors
from aspenfs.events.hooks.allowance import Allowance
from aspenfs.events.hooks.declaration import Webhook
from aspenfs.events.hooks.recording import OUTPUT_BYTES_MAX, Delivery, Outcome
from aspenfs.runtime.hooks import host_file
from aspenfs.runtime.peers import addresses

_KEY_PREFIX: Final = "whsec_"
_BODY_S: Final = 2.0  # for the text of a refusal
_INTERIM_MAX: Final = 8  # answers with a status 1xx
_FINAL: Final = (400, 410, 413, 415, 422)  # the event itself is refused


def signing_key(secret: str) -> bytes:
    """NotPermitted."""
    if not secret.startswith(_KEY_PREFIX):
        return secret.encode()
    try:
        return base64.b64decode(secret.removeprefix(_KEY_PREFIX).encode(), validate=True)
    except binascii.Error:
        raise errors.NotPermitted(f"a key that begins with {_KEY_PREFIX} must go on in base64") from None


def signature(key: bytes, identity: str, time_s: int, body: bytes) -> str:
    return (
        "v1," + base64.b64encode(hmac.digest(key, f"{identity}.{time_s}.".encode() + body, "sha256")).decode()
    )


def trusting(ca_file: str) -> ssl.SSLContext:
    """The host's CAs, and those of the file. Blocks. NotPermitted."""
    try:
        return _context(host_file.read(ca_file) if ca_file else "")
    except (OSError, errors.InvalidArgument) as error:
        raise errors.NotPermitted(f"ca_file {ca_file}: {error}") from None


@functools.lru_cache(maxsize=1)
def _context(pem: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if pem:
        context.load_verify_locations(cadata=pem.encode("ascii", "replace").decode())
    return context


def resolve(webhook: Webhook, allowance: Allowance, path: str) -> list[str]:
    """The numeric addresses that may be used. Blocks. NotPermitted, which names the file `path`."""
    try:
        found = socket.getaddrinfo(webhook.host.encode(), webhook.port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise errors.NotPermitted(f"{webhook.host}: {error.strerror}") from None
    numeric = [str(one[4][0]) for one in found]
    if allowed := [one for one in numeric if allowance.may_connect(webhook.host, webhook.port, one)]:
        return allowed
    raise errors.NotPermitted(f"{webhook.host} has no public address, and is not in webhook.allow of {path}")


async def post(
    webhook: Webhook, checked: Sequence[str], context: ssl.SSLContext, key: bytes, delivery: Delivery
) -> Outcome:
    """PeerUnreachable."""
    plain = await _connect(checked, webhook.port)
    with plain.socket:
        stream = trio.SSLStream(
            plain, context, server_hostname=webhook.host.rstrip("."), https_compatible=True
        )
        peer, body = h11.Connection(h11.CLIENT), delivery.body
        head = h11.Request(
            method="POST", target=webhook.target, headers=_headers(webhook, key, delivery, body)
        )
        try:
            await stream.send_all(peer.send(head) + peer.send(h11.Data(body)) + peer.send(h11.EndOfMessage()))
            for _ in range(_INTERIM_MAX):
                if isinstance(answer := await _next(stream, peer), h11.Response):
                    return await _outcome(answer, stream, peer)
        except trio.BrokenResourceError as error:
            return Outcome(f"{webhook.authority}: {error.__cause__ or error}")
        except h11.RemoteProtocolError:
            pass
        return Outcome(f"{webhook.authority} gave no answer in HTTP")


def retry_after_s(text: str, now_s: float) -> float:
    """Seconds or a date (RFC 9110 §10.2.3); 0 for anything else."""
    if re.fullmatch(r"[0-9]+", text):
        return float(text)
    try:
        return max(0.0, calendar.timegm(email.utils.parsedate_to_datetime(text).utctimetuple()) - now_s)
    except (ValueError, OverflowError):
        return 0.0


async def _connect(checked: Sequence[str], port: int) -> trio.SocketStream:
    causes = []
    for address in checked:
        try:
            connected = await addresses.connect(addresses.Address(address, port))
            return trio.SocketStream(trio.socket.from_stdlib_socket(connected))
        except errors.PeerUnreachable as error:
            causes.append(str(error))
    raise errors.PeerUnreachable("; ".join(causes))


def _headers(webhook: Webhook, key: bytes, delivery: Delivery, body: bytes) -> list[tuple[str, str]]:
    named = f"{delivery.event.source} {delivery.series} {delivery.event.id}"
    identity, now_s = f"msg_{hashlib.sha256(named.encode()).hexdigest()[:32]}", int(time.time())
    return [
        ("host", webhook.authority),
        ("user-agent", "aspenfs"),
        ("connection", "close"),
        ("content-type", "application/cloudevents+json"),
        ("content-length", str(len(body))),
        ("webhook-id", identity),
        ("webhook-timestamp", str(now_s)),
        ("webhook-signature", signature(key, identity, now_s, body)),
    ]


async def _next(stream: trio.abc.ReceiveStream, peer: h11.Connection) -> object:
    while (event := peer.next_event()) is h11.NEED_DATA:
        peer.receive_data(bytes(await stream.receive_some()))
    return event


async def _outcome(answer: h11.Response, stream: trio.abc.ReceiveStream, peer: h11.Connection) -> Outcome:
    status, headers, text = answer.status_code, dict(answer.headers), b""
    if status < 300:
        return Outcome()
    if status < 400:
        return Outcome(
            f"HTTP {status}: redirects are not followed, change the url", headers.get(b"location", b"")
        )
    with trio.move_on_after(_BODY_S), contextlib.suppress(trio.BrokenResourceError, h11.RemoteProtocolError):
        while len(text) < OUTPUT_BYTES_MAX and isinstance(part := await _next(stream, peer), h11.Data):
            text += part.data
    asked_s = retry_after_s(headers.get(b"retry-after", b"").decode("latin-1"), time.time())
    return Outcome(f"HTTP {status}", text[:OUTPUT_BYTES_MAX], status in _FINAL, asked_s)
