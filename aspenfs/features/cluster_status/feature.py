"""Declares the feature cluster_status: the directory cluster/, with `aspen status` as files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aspenfs.features.record import Feature

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.control.command import Command
    from aspenfs.features.cluster_status.tree.tree import ClusterTree
    from aspenfs.features.resources import Resources


def _make(resources: Resources) -> ClusterTree:
    from aspenfs.features.cluster_status.service import event_stream
    from aspenfs.features.cluster_status.tree.tree import ClusterTree
    from aspenfs.features.files.service.lock_status import LockStatus
    from aspenfs.features.files.tree.tree import FilesTree

    files = resources.part(FilesTree)
    locks = LockStatus(files.locks, files.mount.inode_of, resources.node_names)
    return ClusterTree(
        resources.status,
        resources.clock.time_ns,
        resources.uid,
        resources.gid,
        locks.rows,
        event_stream.make(resources),
        resources.metrics,
        resources.mount,
        locks.fetch,
    )


def _essential() -> Sequence[bytes]:
    from aspenfs.state_machine import journal

    return (journal.KEYSPACE,)


def _control(resources: Resources, tree: ClusterTree) -> Mapping[str, Command]:
    from aspenfs.features.cluster_status.service import event_stream

    return event_stream.commands(tree.stream)


def _routes(resources: Resources, tree: ClusterTree) -> Sequence[BaseRoute]:
    from aspenfs.access.core.router import AccessCore
    from aspenfs.features.cluster_status.tree.tree import metrics as render
    from aspenfs.features.cluster_status.web import events, metrics

    core, collect = resources.part(AccessCore), resources.metrics or dict
    return [events.route(tree.stream, core), metrics.route(lambda: render({"metrics": collect()}), core)]


async def _run(resources: Resources, tree: ClusterTree) -> None:
    from aspenfs.features.cluster_status.service import event_stream

    await event_stream.run(tree.stream)


def _figures(tree: ClusterTree) -> Mapping[str, int]:
    from aspenfs.features.cluster_status.service import event_stream

    return event_stream.figures(tree.stream)


FEATURE: Final = Feature(
    name="cluster_status",
    requires=("files", "access"),
    make=_make,
    essential=_essential,
    commands={
        "watch": (
            "aspenfs.features.cluster_status.cli.watch",
            "watch",
            "Print what changes on any host, as it happens.",
        )
    },
    control=_control,
    routes=_routes,
    run=_run,
    figures=_figures,
    metric_prefix="cluster",
)
