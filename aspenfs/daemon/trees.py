"""Creates the trees of a mount and calls their hooks, so that the daemon needs no code for any particular
tree.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from aspenfs import errors
from aspenfs.cluster.members.overview import ClusterProblem
from aspenfs.control.command import Command
from aspenfs.features import TreeRecord, records
from aspenfs.features.record import Monitor, Startup
from aspenfs.features.resources import Resources
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Tree

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

log = logging.getLogger(__name__)


class Trees:
    """All trees of one mount. `FileSystem` creates them by calling the factories that `makers` returns."""

    def __init__(self, resources: Resources) -> None:
        self._resources = resources
        self._made: dict[str, Tree] = {}
        self._parts: list[tuple[TreeRecord, Resources, Any]] = []
        self._monitors: dict[str, Monitor] = {}
        self._startups: dict[str, Startup] = {}
        self._runs = trio.CancelScope()
        self._ended = trio.Event()

    def makers(self) -> Sequence[Callable[[Mount], Tree]]:
        return [partial(self._make, record) for record in records()]

    def _make(self, record: TreeRecord, mount: Mount) -> Tree:
        resources = replace(self._resources, mount=mount, trees=self._made)
        tree = self._made[record.name] = record.make(resources)
        self._parts.append((record, resources, tree))
        if record.monitor is not None:
            self._monitors[record.name] = record.monitor(resources, tree)
        if record.startup is not None and (startup := record.startup(resources, tree)) is not None:
            self._startups[record.name] = startup
        return tree

    # --- what the trees contribute ---

    def control(self) -> Sequence[Mapping[str, Command]]:
        """Returns the control socket methods of all trees."""
        return [record.control(*rest) for record, *rest in self._parts if record.control is not None]

    def routes(self) -> "Sequence[BaseRoute]":
        """Returns the HTTP routes of all trees."""
        return [
            route
            for record, *rest in self._parts
            if record.routes is not None
            for route in record.routes(*rest)
        ]

    def figures(self) -> Mapping[str, int]:
        return {
            f"{record.name}_{name}": figure
            for record, _, tree in self._parts
            if record.figures is not None
            for name, figure in record.figures(tree).items()
        } | {
            f"{tree}_{name}": figure
            for tree, startup in self._startups.items()
            for name, figure in startup.figures().items()
        }

    def problems(self) -> Sequence[ClusterProblem]:
        failed = [problem for startup in self._startups.values() if (problem := startup.problem())]
        return failed + [
            problem
            for record, _, tree in self._parts
            if record.problems is not None
            for problem in record.problems(tree)
        ]

    def warnings(self) -> Sequence[ClusterProblem]:
        return [warning for monitor in self._monitors.values() for warning in monitor.warnings()]

    def series(self) -> Mapping[str, float]:
        return {
            f"{tree}_{name}": value
            for tree, monitor in self._monitors.items()
            for name, value in monitor.series().items()
        }

    # --- around the mount ---

    async def begin(self) -> None:
        """Runs each tree's `begin` hook, before anything is served."""
        for record, *rest in self._parts:
            if record.begin is not None:
                await record.begin(*rest)

    async def run(self) -> None:
        """Runs the trees' background tasks until `end` is called or the task is cancelled."""
        try:
            with self._runs:
                async with trio.open_nursery() as nursery:
                    for startup in self._startups.values():
                        nursery.start_soon(startup.run)
                    for record, *rest in self._parts:
                        if record.run is not None:
                            nursery.start_soon(record.run, *rest)
        finally:
            self._ended.set()

    async def ready(self) -> Sequence[str]:
        """Waits for the trees' startup work and returns its warnings. `run` must be running."""
        return [warning for startup in self._startups.values() if (warning := await startup.ready())]

    async def end(self) -> None:
        """Stops `run` after the unmount, then calls each tree's `end` hook.

        Raises SyncFailed. Other errors are logged, and the unfinished work is left to the next start.
        """
        self._runs.cancel()
        await self._ended.wait()
        for record, *rest in self._parts:
            if record.end is not None:
                try:
                    await record.end(*rest)
                except errors.SyncFailed:
                    raise  # nothing may be built upon what was written
                except Exception:
                    log.exception("%s/: left to the next start", record.name)
