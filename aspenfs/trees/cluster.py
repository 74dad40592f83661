"""cluster/: what `aspen status` knows, as files, and the stream of events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from aspenfs.trees.record import TreeRecord

if TYPE_CHECKING:
    from aspenfs.runtime.control_command import Command
    from aspenfs.vfs.tree import Tree
    from aspenfs.views import Resources
    from aspenfs.views.cluster import ClusterTree


def _make(resources: Resources) -> Tree:
    from aspenfs.trees import cluster_stream
    from aspenfs.trees.lock_rows import lock_rows
    from aspenfs.views.cluster import ClusterTree
    from aspenfs.views.files import FilesTree

    files = resources.trees["files"]
    assert isinstance(files, FilesTree)

    def locks() -> Sequence[Mapping[str, Any]]:
        return lock_rows(files.locks, files.mount.inode_of, resources.node_names())

    stream = cluster_stream.make(resources)
    return ClusterTree(resources.status, resources.clock.time_ns, resources.uid, resources.gid, locks, stream)


def _essential() -> Sequence[bytes]:
    from aspenfs.kv import journal

    return (journal.KEYSPACE,)


def _control(resources: Resources, tree: ClusterTree) -> Mapping[str, Command]:
    from aspenfs.trees import cluster_stream

    return cluster_stream.commands(tree.stream)


async def _run(resources: Resources, tree: ClusterTree) -> None:
    from aspenfs.trees import cluster_stream

    await cluster_stream.run(tree.stream)


def _figures(tree: ClusterTree) -> Mapping[str, int]:
    from aspenfs.trees import cluster_stream

    return cluster_stream.figures(tree.stream)


TREE: Final = TreeRecord(
    name="cluster",
    make=_make,
    essential=_essential,
    commands={"watch": ("aspenfs.cli.watch", "watch", "Print what changes on any host, as it happens.")},
    control=_control,
    run=_run,
    figures=_figures,
)
