"""Turns a response into the bytes of HTTP/1.1 (RFC 9112 §4 to §7), without I/O.

Requests are parsed by h11, in `worker.py`. Its writer is not used, because it copies and checks the headers
several times, and needs three events for the shortest response.
"""

import re
import time
from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from wsgiref.handlers import format_date_time

CONTINUE: Final = b"HTTP/1.1 100 \r\n\r\n"
_NAME: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9a-zA-Z]+")
_FORBIDDEN: Final = re.compile(rb"[\0\n\v\f\r]")  # in a value, where they could begin another header
_WITHOUT_BODY: Final = (204, 304)


class ResponseFraming:
    """The bytes of one response: call `head` once, then `body` for each piece.

    `closes`: the connection must end after it. `is_whole`: all that the head promises was returned.
    """

    def __init__(self, method: str = "GET", version: str = "1.1", *, closes: bool = True) -> None:
        self._is_old = version < "1.1"
        self._has_body = method != "HEAD"
        self._is_chunked = False
        self._left: int | None = None  # bytes of the body, if the head gives its length
        self._held = b""
        self.closes = closes or self._is_old
        self.is_begun = self.is_whole = False

    def head(self, status: int, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
        """Returns the head of a stream. Any other head is held back, to share a packet with its body.

        Raises ValueError for a header that HTTP does not allow.
        """
        assert not self.is_begun
        lines = [b"HTTP/1.1 %d " % status]
        length = None
        for name, value in headers:
            if not _NAME.fullmatch(name) or _FORBIDDEN.search(value):
                raise ValueError(f"the header {name!r} has a character that HTTP does not allow")
            if (lowered := name.lower()) == b"connection":
                self.closes |= has_token(value, b"close")
                continue
            if lowered == b"content-length":
                length = int(value)
            lines.append(name + b": " + value)
        lines.append(_date(int(time.time())))
        if self.closes:
            lines.append(b"connection: close")
        is_stream = length is None and status not in _WITHOUT_BODY
        if is_stream and not self._is_old:
            self._is_chunked = True
            lines.append(b"transfer-encoding: chunked")
        self._has_body &= status not in _WITHOUT_BODY
        self._left, self._held, self.is_begun = length, b"\r\n".join(lines) + b"\r\n\r\n", True
        return self.release() if is_stream else b""

    def body(self, piece: bytes, *, is_last: bool) -> bytes:
        """Returns the bytes for a piece of the body. Raises ValueError beyond the length in the head."""
        assert self.is_begun
        assert not self.is_whole
        if not self._has_body:
            piece = b""
            self._left = 0
        elif self._left is not None:
            if len(piece) > self._left:
                raise ValueError("the body is longer than its Content-Length")
            self._left -= len(piece)
        elif self._is_chunked:
            end = b"0\r\n\r\n" if is_last else b""
            piece = b"%x\r\n%b\r\n%b" % (len(piece), piece, end) if piece else end
        self.is_whole = is_last and not self._left
        return self.release() + piece

    def release(self) -> bytes:
        """Returns the head if it is still held back."""
        held, self._held = self._held, b""
        return held


def has_token(value: bytes, token: bytes) -> bool:
    """Whether a header's list of comma-separated words has `token`, which is in lower case."""
    return token in map(bytes.strip, value.lower().split(b","))


@lru_cache(1)
def _date(second: int) -> bytes:
    return b"date: " + format_date_time(second).encode()
