"""The one port through which features store, read and reference chunks (`Resources.chunks`).

A chunk's life: `put` stores and pins it, a transaction counts a reference to it, `release` ends the pin. When
it has neither pin nor reference, `collector.py` deletes it. Where its bytes are is left to `backends.py`.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

from aspenfs import errors
from aspenfs.chunks.core import references
from aspenfs.chunks.core.backends import BulkRoom, LocalChunks, NoHeadroom, NoReplicas, Replicas
from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.core.references import References, count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, Operation, TxnResult


async def no_pause() -> None:
    """Does nothing: the default `yield_to_loop`, where there are no concurrent tasks."""


class RefcountedChunks:
    """The chunks of one node. Without `replicas`, that is a single node with no object store.

    Await `yield_to_loop` between the steps of long work, so that other tasks can run.
    """

    def __init__(
        self,
        store: Store,
        local: LocalChunks,
        replicas: Replicas | None = None,
        garbage: GarbageCandidates | None = None,
        yield_to_loop: Callable[[], Awaitable[None]] = no_pause,
        headroom: BulkRoom | None = None,
    ) -> None:
        self.store = store
        self.local = local
        self.yield_to_loop = yield_to_loop
        self.replicas: Replicas = replicas or NoReplicas()
        self.headroom: BulkRoom = headroom or NoHeadroom()
        self.garbage = garbage or GarbageCandidates(store)
        # Chunks that were stored but that no accepted transaction names yet: they must not be collected.
        self.pinned: dict[bytes, int] = {}

    def put(self, data: bytes) -> bytes:
        """Stores a chunk of up to 1 MiB, pins it until `release`, and returns its digest. Raises NoSpace."""
        digest = self.local.put(data)
        self.pin(digest)
        return digest

    def pin(self, digest: bytes) -> None:
        """Keeps a chunk until `release`, even if it loses its last reference."""
        self.pinned[digest] = self.pinned.get(digest, 0) + 1

    def pin_all(self, digests: Sequence[bytes]) -> Callable[[], None]:
        """Pins the stored chunks of a file that is being read. Returns the function that releases them."""
        for digest in digests:
            self.pin(digest)
        return partial(self._release_stored, digests)

    def _release_stored(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            # Each git process opens each pack, so the collector must not get all their chunks each time.
            if self._unpin(digest) and not count_in(self.store.get(CHUNK_PREFIX + digest)):
                self.garbage.add((digest,))

    def release(self, digests: Iterable[bytes]) -> None:
        """Unpins chunks. Each `put` and each `pin` needs exactly one release."""
        for digest in digests:
            if self._unpin(digest):
                self.garbage.add((digest,))  # cheap to look at again, costly to forget

    def _unpin(self, digest: bytes) -> bool:
        """Ends one pin, and returns whether it was the chunk's last."""
        if pins := self.pinned[digest] - 1:
            self.pinned[digest] = pins
        else:
            del self.pinned[digest]
        return not pins

    async def read(self, digest: bytes, offset: int, size: int, ahead: Sequence[bytes] = ()) -> bytes:
        """Reads part of a chunk, from another node or an object store if necessary. In that case it also
        prefetches the chunks `ahead`.

        Raises Unavailable if none can supply it, and Corrupt if the only copy is damaged.
        """
        if self.local.has(digest):
            try:
                return bytes(self.local.get(digest, offset, size))
            except errors.Corrupt:
                if not self.replicas.is_clustered and self.replicas.objects is None:
                    raise
        missing_ahead = [later for later in ahead if not self.local.has(later)]
        data = await self.replicas.fetch(digest, missing_ahead)
        return data[offset : offset + size]

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], named: Mapping[bytes, int]
    ) -> TxnResult:
        """Runs a transaction like `Store.txn`, and changes the reference counts of chunks with it.

        `named` has the delta for each digest.
        """
        objects = self.replicas.objects
        counts = References()
        if objects is not None:
            new = [digest for digest, delta in named.items() if delta > 0 and digest in self.pinned]
            if new:
                await objects.wait_for_room()
                if objects.writes_through:
                    await objects.ensure_durable(new)
        for digest, delta in named.items():
            counts.change(digest, delta)
        operations = [*then, *counts.operations()]
        if self.replicas.is_clustered:
            compares = [*compares, *references.guards(self.store, operations)]
        # Without an origin: other users' inodes of the same directory are out of date, too.
        result = await self.store.txn(compares, operations)
        if result.succeeded:
            self.unreference(counts.lost())
        return result

    def unreference(self, digests: Iterable[bytes]) -> None:
        """Makes chunks that have lost a reference candidates for garbage collection. `txn` does so itself."""
        self.garbage.add(digests)
