"""Declares the feature cluster/: the output of `aspen status` as files, the stream of events, and hooks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from aspenfs.features.record import Monitor, TreeRecord

if TYPE_CHECKING:
    from aspenfs.control.command import Command
    from aspenfs.features.hooks.feature import ServedClusterTree
    from aspenfs.features.resources import Resources
    from aspenfs.vfs.tree import Tree


def _make(resources: Resources) -> Tree:
    from aspenfs.features.files.service.lock_status import lock_status_rows
    from aspenfs.features.files.tree.tree import FilesTree
    from aspenfs.features.hooks.feature import ServedClusterTree
    from aspenfs.features.status.service import event_stream

    files = resources.trees["files"]
    assert isinstance(files, FilesTree)

    def locks() -> Sequence[Mapping[str, Any]]:
        return lock_status_rows(files.locks, files.mount.inode_of, resources.node_names())

    return ServedClusterTree(resources, locks, event_stream.make(resources))


def _essential() -> Sequence[bytes]:
    from aspenfs.kv import journal

    return (journal.KEYSPACE,)


def _control(resources: Resources, tree: ServedClusterTree) -> Mapping[str, Command]:
    from aspenfs.features.hooks.service.rpc import HookControl
    from aspenfs.features.status.service import event_stream

    return {**event_stream.commands(tree.stream), **HookControl(tree.hooks).commands()}


async def _run(resources: Resources, tree: ServedClusterTree) -> None:
    import trio

    from aspenfs.features.status.service import event_stream

    async with trio.open_nursery() as nursery:
        nursery.start_soon(event_stream.run, tree.stream)
        nursery.start_soon(tree.hooks.run)


def _figures(tree: ServedClusterTree) -> Mapping[str, int]:
    from aspenfs.features.status.service import event_stream

    return {**event_stream.figures(tree.stream), **tree.hooks.figures()}


def _monitor(resources: Resources, tree: ServedClusterTree) -> Monitor:
    from aspenfs.features.hooks.service.monitor import HooksMonitor

    return HooksMonitor(tree.hooks.described, resources.clock)


TREE: Final = TreeRecord(
    name="cluster",
    make=_make,
    essential=_essential,
    commands={
        "watch": (
            "aspenfs.features.status.cli.watch",
            "watch",
            "Print what changes on any host, as it happens.",
        ),
        "hook": ("aspenfs.features.hooks.cli.hook", "hook", "Act on events: programs, webhooks, forwards."),
    },
    control=_control,
    run=_run,
    end=lambda resources, tree: tree.hooks.end(),
    problems=lambda tree: tree.hooks.problems(),
    figures=_figures,
    monitor=_monitor,
)
