"""topics/: ordered messages, and groups of consumers that share the work."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aspenfs.trees.record import Monitor, TreeRecord

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.filesystem.check import Problem, Scannable
    from aspenfs.kv.types import Record
    from aspenfs.runtime.control.command import Command
    from aspenfs.runtime.pages.site import Site
    from aspenfs.views import Resources
    from aspenfs.views.topics.tree import TopicsTree


def _make(resources: Resources) -> TopicsTree:
    from aspenfs.events.topics.service import Topics
    from aspenfs.runtime.events.topics import ENVELOPE, WAITERS, NodeHost
    from aspenfs.runtime.machine.system import SystemEntropy
    from aspenfs.views.forge.counted import CountedChunks
    from aspenfs.views.topics.tree import TopicsTree

    chunks = CountedChunks(resources.volume)
    topics = Topics(resources.store, chunks, resources.clock, SystemEntropy(), NodeHost(resources))
    if resources.peers is not None:
        resources.peers.handle_at_once(ENVELOPE, lambda _, fields, done: topics.sequencer.post(fields, done))
        resources.peers.handle(WAITERS, topics.sequencer.waitlist.replace)
    return TopicsTree(topics, resources)


def _chunks_of(key: bytes, record: Record) -> Iterable[bytes]:
    from aspenfs.events.topics import rows

    return rows.digests(record.value) if key.startswith(rows.UPLOAD) else ()


def _essential() -> Sequence[bytes]:
    """Consumers must be able to drain a topic, and deleting messages may begin with a lower limit."""
    from aspenfs.events.topics import rows

    return rows.CLOCK, rows.NODE, rows.TOPIC, rows.GROUP, rows.NOTES


def _control(resources: Resources, tree: TopicsTree) -> Mapping[str, Command]:
    from aspenfs.runtime.methods.topics import topic_commands

    return topic_commands(tree.topics)


def _routes(resources: Resources, tree: TopicsTree) -> Sequence[BaseRoute]:
    from aspenfs.runtime.pages.route import SectionRoute

    def add_to(site: Site) -> None:
        from aspenfs.runtime.topic_pages import section
        from aspenfs.views.secrets.tree import SecretsTree

        secrets = resources.trees["secrets"]
        assert isinstance(secrets, SecretsTree)
        section.add_to(site, tree.topics, secrets.core)

    return [SectionRoute(add_to)]


async def _run(resources: Resources, tree: TopicsTree) -> None:
    import logging

    import trio

    from aspenfs.events.topics.upkeep import Upkeep

    log = logging.getLogger(__name__)
    upkeep = Upkeep(tree.topics, lambda error: log.debug("topics: upkeep waits: %s", error))
    while True:
        try:
            await upkeep.run()
        except Exception:
            log.exception("topics: upkeep failed, and starts again in a minute")
            await trio.sleep(60)


def _check(state: Scannable) -> list[Problem]:
    from aspenfs.events.topics.checking import faults
    from aspenfs.filesystem.check import Problem

    return [Problem(where, text, None) for where, text in faults(state)]


def _figures(tree: TopicsTree) -> Mapping[str, int]:
    from aspenfs import errors

    try:
        return tree.topics.figures()
    except (errors.Corrupt, errors.Diverged):  # the status must be there to report just that
        return {}


def _monitor(resources: Resources, tree: TopicsTree) -> Monitor:
    from aspenfs.trees.topics_monitor import TopicsMonitor

    return TopicsMonitor(tree.topics, resources.clock)


TREE: Final = TreeRecord(
    name="topics",
    make=_make,
    chunks={b"q/": _chunks_of},
    commands={"topic": ("aspenfs.cli.topic", "topic", "Messages and their consumers: publish, consume.")},
    essential=_essential,
    control=_control,
    run=_run,
    routes=_routes,
    check=_check,
    figures=_figures,
    monitor=_monitor,
)
