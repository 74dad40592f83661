"""forge/: git repositories, one for all hosts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aspenfs.forge.rows import KEYSPACE, chunks_of
from aspenfs.trees.record import TreeRecord

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.events.stream.decoder import Decoder
    from aspenfs.filesystem.check import Problem, Scannable
    from aspenfs.runtime.control.command import Command
    from aspenfs.runtime.forge.service import Service
    from aspenfs.views import Resources
    from aspenfs.views.forge.tree import ForgeTree

TIDY_S: Final = 60  # between two looks for what killed pushes have left


def _make(resources: Resources) -> ForgeTree:
    from pathlib import Path

    from aspenfs.forge.forge import Forge
    from aspenfs.runtime.forge.host import GitHost
    from aspenfs.runtime.forge.merging import GitMerger
    from aspenfs.runtime.machine.system import SystemEntropy
    from aspenfs.views.forge.counted import CountedChunks
    from aspenfs.views.forge.people import People
    from aspenfs.views.forge.tree import ForgeTree

    assert resources.state_directory, "it has a directory of its own there, which is emptied"
    store = resources.store

    def host_name() -> str:
        return resources.node_names().get(store.node_id, "")

    host = GitHost(Path(resources.state_directory) / "forge")
    chunks, merger = CountedChunks(resources.volume), GitMerger(host, resources.clock)
    forge = Forge(store, chunks, resources.clock, SystemEntropy(), host_name, merger)
    store.observe(forge.apply, (KEYSPACE,))
    people = People(resources.clock.monotonic_ns, host_name)
    return ForgeTree(forge, host, people, resources.usage, resources.mount)


def _service(resources: Resources, tree: ForgeTree) -> Service:
    from aspenfs.runtime.forge.host import GitHost
    from aspenfs.runtime.forge.service import Service
    from aspenfs.views.secrets.tree import SecretsTree

    secrets = resources.trees["secrets"]
    assert isinstance(secrets, SecretsTree)
    assert isinstance(tree.host, GitHost)
    return Service(tree.forge, tree.host, tree.people, secrets.core, resources)


def _control(resources: Resources, tree: ForgeTree) -> Mapping[str, Command]:
    from aspenfs.runtime.methods.forge import forge_commands
    from aspenfs.runtime.methods.tracker import tracker_commands

    service = _service(resources, tree)
    return {**forge_commands(service), **tracker_commands(service)}


def _routes(resources: Resources, tree: ForgeTree) -> Sequence[BaseRoute]:
    from aspenfs.runtime.forge import pages, smart

    service = _service(resources, tree)
    return [*smart.routes(service), *pages.routes(service)]


async def _run(resources: Resources, tree: ForgeTree) -> None:
    import trio

    from aspenfs.runtime.forge import upkeep

    service = _service(resources, tree)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service.host.run)
        nursery.start_soon(upkeep.run, service)
        while True:
            await trio.sleep(TIDY_S)
            tree.drop_abandoned()


def _check(state: Scannable) -> list[Problem]:
    from aspenfs.filesystem.check import Problem
    from aspenfs.forge.checking import RowCheck

    return [Problem(where, *fault) for where, fault in RowCheck(state.scan, state.get).faults()]


def _figures(tree: ForgeTree) -> Mapping[str, int]:
    from aspenfs.forge.checking import figures

    return figures(tree.forge.store)


def _events(resources: Resources, tree: ForgeTree) -> Decoder:
    from aspenfs.trees.forge_events import decoder

    return decoder(resources.store)


TREE: Final = TreeRecord(
    name="forge",
    make=_make,
    events=_events,
    chunks={KEYSPACE: chunks_of},
    commands={
        "forge": ("aspenfs.cli.forge", "forge", "Git repositories: create, list, import."),
        "issue": ("aspenfs.cli.forge_issue", "issue", "Issues of a repository: create, list, comment."),
        "patch": ("aspenfs.cli.forge_patch", "patch", "Proposed commits: list, diff, merge."),
        "review": ("aspenfs.cli.forge_patch", "review", "Verdicts on patches: approve, request changes."),
    },
    control=_control,
    routes=_routes,
    run=_run,
    check=_check,
    figures=_figures,
)
