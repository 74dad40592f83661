"""The frames between the daemon and the key process: a 4-byte length, then msgpack.

request   [method, arguments]
response  [error, message, result, term, shares so far]      error: a class of aspenfs.errors, or ""

A `Descriptor` as the first argument goes with the frame's first byte (SCM_RIGHTS) instead.
"""

from typing import Any, Final, NamedTuple

import msgpack

LENGTH_BYTES: Final = 4
FRAME_BYTES_MAX: Final = 16 << 20  # keys of 100,000 rows


class Descriptor(NamedTuple):
    """A descriptor as an argument. The key process gets a socket for it, and closes that after the call."""

    number: int


def packed(value: Any) -> bytes:
    body: bytes = msgpack.packb(value)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def length(header: bytes) -> int:
    size = int.from_bytes(header, "big")
    assert size <= FRAME_BYTES_MAX
    return size


def unpacked(body: bytes) -> Any:
    return msgpack.unpackb(body, strict_map_key=False)
