"""A minimal HTTP server that serves the file `cluster/metrics` to Prometheus as GET /metrics.

It listens only on loopback addresses, because it has no authentication and the metrics reveal names and
sizes. A scraper on another host needs a proxy that adds TLS. `daemon/status/document.py` collects the numbers
and `features/status/tree/tree.py` renders the text.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import h11
import trio

from aspenfs.cluster.peers import addresses
from aspenfs.errors import Busy, InvalidArgument
from aspenfs.limits import METRICS_CONNECTIONS_MAX, METRICS_IDLE_S_MAX

logger = logging.getLogger(__name__)

CONTENT_TYPE: Final = b"text/plain; version=0.0.4; charset=utf-8"
_READ_BYTES: Final = 4096


def check(text: str) -> str:
    """Returns the normalized HOST:PORT. Raises InvalidArgument unless HOST is a loopback address."""
    where = addresses.parse_tcp(text, listen=True)
    if not where.is_loopback:
        raise InvalidArgument(f"{text!r}: metrics are served on a loopback address, such as 127.0.0.1:9420")
    return str(where)


async def serve(where: str, text: Callable[[], str], *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
    """Serves metrics on `where` until cancelled, calling `text` for each response. Raises Busy if it cannot
    listen.
    """
    address = addresses.parse(where, listen=True)
    try:
        listeners = await trio.open_tcp_listeners(address.port, host=address.host)
    except OSError as error:
        raise Busy(f"cannot serve metrics on {where}: {error.strerror or error}") from error
    slots = trio.CapacityLimiter(METRICS_CONNECTIONS_MAX)
    task_status.started(listeners[0].socket.getsockname()[1])
    await trio.serve_listeners(partial(_serve, text, slots), listeners)


async def _serve(text: Callable[[], str], slots: trio.CapacityLimiter, stream: trio.SocketStream) -> None:
    try:
        async with slots:
            while await _answer_one(text, stream, h11.Connection(h11.SERVER)):
                pass
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        pass  # it went away
    except Exception:
        logger.exception("a request for metrics failed")
    finally:
        await trio.aclose_forcefully(stream)


async def _answer_one(text: Callable[[], str], stream: trio.SocketStream, peer: h11.Connection) -> bool:
    """Answers one request, and returns whether the connection can be reused."""
    with trio.move_on_after(METRICS_IDLE_S_MAX):
        try:
            request = await _request(stream, peer)
        except h11.RemoteProtocolError as error:
            await _send(stream, peer, error.error_status_hint, b"not understood\n", last=True)
            return False
        if request is None:
            return False
        if request.method not in (b"GET", b"HEAD"):
            await _send(stream, peer, 405, b"GET it\n", last=True)
            return False
        if request.target.split(b"?")[0] not in (b"/metrics", b"/"):
            await _send(stream, peer, 404, b"look at /metrics\n", head=request.method == b"HEAD")
        else:
            await _send(stream, peer, 200, text().encode(), head=request.method == b"HEAD")
        return peer.our_state is h11.DONE and peer.their_state is h11.DONE and peer.trailing_data[0] == b""
    return False


async def _request(stream: trio.SocketStream, peer: h11.Connection) -> h11.Request | None:
    """Reads the next request and discards its body. Returns None if the client has closed the connection."""
    request = None
    while True:
        event = peer.next_event()
        if event is h11.NEED_DATA:
            peer.receive_data(await stream.receive_some(_READ_BYTES))
        elif isinstance(event, h11.Request):
            request = event
        elif isinstance(event, h11.EndOfMessage):
            return request
        elif isinstance(event, h11.ConnectionClosed):
            return None


async def _send(
    stream: trio.SocketStream,
    peer: h11.Connection,
    status: int,
    body: bytes,
    *,
    head: bool = False,
    last: bool = False,
) -> None:
    headers = [(b"content-type", CONTENT_TYPE), (b"content-length", b"%d" % len(body))]
    if last:
        headers.append((b"connection", b"close"))
    out = peer.send(h11.Response(status_code=status, headers=headers)) or b""
    if not head:
        out += peer.send(h11.Data(data=body)) or b""
    out += peer.send(h11.EndOfMessage()) or b""
    await stream.send_all(out)
