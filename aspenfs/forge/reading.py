"""Objects out of packs: finding them by the index, resolving deltas (gitformat-pack(5))."""

import hashlib
import zlib
from collections.abc import Awaitable, Callable, Hashable
from typing import Final, NamedTuple

from dulwich.pack import apply_delta

from aspenfs import errors
from aspenfs.forge.loose import OBJECT_BYTES_MAX
from aspenfs.forge.stored import Content
from aspenfs.limits import KIB, MIB
from aspenfs.lru import Lru

COMMIT, TREE, BLOB, TAG, OFS_DELTA, REF_DELTA = 1, 2, 3, 4, 6, 7
TYPE_NAMES: Final = {COMMIT: b"commit", TREE: b"tree", BLOB: b"blob", TAG: b"tag"}
TYPES: Final = {name: number for number, name in TYPE_NAMES.items()}
_INDEX_MAGIC: Final = b"\xfftOc\x00\x00\x00\x02"
_NAMES_AT: Final = 8 + 1024
_READ_BYTES: Final = 4 * KIB
CHAIN_MAX: Final = 4_096  # deltas upon each other
DELTAS: Final = (OFS_DELTA, REF_DELTA)
YieldToLoop = Callable[[], Awaitable[None]]


class GitObject(NamedTuple):
    type: int
    content: bytes


# Bases of deltas, by the checksum of their pack and their offset. One bound for all repositories.
_bases: Final = Lru[Hashable, GitObject].of_bytes(32 * MIB)


def damaged(offset: int, cause: str) -> errors.Corrupt:
    return errors.Corrupt("pack", offset, cause, "run `aspen forge fsck`")


class Index:
    """A pack's index, version 2."""

    def __init__(self, data: bytes) -> None:
        if data[:8] != _INDEX_MAGIC:
            raise errors.Corrupt("index of a pack", 0, "not an index of version 2", "push again")
        self.data = data
        self.pack_checksum = data[-40:-20]
        self.total = int.from_bytes(data[_NAMES_AT - 4 : _NAMES_AT], "big")

    def find(self, name: bytes) -> int | None:
        """The place of an object id of 20 bytes."""
        data, first = self.data, name[0]
        low = int.from_bytes(data[4 + first * 4 : 8 + first * 4], "big") if first else 0
        high = int.from_bytes(data[8 + first * 4 : 12 + first * 4], "big")
        while low < high:
            middle = (low + high) // 2
            at = _NAMES_AT + middle * 20
            found = data[at : at + 20]
            if found == name:
                return middle
            if found < name:
                low = middle + 1
            else:
                high = middle
        return None

    def name(self, place: int) -> bytes:
        return self.data[_NAMES_AT + place * 20 : _NAMES_AT + place * 20 + 20]

    def starting(self, prefix: bytes, limit: int) -> list[bytes]:
        """Names that begin with these hex digits."""
        wanted = prefix + b"0" * (40 - len(prefix))
        low, high, start = 0, self.total, bytes.fromhex(wanted.decode())
        while low < high:
            middle = (low + high) // 2
            low, high = (middle + 1, high) if self.name(middle) < start else (low, middle)
        found: list[bytes] = []
        while low < self.total and len(found) < limit and self.name(low).hex().encode().startswith(prefix):
            found.append(self.name(low))
            low += 1
        return found

    def offset(self, place: int) -> int:
        """Where the object lies in the pack."""
        at = _NAMES_AT + self.total * 24 + place * 4
        found = int.from_bytes(self.data[at : at + 4], "big")
        if found < 1 << 31:
            return found
        at = _NAMES_AT + self.total * 28 + (found & 0x7FFFFFFF) * 8
        return int.from_bytes(self.data[at : at + 8], "big")


class Entry(NamedTuple):
    """The head of an object in a pack. `base`: the distance of its base before it, or the base's name."""

    type: int
    size: int
    base: int | bytes
    length: int  # of this head


def read_entry(data: bytes) -> Entry:
    """Of an entry's first bytes; 40 are enough."""
    byte = data[0]
    kind, size, shift, at = byte >> 4 & 7, byte & 15, 4, 1
    while byte & 0x80:
        byte = data[at]
        size |= (byte & 0x7F) << shift
        shift, at = shift + 7, at + 1
    base: int | bytes = 0
    if kind == OFS_DELTA:
        byte = data[at]
        distance, at = byte & 0x7F, at + 1
        while byte & 0x80:
            byte = data[at]
            distance, at = (distance + 1 << 7) | byte & 0x7F, at + 1
        base = distance
    elif kind == REF_DELTA:
        base, at = data[at : at + 20], at + 20
    return Entry(kind, size, base, at)


