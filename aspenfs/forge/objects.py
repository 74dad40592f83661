"""One object of a repository: its type and size without inflating it, and its bytes whole or in parts."""

from collections.abc import AsyncIterator
from typing import Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.large import INSTRUCTIONS_MAX, Delta, Large, Stream, read_delta
from aspenfs.forge.reading import (
    CHAIN_MAX,
    DELTAS,
    TYPES,
    Entry,
    Index,
    base_offset,
    damaged,
    delta_sizes,
    inflate_start,
    read_entry,
    read_loose,
    read_packed,
)
from aspenfs.forge.repository import Repository
from aspenfs.forge.stored import Content
from aspenfs.limits import MIB

WHOLE_BYTES_MAX: Final = MIB  # a larger object is read in parts
_in_use: Final = WeakValueDictionary[tuple[bytes, bytes], Large]()  # shared by all readers of an object


class Reader(Protocol):
    @property
    def size(self) -> int: ...

    async def read(self, offset: int, size: int) -> bytes:
        """Up to `size` bytes, fewer only at the end."""


class Whole:
    def __init__(self, content: bytes) -> None:
        self._content, self.size = content, len(content)

    async def read(self, offset: int, size: int) -> bytes:
        return self._content[offset : offset + size]


class Located(NamedTuple):
    """Where an object lies. `row`: the key of its pack or its own. `pack` None: it is loose."""

    repository: Repository
    name: bytes
    row: bytes
    content: Content
    pack: Index | None
    offset: int

    async def type(self) -> int:
        if self.pack is None:
            return (await self._loose_head()).type
        return [entry async for _, entry in self._chain(self.pack)][-1].type

    async def size(self) -> int:
        if self.pack is None:
            return (await self._loose_head()).size
        entry = read_entry(await self.content.read(self.offset, 40))
        if entry.type not in DELTAS:
            return entry.size
        return delta_sizes(await inflate_start(self.content, self.offset + entry.length, 20))[1]

    async def open(self) -> Reader:
        repository, content = self.repository, self.content
        if self.pack is not None:
            try:
                found = await read_packed(
                    content,
                    self.pack,
                    self.offset,
                    repository.chunks.yield_to_loop,
                    WHOLE_BYTES_MAX,
                )
                return Whole(found.content)
            except errors.TooLarge:
                pass  # itself, or one of its bases
        elif await self.size() <= WHOLE_BYTES_MAX:
            return Whole((await read_loose(content)).content)
        key = self.row, self.name
        return _in_use.get(key) or _in_use.setdefault(key, await self._large())

    async def _large(self) -> Large:
        content, yield_to_loop = self.content, self.repository.chunks.yield_to_loop
        if self.pack is None:
            head = await self._loose_head()
            stream = Stream(content, 0, head.length + head.size, yield_to_loop)
            return Large(stream, head.length, (), yield_to_loop)
        *streams, base = [
            Stream(content, offset + entry.length, entry.size, yield_to_loop)
            async for offset, entry in self._chain(self.pack)
        ]
        deltas: list[Delta] = []
        left = INSTRUCTIONS_MAX
        for stream in streams:
            deltas.append(await read_delta(stream, left, yield_to_loop))
            left -= len(deltas[-1].sources)
        return Large(base, 0, deltas, yield_to_loop)

    async def _loose_head(self) -> Entry:
        head = (await inflate_start(self.content, 0, 32)).partition(b"\0")[0]
        kind, size = head.split(b" ")
        return Entry(TYPES[kind], int(size), 0, len(head) + 1)

    async def _chain(self, index: Index) -> AsyncIterator[tuple[int, Entry]]:
        """The object's entry with its offset, then those of its bases. No stored pack is thin."""
        offset = self.offset
        for _ in range(CHAIN_MAX):
            entry = read_entry(await self.content.read(offset, 40))
            yield offset, entry
            if entry.type not in DELTAS:
                return
            below = base_offset(index, offset, entry)
            if below is None:
                break
            offset = below
        raise damaged(offset, "a delta has no base")


async def locate(repository: Repository, name: bytes) -> Located:
    """`name`: 20 bytes. NotFound."""
    row = await repository.find(name)
    if row is None:
        raise errors.NotFound(f"there is no object {name.hex()}")
    if row.startswith(rows.LOOSE):
        return Located(repository, name, row, repository.content(rows.LOOSE, name), None, 0)
    pack = row[-rows.OBJECT_BYTES :]
    stored = repository.packs[pack]
    index = await repository.index(pack, stored)
    place = index.find(name)
    assert place is not None
    return Located(repository, name, row, repository.shelf.content(pack, stored), index, index.offset(place))
