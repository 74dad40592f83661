"""ChunkReplicator: the chunk store of a node among others.

It stands where the file system expects its `Blobs` and its `Replicas`, where the store asks before it
proposes, and where observers hear of what was applied. While the node is alone it passes everything
through. Which rules make the parts safe together is in docs/design/chunk-replication.md.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

import trio

from aspenfs.blobs.format import digest_of
from aspenfs.blobs.store import BlobStore
from aspenfs.cluster.types import Configuration, NodeId
from aspenfs.errors import ClusterError, Corrupt, NoSpace, NotFound, Unavailable
from aspenfs.filesystem import references
from aspenfs.filesystem.garbage import Garbage
from aspenfs.filesystem.locations import location_in
from aspenfs.filesystem.volume import ObjectTier
from aspenfs.kv.commands import Command
from aspenfs.kv.store import Store
from aspenfs.kv.types import Event
from aspenfs.runtime.chunks import wire
from aspenfs.runtime.chunks.fetch import Fetcher
from aspenfs.runtime.chunks.garbage import GarbageSearch
from aspenfs.runtime.chunks.pins import Pins
from aspenfs.runtime.chunks.push import Pusher, Recipients
from aspenfs.runtime.chunks.receive import Receiver
from aspenfs.runtime.chunks.repair import DELAY_S, Repair
from aspenfs.runtime.chunks.room import PeerRoom
from aspenfs.seams import Clock, PeerRequests

LACKS_TIMEOUT_S: Final = 5.0
_BUSY_NS: Final = 10**9  # since somebody read or wrote


class ReplicationStatus(NamedTuple):
    """`missing` chunks are named and not here, as far as is known: all of them once `walked` is 1.
    Of those `unavailable` are on no node that answers, `waiting_for_room` wait for this node's disk.
    Counters count since the start."""

    missing: int
    unavailable: int
    waiting_for_room: int
    walked: float  # 0 to 1: how far the search for missing chunks is
    repaired: int
    fetching: int
    pinned: int
    pushing_bytes: int
    pushed_bytes: int
    received_bytes: int
    fetched_bytes: int
    served_bytes: int


class Remote(ObjectTier, Protocol):
    """What the replicator needs of the object stores (`runtime/objects/tier.py`)."""

    @property
    def takes_replicas(self) -> bool:
        """Whether the cache has room for chunks that other nodes have written."""

    def added(self, digest: bytes, data: bytes, is_new: bool) -> None:
        """A writer has put this chunk on this node. `is_new`: the disk did not have it."""

    def recipients(self, digest: bytes) -> Recipients:
        """The nodes to which an added chunk is sent at once."""

    async def wait_for_uploads(self, digests: Sequence[bytes]) -> None:
        """Waits briefly for the locations of chunks that were sent to no node."""

    async def unlocated(self, digests: Sequence[bytes]) -> Sequence[bytes]:
        """Leaves out the chunks that an object store keeps long enough for a proposal. NoQuorum."""

    async def fetch(self, digest: bytes, ahead: Sequence[bytes]) -> bytes:
        """As `Replicas.fetch`, from an object store or another node. Unavailable, BucketError."""


class ChunkReplicator:
    """See the head of this file. All methods run in the loop's thread."""

    def __init__(self, chunk_store: BlobStore, store: Store, peers: PeerRequests,
                 configuration: Callable[[], Configuration], node: NodeId, clock: Clock, garbage: Garbage, *,
                 sync: Callable[[], Awaitable[None]], leads: Callable[[], bool],
                 refusal: Callable[[], NoSpace | None] = lambda: None,
                 free_bytes: Callable[[], int] = lambda: 0) -> None:  # fmt: skip
        """`configuration` is the one in force here, the same object until it changes. `garbage` is that of
        the volume over these chunks. `sync` returns when what was put before is on disk (`GroupSync`).
        `refusal` says why nothing may be written now. `free_bytes`: of the disk. Made inside the loop."""
        self.chunk_store, self.store, self.node = chunk_store, store, node
        self._configuration, self._refusal, self._leads = configuration, refusal, leads
        self._known: Configuration | None = None  # what `_shared` was derived from
        self._shared = True
        self._now = clock.monotonic_ns
        self.pins = Pins(self._now)
        self.pusher = Pusher(chunk_store, peers, configuration, node, sync, self._now)
        self._room, self._free_bytes = PeerRoom(peers, configuration, node, self._now), free_bytes
        self.fetcher = Fetcher(chunk_store, peers, self._now, self._has_room, self._kept)
        self.receiver = Receiver(chunk_store, self.pins, sync, self._has_room, self.damaged)
        self.repair = Repair(store, chunk_store, self.fetcher, peers.connected, self._is_busy)
        self._garbage = GarbageSearch(
            store, chunk_store, self.pins, garbage, lambda: self.is_clustered, leads
        )
        self.receiver.serve(peers)
        peers.handle(wire.LACKS, self._lacks)
        peers.handle(wire.ROOM, self._report_room)
        self._peers, self._sync = peers, sync
        self.objects: Remote | None = None
        self.get, self.has, self.delete = chunk_store.get, chunk_store.has, chunk_store.delete

    # --- the file system's: Blobs and Replicas ---

    @property
    def is_clustered(self) -> bool:
        configuration = self._configuration()
        if configuration is not self._known:
            self._known = configuration
            alone = Configuration(voters=(self.node,))
            self._shared = configuration._replace(auto_leave=False) != alone
        return self._shared

    def put(self, data: bytes) -> bytes:
        """The digest of a chunk of 1 byte to 1 MiB, stored here and on its way to the others. NoSpace."""
        refusal = self._refusal()
        if refusal is not None:
            raise refusal.with_traceback(None)
        digest = digest_of(data)
        is_new = self.chunk_store.add(digest, data)
        if self.objects is not None:
            self.objects.added(digest, data, is_new)
        if not self.is_clustered:
            return digest
        self.pins.add(digest)
        self._room.note_stored(len(data))
        # What is named already needs no push: who names it again compares the count. And what was here,
        # but is not named, may be on the others too: they are asked before it is proposed.
        if is_new and references.count(self.store, digest) <= 0:
            self.pusher.push(digest, data, self.objects.recipients(digest) if self.objects else "all")
        return digest

    @property
    def may_collect(self) -> bool:
        return self._garbage.may_collect

    @property
    def removes_rows(self) -> bool:
        return not self.is_clustered or self._leads()

    def poll_room(self) -> bool:
        return self._room.poll()

    def room_bytes(self) -> int:
        return self._free_bytes() if self._has_room() else 0

    def is_pinned(self, digest: bytes) -> bool:
        return digest in self.pins

    async def fetch(self, digest: bytes, ahead: Sequence[bytes] = ()) -> bytes:
        return await (self.objects or self.fetcher).fetch(digest, ahead)

    # --- the object tier's ---

    def attach(self, objects: Remote) -> None:
        self.objects = objects

    async def copies(self, digests: Iterable[bytes]) -> dict[bytes, bytes]:
        """Those of the chunks that this node or a connected one can read from its disk."""
        found = {}
        for digest in digests:
            await trio.lowlevel.checkpoint()
            try:
                found[digest] = self.chunk_store.read(digest)
            except (NotFound, Corrupt):
                with suppress(Unavailable):
                    found[digest] = await self.fetcher.fetch(digest)
        return found

    async def replicate(self, chunks: Mapping[bytes, bytes]) -> None:
        """Returns when a majority has these verified chunks on disk, and pinned. NoQuorum, NoSpace."""
        for digest, data in chunks.items():
            if self.is_clustered:
                self.pins.add(digest)
            if not self.fetcher.keep(digest, data):
                raise NoSpace(f"the disk of node {self.node} has no room for the chunks of the object store")
            self.pusher.forget(digest)
            await trio.lowlevel.checkpoint()
        await self.pusher.ensure(list(chunks))

    # --- the store's ---

    @property
    def must_sync_with_log(self) -> bool:
        """Whether the chunk store must be synced before the log. May be read in any thread.

        In a cluster each holder syncs before it is counted. With an object store, the rest is a cache.
        The only voter may have entries in its log that it proposed while it was alone, without holders."""
        return self.objects is None or self._configuration().voters == (self.node,)

    async def before_propose(self, command: Command) -> None:
        """Returns when the chunks that this transaction names are on disk on a majority, or are named
        already. To be awaited before each proposal of a command of this node. NoQuorum, NoSpace."""
        if self.is_clustered:
            digests = references.unguarded(command)
            if digests:
                await (self._secure(self.objects, digests) if self.objects else self.pusher.ensure(digests))

    async def _secure(self, objects: Remote, digests: Sequence[bytes]) -> None:
        """The object store stands in for the majority if it has the chunks, or if the caches are full."""
        # A writer that does not run ahead of the log would wait for a request for each chunk.
        accepted = filter(self.store.ahead.needs_chunk, digests)
        await objects.wait_for_uploads([digest for digest in accepted if digest not in self.pusher])
        digests = await objects.unlocated(digests)
        try:
            await self.pusher.ensure(digests)
        except NoSpace:
            if not await objects.secure(digests):
                raise

    def observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        """An observer of the store: what each applied change means for the chunks here."""
        if not self.is_clustered:
            return
        for key, record, _ in events:
            digest = references.digest_of(key)
            if digest is None:
                continue
            if references.count_in(record) <= 0:
                self._garbage.unnamed(digest)
            elif location_in(record) is not None:
                self.repair.forget(digest)
            elif not self.chunk_store.has(digest):
                self.repair.miss(digest, DELAY_S)

    # --- the daemon's ---

    async def run(self, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Serves until cancelled. SyncFailed ends it, and must end the node."""
        async with trio.open_nursery() as nursery:
            self.pusher.start(nursery)
            self._room.start(nursery)
            self.fetcher.start(nursery)
            try:
                nursery.start_soon(self.repair.run)
                nursery.start_soon(self._garbage.run)
                if self.is_clustered:
                    self.repair.walk()
                task_status.started()
                await trio.sleep_forever()
            finally:
                self.pusher.stop()
                self._room.stop()
                self.fetcher.stop()

    def state_replaced(self) -> None:
        """A snapshot was installed: what it names may be missing here, what is here may be unnamed."""
        self.repair.walk()
        self._garbage.sweep()

    def damaged(self, digest: bytes) -> None:
        """A copy here can not be read: another one is fetched, if it is still named."""
        self.repair.miss(digest)

    async def lacking(self, node: NodeId, *, timeout_s: float = LACKS_TIMEOUT_S) -> tuple[int, bool]:
        """Chunks that are known to be missing on a node, and whether these are all: a learner that lacks
        (0, True) may become a voter without making the cluster poorer. PeerUnreachable, PeerRefused."""
        if node == self.node:
            return await self._lacks(node, None)
        return wire.lack_of(await self._peers.request(node, wire.LACKS, None, timeout_s=timeout_s))

    async def _lacks(self, node: int, body: Any) -> tuple[int, bool]:
        repair = self.repair
        missing, is_all = repair.missing, repair.walked == 1.0
        if missing and is_all and self.objects is not None:
            # Large chunks go to a bare majority, so while a node writes, the latest ones are always missing.
            missing = 0 if await repair.catch_up() else missing
        if not missing:
            await self._sync()  # what repair has fetched may be in the page cache only
        return missing, is_all

    async def _report_room(self, node: int, body: Any) -> int:
        return self.room_bytes()

    def status(self) -> ReplicationStatus:
        pusher, fetcher, repair = self.pusher, self.fetcher, self.repair
        waits_for_uploads = self.objects is not None and not self.objects.takes_replicas
        return ReplicationStatus(
            missing=repair.missing,
            unavailable=repair.unavailable,
            waiting_for_room=0 if waits_for_uploads else repair.waiting_for_room,
            walked=repair.walked,
            repaired=repair.repaired,
            fetching=fetcher.under_way,
            pinned=len(self.pins),
            pushing_bytes=pusher.held_bytes,
            pushed_bytes=pusher.pushed_bytes,
            received_bytes=self.receiver.received_bytes,
            fetched_bytes=fetcher.fetched_bytes,
            served_bytes=self.receiver.served_bytes,
        )

    # --- the parts' ---

    def _has_room(self) -> bool:
        return self._refusal() is None and (self.objects is None or self.objects.takes_replicas)

    def _is_busy(self) -> bool:
        return self._now() - max(self.pusher.active_ns, self.fetcher.active_ns) < _BUSY_NS

    def _kept(self, digest: bytes) -> None:
        """It may have lost its last name while it was fetched."""
        with suppress(ClusterError):  # a state that is not answered from: what comes in its place is swept
            if references.count(self.store, digest) <= 0:
                self._garbage.unnamed(digest)
