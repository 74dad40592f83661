"""cluster/ as the daemon has it: its files, and the service that runs the hooks."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from aspenfs.events.hooks.registry import Registry
from aspenfs.events.stream.stream import Stream
from aspenfs.runtime.hooks.service import Service
from aspenfs.views import Resources
from aspenfs.views.hook_files import HookFiles
from aspenfs.views.hooks import HookedClusterTree


class ServedClusterTree(HookedClusterTree):
    def __init__(
        self, resources: Resources, locks: Callable[[], Sequence[Mapping[str, Any]]], stream: Stream
    ) -> None:
        registry = Registry(resources.store, stream)
        shown = resources.clock.time_ns, resources.uid, resources.gid
        super().__init__(HookFiles(registry, *shown), resources.status, *shown, locks, stream,
                         resources.metrics)  # fmt: skip
        self.hooks = Service(resources, registry)