async def inflate(content: Content, offset: int, size: int) -> bytes:
    """`size` bytes out of a zlib stream that begins at `offset`. Corrupt."""
    _check_size(size, OBJECT_BYTES_MAX)
    stream, pieces, left = zlib.decompressobj(), [], size
    step = min(size + 64, 64 * _READ_BYTES)
    try:
        while not stream.eof:
            data = await content.read(offset, step)
            if not data:
                break
            offset += len(data)
            piece = stream.decompress(data, left + 1)
            left -= len(piece)
            pieces.append(piece)
            if left < 0 or stream.unconsumed_tail:
                break
    except zlib.error as error:
        raise damaged(offset, str(error)) from None
    if left:
        raise damaged(offset, "an object has another size")
    return b"".join(pieces)


async def inflate_start(content: Content, offset: int, size: int) -> bytes:
    """The first bytes of a zlib stream, up to `size`. Corrupt."""
    stream, found = zlib.decompressobj(), b""
    try:
        while len(found) < size and not stream.eof and (data := await content.read(offset, 512)):
            found += stream.decompress(data, size - len(found))
            offset += len(data)
    except zlib.error as error:
        raise damaged(offset, str(error)) from None
    return found


def delta_sizes(delta: bytes) -> tuple[int, int, int]:
    """Of a delta's first 20 bytes: the sizes of its base and its result, and where instructions begin."""
    sizes, size, shift = [], 0, 0
    for at, byte in enumerate(delta[:20], 1):
        size, shift = size | (byte & 0x7F) << shift, shift + 7
        if not byte & 0x80:
            sizes.append(size)
            size = shift = 0
            if len(sizes) == 2:
                return sizes[0], sizes[1], at
    raise damaged(0, "a delta has no header")


def base_offset(index: Index, offset: int, entry: Entry) -> int | None:
    """Where the base of the delta at `offset` lies; None: not in this pack."""
    if isinstance(entry.base, int):
        return offset - entry.base
    place = index.find(entry.base)
    return None if place is None else index.offset(place)


async def read_packed(
    content: Content,
    index: Index,
    offset: int,
    yield_to_loop: YieldToLoop,
    bytes_max: int = OBJECT_BYTES_MAX,
) -> GitObject:
    """The object at an offset. Corrupt, also if a base is missing: no stored pack is thin.

    TooLarge: the object or one of its bases has more than `bytes_max`."""
    chain: list[tuple[int, Entry]] = []
    while (found := _bases.get((index.pack_checksum, offset))) is None:
        entry = read_entry(await content.read(offset, 40))
        _check_size(entry.size, bytes_max)
        if entry.type not in DELTAS:
            found = GitObject(entry.type, await inflate(content, offset + entry.length, entry.size))
            _bases.keep((index.pack_checksum, offset), found, entry.size)
            break
        if len(chain) == CHAIN_MAX:
            raise damaged(offset, "deltas without an end")
        chain.append((offset, entry))
        below = base_offset(index, offset, entry)
        if below is None:
            raise damaged(offset, "a delta has no base")
        offset = below
    work = 0
    for offset, entry in reversed(chain):
        delta = await inflate(content, offset + entry.length, entry.size)
        _check_size(delta_sizes(delta)[1], bytes_max)
        found = GitObject(found.type, b"".join(apply_delta(found.content, delta)))
        _bases.keep((index.pack_checksum, offset), found, len(found.content))
        work += len(found.content) + 4 * _READ_BYTES
        if work > MIB:
            work = 0
            await yield_to_loop()
    return found


def _check_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise errors.TooLarge(f"an object of {size} bytes")


async def read_loose(content: Content) -> GitObject:
    data = await content.read(0, content.stored.size)
    head, _, plain = zlib.decompress(data).partition(b"\0")
    return GitObject(TYPES[head.split(b" ")[0]], plain)


def name_of(found: GitObject) -> bytes:
    """The object id, 20 bytes."""
    head = b"%b %d\0" % (TYPE_NAMES[found.type], len(found.content))
    return hashlib.sha1(head + found.content, usedforsecurity=False).digest()
