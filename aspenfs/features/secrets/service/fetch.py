"""The HTTP client by which auth methods reach an issuer: the daemon's `Fetch`.

A request has a connection of its own and one deadline. Redirects are not followed, and no proxy is used. The
callers choose the URLs, and bound the rate.
"""

import functools
import ssl
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlencode, urlsplit

import trio

from aspenfs import errors
from aspenfs.cluster.peers import addresses
from aspenfs.features.secrets.core.auth.method import Fetched

DEADLINE_S: Final = 5.0  # from resolving the name to the last byte
BODY_BYTES_MAX: Final = 256 << 10  # 100 keys with their certificates
_CONTEXTS_MAX: Final = 16  # the one with the host's CAs has about 1 MB


class HttpFetch:
    def __init__(self, deadline_s: float = DEADLINE_S) -> None:
        self._deadline_s = deadline_s

    def lock(self) -> trio.Lock:
        return trio.Lock()

    async def __call__(
        self,
        url: str,
        *,
        ca_pem: str = "",
        form: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Fetched:
        import h11

        cause = f"no whole answer in {self._deadline_s:g} s"
        try:
            with trio.move_on_after(self._deadline_s):
                return await _request(url, ca_pem, form, headers or {})
        except (errors.PeerUnreachable, errors.TooLarge, OSError) as error:
            cause = str(error)
        except trio.BrokenResourceError as error:
            cause = str(error.__cause__ or error)
        except (h11.ProtocolError, ValueError):  # their texts may quote a header
            cause = "the request or its answer is not valid HTTP"
        raise errors.Unavailable(f"{url}: {cause}")


async def _request(url: str, ca_pem: str, form: Mapping[str, str] | None, more: Mapping[str, str]) -> Fetched:
    import h11

    from aspenfs.web.client import final_response, next_event

    parts, body = urlsplit(url), urlencode(form or {}).encode()
    host, has_tls = parts.hostname or "", parts.scheme == "https"
    headers = {"host": parts.netloc, "user-agent": "aspenfs", "connection": "close", **more}
    headers["accept"] = "application/json, application/jwk-set+json"
    if form is not None:
        headers |= {"content-type": "application/x-www-form-urlencoded", "content-length": str(len(body))}
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    head = h11.Request(method="GET" if form is None else "POST", target=target, headers=list(headers.items()))
    context = await trio.to_thread.run_sync(_context, ca_pem, abandon_on_cancel=True) if has_tls else None
    connected = await addresses.connect(addresses.PeerAddress(host, parts.port or (443 if has_tls else 80)))
    with trio.socket.from_stdlib_socket(connected) as plain:
        stream: trio.abc.Stream = trio.SocketStream(plain)
        if context is not None:
            stream = trio.SSLStream(stream, context, server_hostname=host.rstrip("."), https_compatible=True)
        peer, received = h11.Connection(h11.CLIENT), bytearray()
        await stream.send_all(peer.send(head) + peer.send(h11.Data(body)) + peer.send(h11.EndOfMessage()))
        response = await final_response(stream, peer)
        while isinstance(part := await next_event(stream, peer), h11.Data):
            received += part.data
            if len(received) > BODY_BYTES_MAX:
                raise errors.TooLarge(f"the answer has more than {BODY_BYTES_MAX >> 10} KiB")
    named = {name.decode(): value.decode("latin-1") for name, value in response.headers}
    return Fetched(response.status_code, named, bytes(received))


@functools.lru_cache(_CONTEXTS_MAX)
def _context(ca_pem: str) -> ssl.SSLContext:
    """Returns a TLS context that trusts only the CAs in `ca_pem`, or the host's if that is empty. Blocks."""
    context = ssl.create_default_context(cadata=ca_pem or None)
    # Python 3.13 made this the default. The CAs of many Kubernetes clusters lack extensions that it demands.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # so that an intermediate CA can be named
    return context
