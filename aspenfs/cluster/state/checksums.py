"""The checksums on every value of the state database. Identifiers call a value with checksums *sealed*.

    0xFE, CRC-32C of the LMDB key, the value, CRC-32C of (LMDB key, all preceding bytes)

Both checksums are u32, little-endian. The last one is checked on every read, and detects a changed byte or a
row under the wrong key. The first one shows whether the key of a damaged row is intact, which confines the
damage to that row. A changed key means that some row is missing, which a lookup would not notice.

Releases up to 0.1.0 stored values without checksums. None of those begins with 0xFE: records begin with 1,
numbers with 0, msgpack arrays with 0x90 to 0x9F. `database.py` adds checksums to them.
"""

from collections.abc import Callable
from struct import Struct
from typing import Final

from crc32c import crc32c

from aspenfs.errors import Corrupt

SEAL: Final = 0xFE
RESIDUE: Final = crc32c(bytes(4))  # of anything that is followed by its own CRC-32C
# The value lies between these two offsets.
HEAD = 5
TAIL = -4

_SEAL: Final = bytes([SEAL])
_ADVICE: Final = "`aspen status` shows what to do"
_head: Final = Struct("<BI").pack
_tail: Final = Struct("<I").pack


def sealed(key: bytes, value: bytes) -> bytes:
    """Returns `value` with its checksums, to be stored under the LMDB key `key`."""
    check = crc32c(key)
    marked = _head(SEAL, check) + value
    return marked + _tail(crc32c(marked, check))


def is_sealed(stored: bytes) -> bool:
    """Whether a stored value is tagged as having checksums. They are not verified."""
    return stored[:1] == _SEAL


def is_sound(key: bytes, stored: bytes) -> bool:
    """Whether `stored` has checksums that match it and `key`."""
    return stored[:1] == _SEAL and crc32c(key + stored) == RESIDUE


def has_its_key(key: bytes, stored: bytes) -> bool:
    """Whether `key` is the key under which this value, which may be damaged, was originally stored."""
    return stored[1:HEAD] == _tail(crc32c(key))


class Checksums:
    """Adds and verifies the checksums of the values of one LMDB environment. Any thread may use it."""

    def __init__(self, path: str, used: bool, complete: bool) -> None:
        """With `used`, new values get checksums. With `complete`, a value without checksums counts as
        damaged.
        """
        self._path = path
        self.used = used
        self.complete = complete
        self.found: Callable[[Corrupt], object] = _nobody  # gets each damaged row that was read

    def completed(self) -> Checksums:
        """Returns a copy that requires checksums, for readers that began after all values had got them."""
        seals = Checksums(self._path, used=True, complete=True)
        seals.found = self.found
        return seals

    def stored(self, key: bytes, value: bytes) -> bytes:
        """Returns the bytes to store for `value`: with checksums, if those are in use."""
        return sealed(key, value) if self.used else value

    def opened(self, key: bytes, stored: bytes, name: bytes = b"") -> bytes:
        """Verifies a stored value and returns it without its checksums. Raises Corrupt if it is damaged.

        `name` is the row's full key, for the error, if that is longer than the LMDB key `key`.
        """
        if stored[:1] == _SEAL and crc32c(key + stored) == RESIDUE:
            return stored[HEAD:TAIL]
        # The last test finds a value with checksums whose first byte alone is damaged.
        if self.complete or is_sealed(stored) or crc32c(key + _SEAL + stored[1:]) == RESIDUE:
            error = self.damaged(name or key)
            self.found(error)
            raise error
        return stored

    def damaged(self, name: bytes) -> Corrupt:
        return Corrupt(self._path, 0, f"the row {name[:80].hex()} does not match its checksum", _ADVICE, name)


def _nobody(_: Corrupt) -> None:
    pass
