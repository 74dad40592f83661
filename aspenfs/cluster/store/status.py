"""The metrics of a node's store, for `aspen status`, `cluster/status` and tests."""

from aspenfs.cluster.store.pipeline import Pipeline
from aspenfs.cluster.store.storage import NodeStorage
from aspenfs.host.state_swap import WAL_DIRECTORY
from aspenfs.kv.engine import Engine
from aspenfs.seams import Disk


def figures(storage: NodeStorage, engine: Engine, pipeline: Pipeline, condition: str) -> dict[str, int | str]:
    """Returns the store's metrics: indices, counts, sizes (`_bytes`) and durations in microseconds
    (`_us`).
    """
    node, disk, wal, state = storage.identity, storage.disk, storage.wal, storage.state
    syncer, applier = pipeline.syncer, pipeline.applier
    segments = [_size_bytes(disk, f"{WAL_DIRECTORY}/{name}") for name in disk.list(WAL_DIRECTORY)]
    return {
        "cluster": node.name,
        "cluster_id": node.cluster_id.hex(),
        "node": node.node_id,
        "state": condition,
        "revision": engine.revision,
        "committed": engine.committed_revision,
        "applied": state.applied_index,
        "durable": wal.synced_index,
        "state_durable": state.durable_index,
        "wal_first": wal.first_index,
        "wal_last": wal.last_index,
        "wal_segments": len(segments),
        "wal_bytes": sum(segments),
        "overlay_bytes": engine.overlay.bytes,
        "state_bytes": state.size_bytes(),
        "state_sealed": int(state.sealed),  # every value in it has its checksum
        "applied_batches": applier.batches,
        "syncs": syncer.syncs,
        "sync_last_us": syncer.last_ns // 1000,
        "sync_mean_us": syncer.total_ns // 1000 // max(1, syncer.syncs),
        "sync_longest_us": syncer.longest_ns // 1000,
    }


def _size_bytes(disk: Disk, path: str) -> int:
    try:
        file = disk.open(path)
    except FileNotFoundError:
        return 0  # trimmed since it was listed
    try:
        return file.size()
    finally:
        file.close()
