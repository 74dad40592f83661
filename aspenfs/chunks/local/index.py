"""The in-memory index of a chunk store: maps the first 64 bits of a digest to locations in segments.

It stores only these prefixes. The caller compares the full digest in the record's header, which it has to
read anyway. A prefix may have several locations: two copies of a chunk during a compaction, or two chunks
whose digests begin alike.
"""

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, Protocol


class ChunkIndex(Protocol):
    """A multimap from a 64-bit digest prefix to 64-bit locations. It is rebuilt whenever the store
    is opened.
    """

    def add(self, prefix: int, location: int) -> None: ...

    def find(self, prefix: int) -> Sequence[int]:
        """Returns a copy of the locations for a prefix: usually none or one."""

    def contains(self, prefix: int, location: int) -> bool: ...

    def remove(self, prefix: int, location: int) -> bool:
        """Removes a location. Returns whether it was in the index."""

    def __len__(self) -> int:
        """Returns the number of distinct prefixes, so that a chunk with two copies counts once."""


_SHARD_BITS: Final = 12
_SHIFT: Final = 64 - _SHARD_BITS


class PrefixIndex:
    """A ChunkIndex of sorted arrays in 4096 shards. It takes 17 to 19 bytes per chunk from a million chunks
    on.

    Digests are uniform, so the shards fill evenly. At a million chunks an insertion moves 2 KiB,
    at a hundred million 200 KiB (about 10 µs), and nothing is ever rehashed: no call is long.
    """

    __slots__ = ("_distinct", "_locations", "_prefixes")

    def __init__(self) -> None:
        self._prefixes = [array("Q") for _ in range(1 << _SHARD_BITS)]
        self._locations = [array("Q") for _ in range(1 << _SHARD_BITS)]
        self._distinct = 0

    def add(self, prefix: int, location: int) -> None:
        shard = prefix >> _SHIFT
        prefixes = self._prefixes[shard]
        at = bisect_left(prefixes, prefix)
        if at == len(prefixes) or prefixes[at] != prefix:
            self._distinct += 1
        prefixes.insert(at, prefix)
        self._locations[shard].insert(at, location)

    def find(self, prefix: int) -> Sequence[int]:
        shard = prefix >> _SHIFT
        prefixes = self._prefixes[shard]
        first = bisect_left(prefixes, prefix)
        last = first
        while last < len(prefixes) and prefixes[last] == prefix:
            last += 1
        return self._locations[shard][first:last] if first < last else ()

    def contains(self, prefix: int, location: int) -> bool:
        return location in self.find(prefix)

    def remove(self, prefix: int, location: int) -> bool:
        shard = prefix >> _SHIFT
        prefixes = self._prefixes[shard]
        locations = self._locations[shard]
        first = at = bisect_left(prefixes, prefix)
        while at < len(prefixes) and prefixes[at] == prefix:
            if locations[at] == location:
                del prefixes[at], locations[at]
                if first == len(prefixes) or prefixes[first] != prefix:
                    self._distinct -= 1
                return True
            at += 1
        return False

    def __len__(self) -> int:
        return self._distinct
