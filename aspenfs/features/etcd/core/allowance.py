"""What a client may send before it has shown a valid token."""

from typing import Final

from aspenfs.limits import KIB

ANONYMOUS_BYTES_MAX: Final = 16 * KIB  # of an HTTP/2 connection, and of a request to the gateway
ANONYMOUS_CALLS_MAX: Final = 8  # of an HTTP/2 connection
_PREFACE_BYTES = 24  # RFC 9113 §3.4
_FRAME_HEADER_BYTES = 9  # RFC 9113 §4.1
_HEADERS = 1  # the type of a frame: RFC 9113 §6.2


class Http2Allowance:
    """Follows the frames of an HTTP/2 connection, to count its bytes and its calls."""

    def __init__(self) -> None:
        self._bytes_left = ANONYMOUS_BYTES_MAX
        self._calls_left = ANONYMOUS_CALLS_MAX
        self._header = b""  # the bytes of the next frame's header that were taken already
        self._next_frame = _PREFACE_BYTES  # the number of bytes before that header

    def take(self, data: bytes) -> int:
        """Returns how many bytes of `data` are within the allowance. If that is not all, it is spent."""
        start = len(self._header)
        allowed_bytes = self._header + data[: self._bytes_left]
        frame = self._next_frame
        while frame + _FRAME_HEADER_BYTES <= len(allowed_bytes):
            if allowed_bytes[frame + 3] == _HEADERS:
                if not self._calls_left:
                    allowed_bytes = allowed_bytes[: max(frame, start)]
                    break
                self._calls_left -= 1
            frame += _FRAME_HEADER_BYTES + int.from_bytes(allowed_bytes[frame : frame + 3])
        self._header = allowed_bytes[frame:]
        self._next_frame = max(0, frame - len(allowed_bytes))
        size = len(allowed_bytes) - start
        self._bytes_left -= size
        return size

    def extend(self) -> None:
        """Allows one more call, with its share of the bytes."""
        share = ANONYMOUS_BYTES_MAX // ANONYMOUS_CALLS_MAX
        # The share may exceed the limit, so that enough of a request that is too large arrives to refuse it.
        self._bytes_left = min(self._bytes_left, ANONYMOUS_BYTES_MAX) + share
        self._calls_left += 1
