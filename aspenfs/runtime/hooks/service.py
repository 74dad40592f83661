"""Hooks as the daemon sees them. Nothing runs or is written until a cluster has a hook or a ticket."""

import importlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import trio

from aspenfs import errors
from aspenfs.events.hooks.registry import Registry
from aspenfs.events.hooks.rows import DECLARATION, TICKET
from aspenfs.kv.types import prefix_end
from aspenfs.runtime.machine.repeating import repeat
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.views import Resources
from aspenfs.views.secrets.tree import SecretsTree
from aspenfs.views.topics.tree import TopicsTree

if TYPE_CHECKING:
    from aspenfs.runtime.hooks.running import Running

_LOOK_S: Final = 1.0  # rows that arrive in a snapshot notify no observer
_COUNTERS: Final = ("delivered", "failed", "gaps", "busy_ms")


class Service:
    def __init__(self, resources: Resources, registry: Registry) -> None:
        self.resources, self.registry = resources, registry
        self._running: Running | None = None

    async def running(self) -> "Running":
        if self._running is None:
            await trio.to_thread.run_sync(importlib.import_module, f"{__package__}.running")
        from aspenfs.runtime.hooks.handlers import Handlers
        from aspenfs.runtime.hooks.running import Running

        if self._running is None:
            secrets, topics = self.resources.trees["secrets"], self.resources.trees["topics"]
            assert isinstance(secrets, SecretsTree)
            assert isinstance(topics, TopicsTree)
            self._running = Running(
                self.resources, self.registry, Handlers(self.resources, secrets.core, topics.topics)
            )
        return self._running

    async def run(self) -> None:
        async def load() -> None:
            if self._is_used():
                await self.running()
                waiting.cancel()

        with trio.CancelScope() as waiting:
            await repeat(_LOOK_S, load)
        await (await self.running()).run()

    async def end(self) -> None:
        if self._running is not None:
            await self._running.hand_over()

    def problems(self) -> Sequence[Problem]:
        with suppress(errors.Diverged, errors.Corrupt):
            return self._running.problems() if self._running else ()
        return ()

    def described(self) -> list[dict[str, Any]]:
        """`Running.describe` of each hook; of none while the state cannot be read."""
        with suppress(errors.Diverged, errors.Corrupt):
            return list(map(self._running.describe, self.registry.names())) if self._running else []
        return []

    def figures(self) -> Mapping[str, int]:
        """Labelled by hook, and the same on every node."""
        figures: dict[str, int] = {}
        for hook in self.described():
            own = {f"{name}_total": hook[name] for name in _COUNTERS}
            own |= {"dead_letters": hook["dead"], "active": int(hook["state"] == "active")}
            figures |= {f'hook_{name}{{hook="{hook["name"]}"}}': value for name, value in own.items()}
        return dict(sorted(figures.items()))

    def _is_used(self) -> bool:
        with suppress(errors.Diverged, errors.Corrupt):
            return any(
                self.resources.store.range(kind, prefix_end(kind), limit=1) for kind in (DECLARATION, TICKET)
            )
        return False
