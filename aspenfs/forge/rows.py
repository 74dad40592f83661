"""Rows of the keyspace g/, byte by byte: docs/design/forge.md."""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from aspenfs import errors
from aspenfs.kv.types import Record

KEYSPACE: Final = b"g/"
NAME: Final = KEYSPACE + b"n"  # name of a repository -> its id
SETTINGS: Final = KEYSPACE + b"r"  # id -> settings
REF: Final = KEYSPACE + b"h"  # id, name of a ref -> what its file says, without the newline
CHANGES: Final = KEYSPACE + b"v"  # id -> how often refs have changed
REFLOG: Final = KEYSPACE + b"l"  # id, count of changes -> who has changed which refs
PACK: Final = KEYSPACE + b"p"  # id, name of a pack -> Stored
LOOSE: Final = KEYSPACE + b"o"  # id, object id -> Stored
PART: Final = KEYSPACE + b"q"  # id, name of a pack or object, number -> time, digests
COLLECTION: Final = KEYSPACE + b"C"  # id -> the state of its garbage collection
MIRROR: Final = KEYSPACE + b"M"  # id -> its mirroring
# Issues and patches: docs/design/forge-tracker.md.
COUNTS: Final = KEYSPACE + b"t"  # id -> the last number given, and how many items each listing has
ITEM: Final = KEYSPACE + b"i"  # id, number -> an issue or patch
BODY: Final = KEYSPACE + b"d"  # id, number -> its description
ACTIVITY: Final = KEYSPACE + b"a"  # id, number -> when it last changed, the ids of its comments
COMMENT: Final = KEYSPACE + b"c"  # id, number, id of a comment -> the comment
EVENT: Final = KEYSPACE + b"e"  # id, number, count -> an event
LISTED: Final = KEYSPACE + b"x"  # id, kind and state, number -> nothing
MARK: Final = KEYSPACE + b"b"  # id, branch, mark, number of an open patch -> nothing
CHECKS: Final = KEYSPACE + b"k"  # id, commit -> results of checks
# The rows of a repository, many of each kind, that name no chunks.
PLAIN: Final = (REF, REFLOG, LISTED, MARK, ITEM, BODY, ACTIVITY, COMMENT, EVENT, CHECKS)
ID_BYTES: Final = 8
TIME_BYTES: Final = 8
DIGEST_BYTES: Final = 32
OBJECT_BYTES: Final = 20
DIGESTS_MAX: Final = 100  # in one row: a transaction counts each

FORMAT: Final = 1
INLINE: Final = 1  # flag of Stored: its bytes are in the row
_STORED: Final = struct.Struct("<BBHIQQqq")


@dataclass(frozen=True, slots=True)
class Stored:
    """A pack with its index, or a loose object (`index_size` 0): `size` bytes, then those of the index.

    `parts`: rows of digests that come before the digests of this one. `retired_ns`: since when another pack
    has taken its place; 0: it is in use."""

    size: int
    index_size: int
    objects: int
    created_ns: int
    retired_ns: int = 0
    parts: int = 0
    inline: bytes | None = None
    digests: tuple[bytes, ...] = ()

    def pack(self) -> bytes:
        flags = 0 if self.inline is None else INLINE
        head = _STORED.pack(FORMAT, flags, self.parts, self.objects, self.size, self.index_size,
                            self.created_ns, self.retired_ns)  # fmt: skip
        return head + (b"".join(self.digests) if self.inline is None else self.inline)


def read_stored(value: bytes) -> Stored:
    if len(value) < _STORED.size or value[0] != FORMAT:
        raise errors.NotSupported(f"a pack or object in format {value[:1].hex()}: a newer release wrote it")
    _, flags, parts, objects, size, index_size, created_ns, retired_ns = _STORED.unpack_from(value)
    rest = value[_STORED.size :]
    if flags & INLINE:
        return Stored(size, index_size, objects, created_ns, retired_ns, parts, rest)
    return Stored(size, index_size, objects, created_ns, retired_ns, parts, None, split_digests(rest))


def counter(record: Record | None, place: int = 0) -> int:
    """One of the 64-bit numbers of a row that `add` maintains; 0 if nothing was added yet."""
    return int.from_bytes(record.value[8 * place : 8 * place + 8], "little", signed=True) if record else 0


def split_digests(value: bytes) -> tuple[bytes, ...]:
    return tuple(value[at : at + DIGEST_BYTES] for at in range(0, len(value), DIGEST_BYTES))


def chunks_of(key: bytes, record: Record) -> Iterable[bytes]:
    """The chunks that a row of this keyspace names."""
    kind = key[:3]
    if kind == PART:
        return split_digests(record.value[TIME_BYTES:])
    if kind in (PACK, LOOSE) and record.value[:1] == bytes([FORMAT]) and not record.value[1] & INLINE:
        return split_digests(record.value[_STORED.size :])
    return ()


def part_key(repository: bytes, name: bytes, number: int) -> bytes:
    return PART + repository + name + number.to_bytes(4, "big")


def counted(digests: Sequence[bytes], by: int) -> dict[bytes, int]:
    """Changes of the counts of chunks."""
    found: dict[bytes, int] = {}
    for digest in digests:
        found[digest] = found.get(digest, 0) + by
    return found
