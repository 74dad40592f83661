"""Packs and loose objects in chunks: putting them there, reading them, letting go of them.

A transaction counts at most `DIGESTS_MAX` chunks. So the digests of a large pack are committed in parts
first, and the row that makes it visible comes last. Parts without that row are what a crash leaves, and
are removed a day later. The writer of part 0 owns all parts of that name: each of its later transactions
compares part 0, and a removal begins with it.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.ports import Chunks, Source
from aspenfs.forge.rows import DIGESTS_MAX, Stored, counted, part_key, read_stored
from aspenfs.kv.store import Store
from aspenfs.kv.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    absent,
    compare_mod_revision,
    delete,
    prefix_end,
    put,
)
from aspenfs.limits import CHUNK_BYTES_MAX

INLINE_BYTES_MAX: Final = 16 * 1024
ATTEMPTS: Final = 16
_PAGE_ROWS: Final = 200

Guard = Callable[[], Awaitable[Compare]]


class Shelf:
    """The packs (`kind` PACK) or loose objects (LOOSE) of one repository. `spare`: compares that say that it
    is there."""

    def __init__(self, store: Store, chunks: Chunks, repository: bytes, spare: Compare) -> None:
        self._store, self._chunks, self._id, self._spare = store, chunks, repository, spare

    def find(self, kind: bytes, name: bytes) -> Stored | None:
        record = self._store.get(kind + self._id + name)
        return None if record is None else read_stored(record.value)

    async def walk(self, start: bytes, end: bytes) -> AsyncIterator[tuple[bytes, Record]]:
        """A range of any length, page by page."""
        while page := self._store.range(start, end, limit=_PAGE_ROWS):
            for row in page:
                yield row
            start = page[-1][0] + b"\0"
            await self._chunks.yield_to_loop()

    async def in_use(self, kind: bytes) -> dict[bytes, Stored]:
        """All that are not retired, by name."""
        start = kind + self._id
        return {
            key[len(start) :]: stored
            async for key, record in self.walk(start, prefix_end(start))
            if not (stored := read_stored(record.value)).retired_ns
        }

    # --- adding ---

    async def add(
        self,
        kind: bytes,
        name: bytes,
        source: Source,
        index: bytes,
        objects: int,
        now_ns: int,
        guard: Guard | None = None,
    ) -> None:
        """Returns when a majority has it. One that is there already counts as new, and is in use again.

        `guard` gives one more condition before each attempt to make it visible. Stale."""
        if kind == rows.LOOSE and (twin := self.find(rows.PACK, name)) is not None and not twin.index_size:
            await self.remove(rows.PACK, name)  # see `retiring`
        if await self._publish(kind, name, None, [], now_ns, guard):
            return
        stored = Stored(source.size, len(index), objects, now_ns)
        digests: list[bytes] = []
        owned: list[Compare] = []
        try:
            if source.size + len(index) <= INLINE_BYTES_MAX:
                stored = replace(stored, inline=source.read(0, source.size) + index)
            else:
                for piece in _pieces(source, index):
                    if len(digests) == DIGESTS_MAX:
                        owned = await self._add_part(name, stored.parts, digests, owned, now_ns)
                        self._chunks.release(digests)
                        digests, stored = [], replace(stored, parts=stored.parts + 1)
                    digests.append(self._chunks.put(piece))
                    await self._chunks.yield_to_loop()
            await self._publish(kind, name, replace(stored, digests=tuple(digests)), owned, now_ns, guard)
        finally:
            self._chunks.release(digests)

    async def _publish(
        self,
        kind: bytes,
        name: bytes,
        new: Stored | None,
        owned: list[Compare],
        now_ns: int,
        guard: Guard | None,
    ) -> bool:
        """Renews the row, or else writes `new`. False: there is neither."""
        key = kind + self._id + name
        for _ in range(ATTEMPTS):
            found, compares = self.find(kind, name), [self._spare, self._same(key)]
            if found is not None:
                row, named = replace(found, created_ns=max(found.created_ns, now_ns), retired_ns=0), {}
            elif new is not None:
                row, named, compares = new, counted(new.digests, 1), compares + owned
            else:
                return False
            if guard is not None:
                compares.append(await guard())
            if (await self._chunks.txn(compares, [put(key, row.pack())], named)).succeeded:
                return True
        raise _overtaken(name)

    async def _add_part(
        self, name: bytes, number: int, digests: Sequence[bytes], owned: list[Compare], now_ns: int
    ) -> list[Compare]:
        """Returns `owned` for the next transaction."""
        key, compares = part_key(self._id, name, number), [self._spare, *self._unpublished(name), *owned]
        await self._drop(key, *compares)  # of an interrupted attempt
        row = put(key, now_ns.to_bytes(rows.TIME_BYTES, "big") + b"".join(digests))
        result = await self._chunks.txn([*compares, absent(key)], [row], counted(digests, 1))
        if not result.succeeded:
            raise _overtaken(name)
        return owned or [compare_mod_revision(key, EQUAL, result.revision)]

    def _same(self, key: bytes) -> Compare:
        record = self._store.get(key)
        return compare_mod_revision(key, EQUAL, record.mod_revision if record else 0)

    def _unpublished(self, name: bytes) -> list[Compare]:
        return [absent(kind + self._id + name) for kind in (rows.PACK, rows.LOOSE)]

    # --- removing ---

    def retiring(
        self, items: Mapping[bytes, Stored], retired_ns: int
    ) -> tuple[list[Compare], list[Operation]]:
        """A transaction that retires packs and loose objects, or with 0 puts packs back in use.

        It has one compare for each item that is still as given, and leaves the others out. A loose object in
        chunks becomes a retired pack without an index, which keeps the chunks for its readers."""
        compares, operations = [], []
        for name, stored in items.items():
            kind = rows.PACK if stored.index_size else rows.LOOSE
            if self.find(kind, name) != stored:
                continue
            compares.append(self._same(kind + self._id + name))
            if kind == rows.LOOSE:
                operations.append(delete(kind + self._id + name))
            if kind == rows.PACK or stored.inline is None:
                operations.append(
                    put(rows.PACK + self._id + name, replace(stored, retired_ns=retired_ns).pack())
                )
        return compares, operations

    async def _drop(self, key: bytes, *compares: Compare) -> None:
        record = self._store.get(key)
        if record is not None:
            named = counted(list(rows.chunks_of(key, record)), -1)
            await self._chunks.txn([self._same(key), *compares], [delete(key)], named)

    async def remove(self, kind: bytes, name: bytes) -> None:
        """The row that makes it visible first. Nothing happens if the row changes meanwhile."""
        first = self._same(part_key(self._id, name, 0))
        await self._drop(kind + self._id + name)
        await self._drop_parts(name, first)

    async def _drop_parts(self, name: bytes, first: Compare) -> None:
        start, zero = rows.PART + self._id + name, part_key(self._id, name, 0)
        for key, _ in self._store.range(start, prefix_end(start), keys_only=True):
            await self._drop(key, first if key == zero else absent(zero), *self._unpublished(name))

    async def remove_retired(self, packs: Mapping[bytes, Stored], before_ns: int | None) -> None:
        """Those of `packs` that were retired before that time; None: at any time."""
        for name, stored in list(packs.items()):
            is_over = stored.retired_ns and (before_ns is None or stored.retired_ns < before_ns)
            if is_over and self.find(rows.PACK, name) == stored:
                await self.remove(rows.PACK, name)
                await self._chunks.yield_to_loop()

    async def remove_parts_without_pack(self, before_ns: int) -> None:
        """What pushes have left that ended before `before_ns` without their last row."""
        start = rows.PART + self._id
        for key, record in self._store.range(start, prefix_end(start)):
            name = key[len(start) : len(start) + rows.OBJECT_BYTES]
            made_ns = int.from_bytes(record.value[: rows.TIME_BYTES], "big")
            if made_ns < before_ns and not (self.find(rows.PACK, name) or self.find(rows.LOOSE, name)):
                zero = part_key(self._id, name, 0)
                await self._drop_parts(name, compare_mod_revision(zero, EQUAL, record.mod_revision))

    # --- reading ---

    def digests(self, name: bytes, stored: Stored) -> tuple[bytes, ...]:
        """All of them, in order. Stale: it is gone."""
        if not stored.parts:
            return stored.digests
        found: list[bytes] = []
        start = rows.PART + self._id + name
        parts = self._store.range(start, part_key(self._id, name, stored.parts))
        if len(parts) != stored.parts:
            raise errors.Stale(f"{name.hex()} is gone")
        for _, record in parts:
            found += rows.split_digests(record.value[rows.TIME_BYTES :])
        return (*found, *stored.digests)

    def content(self, name: bytes, stored: Stored) -> "Content":
        return Content(stored, self._chunks, lambda: self.digests(name, stored))


class Content:
    """The bytes of a pack and its index, one after the other, or of a loose object."""

    def __init__(self, stored: Stored, chunks: Chunks, digests: Callable[[], Sequence[bytes]]) -> None:
        self.stored, self._chunks, self._load = stored, chunks, digests
        self._digests: Sequence[bytes] | None = None

    async def read(self, offset: int, size: int) -> bytes:
        """Up to `size` bytes, fewer only at the end."""
        if self.stored.inline is not None:
            return self.stored.inline[offset : offset + size]
        if self._digests is None:
            self._digests = self._load()
        end = min(offset + size, self.stored.size + self.stored.index_size)
        pieces = []
        while offset < end:
            number, start = divmod(offset, CHUNK_BYTES_MAX)
            length = min(end - offset, CHUNK_BYTES_MAX - start)
            pieces.append(await self._chunks.read(self._digests[number], start, length))
            offset += length
            if len(pieces) > 2:
                await self._chunks.yield_to_loop()
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    async def index(self) -> bytes:
        return await self.read(self.stored.size, self.stored.index_size)


def _overtaken(name: bytes) -> errors.Stale:
    return errors.Stale(
        f"{name.hex()} is being stored by another push, or the repository was deleted: try again"
    )


def _pieces(source: Source, index: bytes) -> Iterator[bytes]:
    """Chunks of the pack and its index as one stream."""
    offset, size = 0, source.size
    while offset < size + len(index):
        piece = source.read(offset, min(CHUNK_BYTES_MAX, size - offset)) if offset < size else b""
        start = offset + len(piece) - size
        if start >= 0:
            piece += index[start : start + CHUNK_BYTES_MAX - len(piece)]
        if not piece:
            raise errors.Corrupt("pack", offset, "it shrank while it was stored", "push again")
        yield piece
        offset += len(piece)
