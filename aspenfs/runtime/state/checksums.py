"""Seals: the checksums that every value of the state database carries.

    0xFE, CRC-32C of the LMDB key, the value, CRC-32C of (LMDB key, all that stands before)

Both checksums are u32, little-endian. The last one finds a changed byte, and a row under another key,
whenever the row is read. The first one shows whether the key of a damaged row is right: then the damage is
that row's alone. With a wrong key a row is missing somewhere, and a lookup of it would not notice.

Releases up to 0.1.0 stored values without a seal. None of those begins with 0xFE: records begin with 1,
numbers with 0, msgpack arrays with 0x90 to 0x9F.

Belongs here: sealing one value, and opening it. Not here: which keys there are (`longkeys.py`), when old
values are sealed (`database.py`), the structure of the file (`pages.py`). """

from collections.abc import Callable
from struct import Struct
from typing import Final

from crc32c import crc32c

from aspenfs.errors import Corrupt

SEAL: Final = 0xFE
RESIDUE: Final = crc32c(bytes(4))  # of anything that is followed by its own CRC-32C
HEAD, TAIL = 5, -4  # the value lies between them

_SEAL: Final = bytes([SEAL])
_ADVICE: Final = "`aspen status` tells what to do"
_head: Final = Struct("<BI").pack
_tail: Final = Struct("<I").pack


def sealed(key: bytes, value: bytes) -> bytes:
    """The sealed form of `value` under the LMDB key `key`."""
    check = crc32c(key)
    marked = _head(SEAL, check) + value
    return marked + _tail(crc32c(marked, check))


def is_sealed(stored: bytes) -> bool:
    """Whether it is a value with a seal, sound or damaged."""
    return stored[:1] == _SEAL


def is_sound(key: bytes, stored: bytes) -> bool:
    """Whether `stored` is what `sealed` made for this key."""
    return stored[:1] == _SEAL and crc32c(key + stored) == RESIDUE


def has_its_key(key: bytes, stored: bytes) -> bool:
    """Of a damaged value: whether the key is the one under which it was stored."""
    return stored[1:HEAD] == _tail(crc32c(key))


class Seals:
    """Opens the values of one environment, and closes them. For any thread."""

    def __init__(self, path: str, used: bool, complete: bool) -> None:
        """`used`: new values get a seal. `complete`: every value has one, else it is damaged."""
        self._path, self.used, self.complete = path, used, complete
        self.found: Callable[[Corrupt], object] = _nobody  # gets each damaged row that was read

    def completed(self) -> "Seals":
        """For readers of what was written since every value has a seal."""
        seals = Seals(self._path, True, True)
        seals.found = self.found
        return seals

    def stored(self, key: bytes, value: bytes) -> bytes:
        """The bytes to store for `value`."""
        return sealed(key, value) if self.used else value

    def opened(self, key: bytes, stored: bytes, name: bytes = b"") -> bytes:
        """The value. `name`: the row's key in the store, where that is longer than `key`. Corrupt."""
        if stored[:1] == _SEAL and crc32c(key + stored) == RESIDUE:
            return stored[HEAD:TAIL]
        if self.complete or is_sealed(stored) or crc32c(key + _SEAL + stored[1:]) == RESIDUE:
            error = self.damaged(name or key)
            self.found(error)
            raise error
        return stored

    def damaged(self, name: bytes) -> Corrupt:
        return Corrupt(self._path, 0, f"the row {name[:80].hex()} is not what was written", _ADVICE, name)


def _nobody(_: Corrupt) -> None:
    pass
