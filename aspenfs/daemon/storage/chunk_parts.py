"""Builds the parts of a node that replicate chunks, keep them in object stores, and collect them."""

import os
from pathlib import Path

import trio

from aspenfs.chunks.bucket.buckets import Buckets, s3_opener
from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.objects.service import ObjectService
from aspenfs.chunks.replication.group_sync import GroupSync
from aspenfs.chunks.replication.healing import ChunkHealer
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.cluster.members.peer_service import DeferredPeers
from aspenfs.cluster.raft.types import NodeId
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.daemon.status.cluster import ChunkFacts
from aspenfs.daemon.storage.chunk_scrubber import ChunkScrubber
from aspenfs.daemon.storage.garbage_collection import GarbageCollection
from aspenfs.daemon.storage.headroom import Headroom, default_bytes
from aspenfs.host.disk import is_nearly_full
from aspenfs.host.system import SystemEntropy
from aspenfs.seams import Clock
from aspenfs.vfs.tree import Usage


class ChunkParts:
    """Everything between this node's chunk store and `port`, which the features use."""

    def __init__(
        self,
        options: MountOptions,
        path: Path,
        chunk_store: ChunkStore,
        store: NodeStore,
        peers: DeferredPeers,
        clock: Clock,
    ) -> None:
        self._path = path
        self._store = store
        self.local = chunk_store
        consensus = store.consensus
        self.sync = GroupSync(chunk_store.sync, lambda: chunk_store.dirty)
        self.buckets = Buckets(
            store,
            store.identity.cluster_id,
            s3_opener(path),
            upload=options.upload,
            cache_bytes=options.cache_bytes,
        )
        store.replaced.append(self.buckets.reload)
        self.headroom = headroom = Headroom(path, options.headroom, clock)
        garbage = GarbageCandidates(store)
        garbage.protect(store.ahead.needs_chunk)
        self.replicator = replicator = ChunkReplicator(
            chunk_store,
            store,
            peers,
            lambda: consensus.configuration,
            NodeId(store.node_id),
            clock,
            garbage,
            sync=self.sync,
            leads=lambda: consensus.leading,
            refusal=lambda: store.space.refusal,
            free_bytes=lambda: 0 if store.space.is_log_full else headroom.room_bytes(),
            is_in_headroom=headroom.is_reached,
            delivered_bytes=peers.delivered_bytes,
        )
        store.await_before_proposals(replicator.before_propose)
        store.observe(replicator.observe, (CHUNK_PREFIX[:2],))
        store.replaced.append(replicator.state_replaced)
        self.port = port = RefcountedChunks(
            store, replicator, replicator, garbage, trio.lowlevel.checkpoint, headroom
        )
        self.objects = ObjectService(
            self.buckets,
            replicator,
            peers,
            clock,
            SystemEntropy(),
            is_in_use=lambda digest: digest in port.pinned or store.ahead.needs_chunk(digest),
            leads=lambda: consensus.leading,
            sync=self.sync,
            disk_size=self._disk_size_for_cache,
            directory=path,
        )
        headroom.count_evictable(self.objects.evictable_bytes)
        self.collection = GarbageCollection(port, chunk_store, store.space.note_collection, self._room)
        self.healer = ChunkHealer(replicator, garbage)
        self.scrubber = ChunkScrubber(chunk_store, path, clock)

    def usage(self) -> Usage:
        """Returns the size and free space of the disk, with its headroom, or those of the object store."""
        disk = os.statvfs(self._path)
        free = disk.f_bavail if self._store.space.refusal is None else 0  # the rest is reserved for deletes
        return self.objects.usage(Usage(disk.f_frsize, disk.f_blocks, free, 0, 0))

    def bulk_usage(self) -> Usage:
        """Returns `usage` as statfs(2) reports it for files: without the headroom, and with the history."""
        disk = os.statvfs(self._path)
        free = self.headroom.available_bytes() // disk.f_frsize if self._store.space.refusal is None else 0
        return self.objects.usage(Usage(disk.f_frsize, disk.f_blocks, free, 0, 0))

    def facts(self) -> ChunkFacts:
        status = self.replicator.status()
        is_behind = self.replicator.repair.is_behind
        return ChunkFacts(status.missing, status.unavailable, status.waiting_for_room, is_behind)

    def _room(self) -> int:
        """Returns the free bytes with the reserve if the disk is nearly full, and otherwise 0."""
        total, free = self._disk_size()
        is_tight = is_nearly_full(total, self.headroom.room_bytes()) or self._store.space.is_full
        return free + self._store.space.reserve_bytes if is_tight else 0

    def _disk_size_for_cache(self) -> tuple[int, int]:
        """Hides the part of a large headroom that the cache of an object store would not leave by itself."""
        total, free = self._disk_size()
        extra_bytes = max(0, self.headroom.size_bytes - default_bytes(total))
        return total, free - extra_bytes

    def _disk_size(self) -> tuple[int, int]:
        """Returns the total and the free bytes of the state directory's file system."""
        disk = os.statvfs(self._path)
        return disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
