"""Assembles the tree cluster/ for the daemon: its status files, the directory hooks/, and the service that
runs the hooks.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from aspenfs.events.core.stream import EventStream
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.features.hooks.service.service import HookService
from aspenfs.features.hooks.tree.cluster_tree import HookedClusterTree
from aspenfs.features.hooks.tree.files import HookFiles
from aspenfs.features.resources import Resources


class ServedClusterTree(HookedClusterTree):
    def __init__(
        self, resources: Resources, locks: Callable[[], Sequence[Mapping[str, Any]]], stream: EventStream
    ) -> None:
        registry = HookRegistry(resources.store, stream)
        shown = resources.clock.time_ns, resources.uid, resources.gid
        super().__init__(
            HookFiles(registry, *shown), resources.status, *shown, locks, stream, resources.metrics
        )
        self.hooks = HookService(resources, registry)
