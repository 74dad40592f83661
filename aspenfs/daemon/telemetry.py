"""What a node tells of itself: one mapping for cluster/, `aspen status` and Prometheus.

The keys that `views/cluster.py` and `cli/status.py` know, and below `metrics` the figures.
"""

import os
import resource
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.blobs.store import BlobStore
from aspenfs.daemon import metrics
from aspenfs.daemon.cluster_status import ClusterFacts, Told, describe_cluster
from aspenfs.daemon.options import MountOptions
from aspenfs.filesystem.volume import Volume
from aspenfs.fuse.notifier import Notifier
from aspenfs.runtime.store.node_store import NodeStore
from aspenfs.vfs.filesystem import FileSystem

_IDS: Final = ("node", "leader")  # of nodes: no figures
NOTHING: Final[Mapping[str, int]] = {}


def describe(
    options: MountOptions,
    store: NodeStore,
    blobs: BlobStore,
    volume: Volume,
    filesystem: FileSystem,
    notifier: Notifier,
    cluster: ClusterFacts | None = None,
    trees: Mapping[str, int] = NOTHING,
    warnings: Sequence[tuple[str, str]] = (),
) -> Mapping[str, Any]:
    """The state of a node with one mount, as plain values. `trees`: figures of the trees.

    `warnings` need attention, but leave the node healthy: a load balancer or a rolling upgrade need not stop
    for one application's dead letters."""
    figures = dict(store.status())
    chunks, notified = blobs.stats(), notifier.statistics()
    others = describe_cluster(cluster, time.time_ns()) if cluster is not None else Told({}, [], {})
    state = str(figures.pop("state"))
    name = str(figures["cluster"])
    problems = [problem._asdict() for problem in others.problems]
    numbers: dict[str, int | float] = {
        **{key: value for key, value in figures.items() if isinstance(value, int) and key not in _IDS},
        **_stored(volume),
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
        **_disk(options.state_dir),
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
        "metrics": metrics.typed(numbers),
    }


def _disk(state_dir: str) -> dict[str, int]:
    """The file system that the state is on."""
    disk = os.statvfs(state_dir)
    return {"disk_bytes": disk.f_blocks * disk.f_frsize, "disk_free_bytes": disk.f_bavail * disk.f_frsize}


def _stored(volume: Volume) -> dict[str, int]:
    """What only the state tells; nothing, if nothing is told from it."""
    with suppress(errors.Diverged, errors.Corrupt):
        return {"inodes": volume.inode_count()}
    return {}
