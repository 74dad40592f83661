"""Syncs the chunk store before the log, so that a chunk is durable before the entry that references it."""

from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.replication.replicator import ChunkReplicator


class SyncBeforeLog:
    """The store's `pre_sync` and `pre_sync_due`. The store needs them to open, before a replicator exists."""

    def __init__(self, chunk_store: ChunkStore) -> None:
        self._chunk_store = chunk_store
        self._replicator: ChunkReplicator | None = None

    def attach(self, replicator: ChunkReplicator) -> None:
        """Leaves out the syncs that `replicator` does not need, from now on."""
        self._replicator = replicator

    def is_due(self) -> bool:
        return self._chunk_store.dirty and (self._replicator is None or self._replicator.must_sync_with_log)

    def sync(self) -> None:
        """Syncs the chunk store if that is due. Runs in the log's sync thread."""
        if self.is_due():
            self._chunk_store.sync()
