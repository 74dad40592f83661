"""Stores the LFS objects of one repository as chunks, reads them, and removes them.

An object's row names an *upload*, whose part rows list the chunks. Each upload has a random id, so two
uploads of one object never meet. While parts belong to no object, a row of `LFS_UPLOAD` stands for them: it
has the time of the last part, or 0 once the parts are being removed.
"""

import struct
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.txn_builder import retry_of
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    absent,
    compare_value,
    delete,
    exists,
    prefix_end,
    put,
)

PART_CHUNKS: Final = 32  # in each part but the last; part of the stored format
_UNSENT_CHUNKS_MAX: Final = 8  # of one upload
UPLOAD_ID_BYTES: Final = 8
_AHEAD_CHUNKS: Final = 8  # fetched in the background when a reader needs a chunk that this node lacks
_PAGE_ROWS: Final = 200
_OID_BYTES: Final = 32
_ENDED: Final = bytes(rows.TIME_BYTES)
# The format, and then the fields of `LfsObject`.
_OBJECT: Final = struct.Struct("<B8sQqq")


class LfsObject(NamedTuple):
    """The row of an object. `unneeded_ns` is when a collection first found no pointer to it, or 0."""

    upload: bytes
    size: int
    created_ns: int
    unneeded_ns: int = 0

    def pack(self) -> bytes:
        return _OBJECT.pack(rows.FORMAT, *self)

    @property
    def parts(self) -> int:
        return -(-self.size // (PART_CHUNKS * CHUNK_BYTES_MAX))


def read_object(value: bytes) -> LfsObject:
    if len(value) != _OBJECT.size or value[0] != rows.FORMAT:
        raise errors.NotSupported(
            f"an LFS object has the unknown format {value[:1].hex()}: a newer release wrote it"
        )
    return LfsObject(*_OBJECT.unpack(value)[1:])


def part_key(repository: bytes, upload: bytes, number: int) -> bytes:
    return rows.LFS_PART + repository + upload + number.to_bytes(4, "big")


class LfsObjects:
    """The LFS objects of the repository `identity`. Methods take an oid in hex, and check no access."""

    def __init__(self, store: Store, chunks: RefcountedChunks, identity: bytes) -> None:
        self.store = store
        self.chunks = chunks
        self.id = identity

    def key(self, oid: str) -> bytes:
        return rows.LFS_OBJECT + self.id + bytes.fromhex(oid)

    # --- reading ---

    def find(self, oid: str) -> LfsObject | None:
        record = self.store.get(self.key(oid))
        return None if record is None else read_object(record.value)

    def open(self, pointer: Pointer) -> LfsReader | None:
        """Returns a reader for the object of a pointer, or None if the repository does not hold it."""
        stored = self.find(pointer.oid)
        return LfsReader(self, stored) if stored is not None and stored.size == pointer.size else None

    def oids(self, start: str = "", limit: int = 0) -> list[str]:
        """Returns the oids that begin with `start`, which has an even number of digits."""
        object_rows = self.store.range(
            self.key(start), prefix_end(self.key(start)), limit=limit, keys_only=True
        )
        return [key[-_OID_BYTES:].hex() for key, _ in object_rows]

    async def walk(self) -> AsyncIterator[tuple[str, LfsObject]]:
        """Yields each oid with its object, letting other tasks run between pages."""
        async for key, record in self._rows(rows.LFS_OBJECT + self.id):
            yield key[-_OID_BYTES:].hex(), read_object(record.value)

    async def _rows(self, prefix: bytes) -> AsyncIterator[tuple[bytes, Record]]:
        start = prefix
        while page := self.store.range(start, prefix_end(prefix), limit=_PAGE_ROWS):
            for row in page:
                yield row
            start = page[-1][0] + b"\0"
            await self.chunks.yield_to_loop()

    def digests(self, stored: LfsObject, part: int) -> tuple[bytes, ...]:
        """Returns the chunks of one part. Raises Stale if the object was removed."""
        record = self.store.get(part_key(self.id, stored.upload, part))
        if record is None:
            raise errors.Stale("the LFS object no longer exists")
        return rows.split_digests(record.value)

    # --- keeping and removing ---

    async def rely_on(self, oid: str) -> LfsObject | None:
        """Returns an object to which a pusher may add a pointer, or None. Its grace time starts anew."""
        retry = retry_of("the LFS object")
        while retry.attempt():
            stored = self.find(oid)
            if stored is None or not stored.unneeded_ns or await self.mark(oid, stored, 0):
                return stored

    async def mark(self, oid: str, stored: LfsObject, unneeded_ns: int) -> bool:
        """Sets `unneeded_ns`. Returns False if the row is not `stored` any more."""
        same = compare_value(self.key(oid), EQUAL, stored.pack())
        row = stored._replace(unneeded_ns=unneeded_ns)
        return (await self.store.txn([same], [put(self.key(oid), row.pack())])).succeeded

    async def remove(self, oid: str, stored: LfsObject) -> bool:
        """Removes an object. Returns False if the row is not `stored` any more."""
        same = compare_value(self.key(oid), EQUAL, stored.pack())
        upload = self.upload_key(stored.upload)
        if not (await self.store.txn([same], [delete(self.key(oid)), put(upload, _ENDED)])).succeeded:
            return False
        await self.remove_upload(stored.upload)
        return True

    def upload_key(self, upload: bytes) -> bytes:
        return rows.LFS_UPLOAD + self.id + upload

    async def remove_upload(self, upload: bytes) -> None:
        """Removes the parts of an upload, unless it has become an object."""
        key = self.upload_key(upload)
        if (record := self.store.get(key)) is None:
            return
        if record.value != _ENDED and not (await self.store.txn([exists(key)], [put(key, _ENDED)])).succeeded:
            return
        async for part, row in self._rows(rows.LFS_PART + self.id + upload):
            refcounts = rows.refcount_changes(rows.split_digests(row.value), -1)
            await self.chunks.txn([exists(part)], [delete(part)], refcounts)
            await self.chunks.yield_to_loop()
        await self.store.txn([], [delete(key)])

    async def remove_uploads(self, before_ns: int) -> None:
        """Removes the uploads that have stood still since `before_ns`, and finishes interrupted removals."""
        async for key, record in self._rows(rows.LFS_UPLOAD + self.id):
            if int.from_bytes(record.value, "big") < before_ns:
                await self.remove_upload(key[-UPLOAD_ID_BYTES:])

    async def remove_all(self) -> None:
        """Removes the objects and uploads of a deleted repository."""
        while self.oids(limit=1):
            async for oid, stored in self.walk():
                await self.remove(oid, stored)
        await self.remove_uploads(2**63)


class LfsUpload:
    """Stores one object, chunk by chunk. It is invisible until `publish`; the caller verifies it before that.

    `alive` returns a compare that the repository is not deleted. The caller ends with `release` in any case.
    """

    def __init__(self, objects: LfsObjects, upload: bytes, alive: Callable[[], Compare]) -> None:
        self._objects = objects
        self._upload = upload
        self._alive = alive
        self._key = objects.upload_key(upload)
        self._own = absent(
            self._key
        )  # holds while nobody else has changed the upload's row, as a removal does
        self._digests: list[bytes] = []  # of the part that is being filled
        self._parts = 0  # the number of committed parts

    async def add(self, data: bytes, now_ns: int) -> None:
        """Adds a chunk, which is full unless it is the last. Raises NoSpace, NoQuorum or Stale."""
        if len(self._digests) == PART_CHUNKS:
            time = now_ns.to_bytes(rows.TIME_BYTES, "big")
            if not await self._commit([], [put(self._key, time)]):
                raise _interrupted()
            self._own = compare_value(self._key, EQUAL, time)
        await self._objects.chunks.headroom.admit()
        self._digests.append(self._objects.chunks.put(data))
        if len(self._digests) >= _UNSENT_CHUNKS_MAX:
            # git-lfs gives up after a pause of 30 s, and a whole part takes longer on a slow link.
            await self._objects.chunks.replicas.wait_until_sent(self._digests[-_UNSENT_CHUNKS_MAX])

    async def publish(self, pointer: Pointer, now_ns: int) -> None:
        """Makes the object visible, unless another upload was faster. Raises like `add`."""
        key = self._objects.key(pointer.oid)
        row = LfsObject(self._upload, pointer.size, now_ns)
        if not await self._commit([absent(key)], [put(key, row.pack()), delete(self._key)]):
            await self._objects.store.barrier()
            if await self._objects.rely_on(pointer.oid) is None:
                raise _interrupted()

    async def _commit(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> bool:
        """Commits the current part together with these operations. Returns whether that succeeded."""
        objects = self._objects
        digests = self._digests
        part = [put(part_key(objects.id, self._upload, self._parts), b"".join(digests))] if digests else []
        result = await objects.chunks.txn(
            [self._alive(), self._own, *compares], [*part, *operations], rows.refcount_changes(digests, 1)
        )
        self._parts += 1
        self.release()
        return result.succeeded

    def release(self) -> None:
        """Unpins the chunks that no part names."""
        self._objects.chunks.release(self._digests)
        self._digests = []


class LfsReader:
    """Reads an object's content. It implements `GitObjectReader`."""

    def __init__(self, objects: LfsObjects, stored: LfsObject) -> None:
        self._objects = objects
        self.stored = stored
        self.size = stored.size
        self._pinned_parts: list[tuple[bytes, ...]] = []

    def pin(self) -> Callable[[], None]:
        """Keeps the content readable on this node, also after a gc. Returns the function that ends this."""
        self._pinned_parts = [self._objects.digests(self.stored, part) for part in range(self.stored.parts)]
        return self._objects.chunks.pin_all([digest for part in self._pinned_parts for digest in part])

    def _digests(self, part: int) -> tuple[bytes, ...]:
        return self._pinned_parts[part] if self._pinned_parts else self._objects.digests(self.stored, part)

    async def read(self, offset: int, size: int) -> bytes:
        """Returns `size` bytes from `offset`, or fewer at the end. Raises Stale if the object was removed."""
        end = min(offset + size, self.size)
        chunks = self._objects.chunks
        pieces = []
        while offset < end:
            number, start = divmod(offset, CHUNK_BYTES_MAX)
            part, at = divmod(number, PART_CHUNKS)
            digest, *ahead = self._digests(part)[at : at + 1 + _AHEAD_CHUNKS]
            length = min(end - offset, CHUNK_BYTES_MAX - start)
            pieces.append(await chunks.read(digest, start, length, ahead))
            offset += length
            if len(pieces) > 2:
                await chunks.yield_to_loop()
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def _interrupted() -> errors.Stale:
    return errors.Stale("the repository was reconfigured or deleted during the upload: try again")
