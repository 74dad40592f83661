"""One HTTP request and its response, both streamed, so that only a small piece of either is in memory."""

import zlib
from contextlib import suppress
from typing import Final

import trio
from starlette.requests import HTTPConnection

from aspenfs import errors
from aspenfs.limits import HTTP_DROPPED_BYTES_MAX, HTTP_JSON_S, KIB
from aspenfs.web.worker import Receive, Scope, Send

REASON_CHARS_MAX: Final = 900  # fits a line of git's report beside the name of a ref
_INFLATED_BYTES: Final = 256 * KIB  # in one step
_HEADERS: Final = ((b"cache-control", b"no-store"), (b"x-content-type-options", b"nosniff"))


class HttpExchange:
    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.request = HTTPConnection(scope)
        self.is_begun = False  # the answer's status is sent
        self.headers = list(_HEADERS)  # of the answer
        self._receive = receive
        self._send = send
        self._has_more = True
        self._rest = memoryview(b"")  # of the last piece of the body
        self._encoding = self.request.headers.get("content-encoding", "identity").lower()
        self._inflater = zlib.decompressobj(16 + zlib.MAX_WBITS)  # 16 selects the gzip format

    # --- the request's body; InvalidArgument if it is broken ---

    async def read(self, size: int) -> bytes:
        """Returns the next `size` bytes of the decoded request body, or fewer at its end."""
        pieces = []
        while size > 0 and (rest := self._rest or memoryview(await self._decoded())):
            pieces.append(rest[:size])
            self._rest, size = rest[size:], size - len(rest)
        return b"".join(pieces)

    async def read_all(self, bytes_max: int) -> bytes:
        """Returns the whole request body. Raises TooLarge beyond `bytes_max`, and InvalidArgument on a
        timeout.
        """
        with trio.move_on_after(HTTP_JSON_S):
            data = await self.read(bytes_max + 1)
            if len(data) > bytes_max:
                raise errors.TooLarge(f"the request is too large: the limit is {bytes_max} bytes")
            return data
        raise errors.InvalidArgument("the body of the request did not arrive in time")

    async def drop_rest(self, bytes_max: int = HTTP_DROPPED_BYTES_MAX, timeout_s: int = HTTP_JSON_S) -> None:
        """Discards the rest of the request body, because a client that is still sending does not read the
        response.
        """
        with trio.move_on_after(timeout_s), suppress(errors.InvalidArgument):
            while bytes_max > 0 and (piece := await self._raw()):
                bytes_max -= len(piece)

    async def wait_gone(self) -> None:
        """Waits until the client closes the connection. The request body must have been read."""
        assert not self._has_more
        await self._receive()  # ASGI has only http.disconnect left to send

    async def _raw(self) -> bytes:
        while self._has_more:
            message = await self._receive()
            self._has_more = message.get("more_body", False)
            if message["type"] != "http.request":
                raise errors.InvalidArgument("the request ended or paused before its body was complete")
            if piece := message.get("body"):
                return bytes(piece)
        return b""

    async def _decoded(self) -> bytes:
        if self._encoding == "identity":
            return await self._raw()
        if self._encoding not in ("gzip", "x-gzip"):
            raise errors.InvalidArgument("Content-Encoding: only gzip is supported")
        while not self._inflater.eof:
            await trio.lowlevel.checkpoint()
            packed = self._inflater.unconsumed_tail or await self._raw()
            try:
                if piece := self._inflater.decompress(packed, _INFLATED_BYTES):
                    return piece
            except zlib.error as error:
                raise errors.InvalidArgument(f"the body is not valid gzip: {error}") from None
            if not packed and not self._inflater.eof:
                raise errors.InvalidArgument("the body's gzip stream is truncated")
        if self._inflater.unused_data or await self._raw():
            raise errors.InvalidArgument("the body has trailing data after its gzip stream")
        return b""

    # --- the answer ---

    async def begin(self, content_type: str, status: int = 200, *more: tuple[bytes, bytes]) -> None:
        self.is_begun = True
        headers = [(b"content-type", content_type.encode()), *self.headers, *more]
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    async def write(self, data: bytes) -> None:
        """Sends a piece of the response body, waiting while the client does not read."""
        await self._send({"type": "http.response.body", "body": data, "more_body": True})

    async def end(self, data: bytes = b"") -> None:
        await self._send({"type": "http.response.body", "body": data})


def reason(cause: object) -> str:
    """Formats an error as one line of limited length without control characters, for a terminal or
    the log.
    """
    text = " ".join(str(cause)[:REASON_CHARS_MAX].split()) or type(cause).__name__
    return "".join(character if character.isprintable() else "?" for character in text)
