"""cluster/: what `aspen status` knows, as files, the stream of events, and hooks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from aspenfs.trees.record import Monitor, TreeRecord

if TYPE_CHECKING:
    from aspenfs.runtime.control.command import Command
    from aspenfs.trees.cluster_hooks import ServedClusterTree
    from aspenfs.vfs.tree import Tree
    from aspenfs.views import Resources


def _make(resources: Resources) -> Tree:
    from aspenfs.trees import cluster_stream
    from aspenfs.trees.cluster_hooks import ServedClusterTree
    from aspenfs.trees.lock_rows import lock_rows
    from aspenfs.views.files import FilesTree

    files = resources.trees["files"]
    assert isinstance(files, FilesTree)

    def locks() -> Sequence[Mapping[str, Any]]:
        return lock_rows(files.locks, files.mount.inode_of, resources.node_names())

    return ServedClusterTree(resources, locks, cluster_stream.make(resources))


def _essential() -> Sequence[bytes]:
    from aspenfs.kv import journal

    return (journal.KEYSPACE,)


def _control(resources: Resources, tree: ServedClusterTree) -> Mapping[str, Command]:
    from aspenfs.runtime.hooks.control import HookControl
    from aspenfs.trees import cluster_stream

    return {**cluster_stream.commands(tree.stream), **HookControl(tree.hooks).commands()}


async def _run(resources: Resources, tree: ServedClusterTree) -> None:
    import trio

    from aspenfs.trees import cluster_stream

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster_stream.run, tree.stream)
        nursery.start_soon(tree.hooks.run)


def _figures(tree: ServedClusterTree) -> Mapping[str, int]:
    from aspenfs.trees import cluster_stream

    return {**cluster_stream.figures(tree.stream), **tree.hooks.figures()}


def _monitor(resources: Resources, tree: ServedClusterTree) -> Monitor:
    from aspenfs.trees.hooks_monitor import HooksMonitor

    return HooksMonitor(tree.hooks.described, resources.clock)


TREE: Final = TreeRecord(
    name="cluster",
    make=_make,
    essential=_essential,
    commands={
        "watch": ("aspenfs.cli.watch", "watch", "Print what changes on any host, as it happens."),
        "hook": ("aspenfs.cli.hook", "hook", "Act on events: programs, webhooks, forwards."),
    },
    control=_control,
    run=_run,
    end=lambda resources, tree: tree.hooks.end(),
    problems=lambda tree: tree.hooks.problems(),
    figures=_figures,
    monitor=_monitor,
)
