"""What a client may send before it has shown a valid token."""

from typing import Final

from aspenfs.limits import KIB

ANONYMOUS_BYTES_MAX: Final = 16 * KIB  # of a gRPC connection, and of a request to the gateway
ANONYMOUS_CALLS_MAX: Final = 8  # of a gRPC connection
_PREFACE_BYTES = 24  # RFC 9113 §3.4
_FRAME_HEADER_BYTES = 9  # RFC 9113 §4.1
_HEADERS = 1  # the type of a frame: RFC 9113 §6.2


class Http2Allowance:
    """Follows the frames at the start of an HTTP/2 connection, to count its calls."""

    def __init__(self) -> None:
        self._received = bytearray()
        self._frame = _PREFACE_BYTES  # where the next frame begins
        self._call_count = 0

    def take(self, data: bytes) -> int:
        """Returns how many bytes of `data` are within the allowance. If that is not all, it is spent."""
        received = self._received
        start = len(self._received)
        received += data[: ANONYMOUS_BYTES_MAX - start]
        while self._frame + _FRAME_HEADER_BYTES <= len(received):
            self._call_count += received[self._frame + 3] == _HEADERS
            if self._call_count > ANONYMOUS_CALLS_MAX:
                return max(0, self._frame - start)
            self._frame += _FRAME_HEADER_BYTES + int.from_bytes(received[self._frame : self._frame + 3])
        return len(received) - start
