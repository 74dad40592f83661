"""Builds a node's status document, the one mapping behind cluster/, `aspen status` and Prometheus.

`features/status/tree/tree.py` and `cli/status.py` read its keys. The numbers are under `figures` and
`metrics`.
"""

import os
import resource
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.mount_options import MountOptions
from aspenfs.daemon.status import metrics
from aspenfs.daemon.status.cluster import ClusterFacts, ClusterStatus, describe_cluster
from aspenfs.features.files.core.volume import Volume
from aspenfs.fuse.notifier import Notifier
from aspenfs.vfs.filesystem import FileSystem

_IDS: Final = ("node", "leader")  # node ids, which are not metrics
NOTHING: Final[Mapping[str, int]] = {}


def describe(
    options: MountOptions,
    store: NodeStore,
    chunk_store: ChunkStore,
    volume: Volume,
    filesystem: FileSystem,
    notifier: Notifier,
    cluster: ClusterFacts | None = None,
    trees: Mapping[str, int] = NOTHING,
    warnings: Sequence[tuple[str, str]] = (),
) -> Mapping[str, Any]:
    """Returns the status document of a node and its mount, as plain values. `trees` are the trees' metrics.

    `warnings` need attention but leave the node healthy: a load balancer or a rolling upgrade need not stop
    for one application's dead letters.
    """
    figures = dict(store.status())
    chunks, notified = chunk_store.stats(), notifier.statistics()
    others = describe_cluster(cluster, time.time_ns()) if cluster is not None else ClusterStatus({}, [], {})
    state = str(figures.pop("state"))
    name = str(figures["cluster"])
    problems = [problem._asdict() for problem in others.problems]
    numbers: dict[str, int | float] = {
        **{key: value for key, value in figures.items() if isinstance(value, int) and key not in _IDS},
        **_state_metrics(volume),
        "inodes_known": len(filesystem.inodes.known),
        "handles": len(filesystem.handles),
        "blob_chunks": chunks.chunks,
        "blob_live_bytes": chunks.live_bytes,
        "blob_total_bytes": chunks.total_bytes,
        "blob_damaged": chunks.damaged,
        "invalidations": notified.calls,
        "invalidations_pending": notified.pending,
        "problems": len(problems),
        "warnings": len(warnings),
        **_disk_metrics(options.state_dir),
        "peak_memory_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        **trees,
        **others.figures,
    }
    return {
        "name": name,
        "cluster_id": figures["cluster_id"],
        "pid": os.getpid(),
        "mountpoint": options.mountpoint,
        "subtree": options.subtree,
        "wsync": not options.nowsync,
        "health": {"ok": not problems, **(problems[0] if problems else {})},
        "problems": problems,
        "warnings": [{"cause": cause, "advice": advice} for cause, advice in warnings],
        "state": state,
        **others.fields,
        "revision": figures["revision"],
        "figures": numbers,
        "metrics": metrics.with_types(numbers),
    }


def _disk_metrics(state_dir: str) -> dict[str, int]:
    """Returns the size and free space of the file system that holds the state directory."""
    disk = os.statvfs(state_dir)
    return {"disk_bytes": disk.f_blocks * disk.f_frsize, "disk_free_bytes": disk.f_bavail * disk.f_frsize}


def _state_metrics(volume: Volume) -> dict[str, int]:
    """Returns the inode count, or no metrics if the state is damaged or quarantined."""
    with suppress(errors.Diverged, errors.Corrupt):
        return {"inodes": volume.inode_count()}
    return {}
