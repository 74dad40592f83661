"""The encoding of a whole state as a sequence of rows, which also defines the state's digest.

A row is a key and its packed record (`records.py`). Rows are concatenated in key order:

    u32 key length, key, u32 record length, record        both little-endian

The digest of a state is BLAKE3 over all its rows. It does not depend on how they are cut into blocks, so
state transfers, backups and the state hash all use the same digest.
"""

from collections.abc import Iterator
from struct import Struct
from struct import error as StructError

from aspenfs.errors import Corrupt
from aspenfs.limits import STORE_KEY_BYTES_MAX
from aspenfs.state_machine import records

Row = tuple[bytes, bytes]  # key, packed record

FRAMING_BYTES = 8  # of a row, beside key and record
_LENGTH = Struct("<I")
_pack = _LENGTH.pack
_unpack = _LENGTH.unpack_from


def pack(key: bytes, record: bytes) -> bytes:
    return _pack(len(key)) + key + _pack(len(record)) + record


def unpack(block: bytes) -> Iterator[Row]:
    """Yields the rows of `block`, after checking that each record decodes. Raises Corrupt at a
    malformed row.
    """
    at = 0
    size = len(block)
    while at < size:
        start = at
        try:
            (length,) = _unpack(block, at)
            key_end = at + 4 + length
            key = block[at + 4 : key_end]
            (length,) = _unpack(block, key_end)
        except StructError as error:
            raise _corrupt(start, "truncated row") from error
        at = key_end + 4 + length
        record = block[key_end + 4 : at]
        if at > size or not 0 < len(key) <= STORE_KEY_BYTES_MAX:
            raise _corrupt(start, "truncated row" if at > size else f"invalid key length {len(key)}")
        try:
            records.unpack(record)
        except Corrupt as error:
            raise _corrupt(start, f"key {key[:80].hex()}: {error}") from error
        yield key, record


def _corrupt(offset: int, cause: str) -> Corrupt:
    return Corrupt("rows of a state", offset, cause, "fetch them again, from another node or backup")
