"""The forge's background tasks: one node repacks and collects garbage for all, and each runs its
own mirrors.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.objects.gc_state import SECOND_NS
from aspenfs.features.forge.core.policy import GIT
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service import mirrors
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.git.garbage_collection import (
    collect,
    collect_lfs,
    is_collection_due,
    remove_leftovers,
    time_to_keep_ns,
)
from aspenfs.features.forge.service.git.repack import PACKS_MAX, count_small_packs, is_merge_due, merge
from aspenfs.features.forge.service.host import GitHost
from aspenfs.host.loop import recurring
from aspenfs.host.loop.shared_timer import poll
from aspenfs.state_machine.clocks.cluster_time import run_deletions

log = logging.getLogger(__name__)

INTERVAL_S: Final = 60  # between two turns
BUSY_PACKS_MAX: Final = 2 * PACKS_MAX  # more small packs do not wait for the next turn
_PUSHES_S: Final = 1.0
RETRY_NS: Final = 3600 * SECOND_NS  # after the start of a run that has failed, or still runs on another host


async def run(service: ForgeService) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_mirrors, service)
        nursery.start_soon(_follow_pushes, service)
        await recurring.FORGE.repeat(INTERVAL_S, partial(_take_turn, service))


async def _take_turn(service: ForgeService) -> None:
    if service.resources.chunks.replicas.removes_rows:
        # Only the leader, or a node alone, gets here.
        with _logged("repositories"):
            await maintain_repositories(service.forge, service.host)
    else:
        recurring.FORGE.keep_only()


async def maintain_repositories(forge: Forge, host: GitHost) -> None:
    """Runs the cleanup, repacking and gc that are due in each repository. One failure does not stop
    the rest.
    """
    with _logged("deleted repositories"):
        await run_deletions(forge.clock, forge.sweep_deleted)
    recurring.FORGE.keep_only(names := await forge.all_names())
    for name in names:
        await trio.lowlevel.checkpoint()
        with _logged(name, name):
            async with host.packing:
                await _maintain(forge, host, forge.find(name))


async def _follow_pushes(service: ForgeService) -> None:
    forge = service.forge
    while True:
        await poll(_PUSHES_S, lambda: forge.with_new_packs)
        if service.resources.chunks.replicas.removes_rows:
            await maintain_busy_repositories(forge, service.host)
        else:
            forge.with_new_packs.clear()


async def maintain_busy_repositories(forge: Forge, host: GitHost) -> None:
    """Maintains the repositories that have just received many packs."""
    pushed = forge.with_new_packs
    forge.with_new_packs = set()
    for identity in pushed:
        async with host.packing:
            with _logged("a repository", "after a push"), suppress(errors.Stale):  # it was deleted
                if count_small_packs(repository := forge.by_id(identity)) > BUSY_PACKS_MAX:
                    with _logged(repository.settings.name, repository.settings.name):
                        await _maintain(forge, host, forge.find(repository.settings.name))


async def _maintain(forge: Forge, host: GitHost, repository: Repository) -> None:
    if repository.settings.kind != GIT:
        return
    await run_deletions(forge.clock, lambda: remove_leftovers(repository, forge.clock.time_ns()))
    now_ns = forge.clock.time_ns()
    gc_state, _ = repository.collection.read()
    if abs(now_ns - gc_state.began_ns) < RETRY_NS:
        return
    has_collected = await run_deletions(forge.clock, partial(_collect_if_due, forge, host, repository))
    if not has_collected and is_merge_due(repository):
        turn = await repository.collection.begin(now_ns)
        await merge(repository, turn, host.directory, forge.clock)
        await turn.end()
    recurring.FORGE.succeeded(repository.settings.name)


async def _collect_if_due(forge: Forge, host: GitHost, repository: Repository) -> bool:
    if not is_collection_due(repository, forge.clock.time_ns()):
        return False
    await collect(repository, host.directory, forge.clock)
    await collect_lfs(repository, host.git, forge.clock, time_to_keep_ns(repository))
    return True


async def _run_mirrors(service: ForgeService) -> None:
    """Updates this node's due mirrors, each in its own task, so that a hanging remote delays no other."""
    forge = service.forge
    running = set[bytes]()

    async def update(identity: bytes) -> None:
        with _logged("a mirror", mirrors.task_part(identity), recurring.MIRRORS):
            await mirrors.update(forge, service.host, forge.by_id(identity))
        running.remove(identity)

    async with trio.open_nursery() as nursery:
        while True:
            await trio.sleep(mirrors.EVERY_S_MIN)
            with _logged("mirrors", "the schedule", recurring.MIRRORS):
                recurring.MIRRORS.keep_only([*map(mirrors.task_part, mirrors.all_mirrors(forge))])
                for identity in mirrors.due_mirrors(forge):
                    if identity not in running and len(running) < mirrors.AT_ONCE_MAX:
                        running.add(identity)
                        nursery.start_soon(update, identity)


@contextmanager
def _logged(what: str, part: str = "", task: recurring.RecurringTask = recurring.FORGE) -> Iterator[None]:
    """Logs an error of the block and lets the caller go on. A failure is also recorded for `part` of `task`.

    A conflict, a deleted repository or trouble in the cluster only puts the work off, and is not recorded.
    """
    try:
        yield
    except (errors.Conflict, errors.Stale, errors.NotFound, errors.ClusterError) as error:
        log.info("maintenance of %s put off: %s", what, error)
    except errors.AspenError as error:
        log.warning("maintenance of %s failed: %s", what, error)
        task.failed(str(error), part)  # even a transient one: the next attempt may be an hour away
    except Exception as error:
        task.failed(error, part)
        log.exception("maintenance of %s failed", what)
