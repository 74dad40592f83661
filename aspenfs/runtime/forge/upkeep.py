"""The forge's background work: one node packs and collects for all, and each node runs its own mirrors."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import trio

from aspenfs import errors
from aspenfs.forge.collection import SECOND_NS
from aspenfs.forge.forge import Forge
from aspenfs.forge.repository import Repository
from aspenfs.runtime.forge import mirroring
from aspenfs.runtime.forge.collecting import collect, is_collection_due, remove_leftovers
from aspenfs.runtime.forge.host import GitHost
from aspenfs.runtime.forge.packing import is_merge_due, merge
from aspenfs.runtime.forge.service import Service

log = logging.getLogger(__name__)

LOOK_S: Final = 60  # between two turns
RETRY_NS: Final = 3600 * SECOND_NS  # after the start of a run that has failed, or still runs on another host


async def run(service: Service) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_run_mirrors, service)
        while True:
            await trio.sleep(LOOK_S)
            if service.resources.volume.replicas.removes_rows:
                with _logged("repositories"):
                    await take_turn(service.forge, service.host)


async def take_turn(forge: Forge, host: GitHost) -> None:
    """Does what is due in each repository, whatever fails in another one."""
    with _logged("deleted repositories"):
        await forge.sweep_deleted()
    for name in forge.names():
        await trio.lowlevel.checkpoint()
        with _logged(name):
            async with host.packing:
                await _tend(forge, host, forge.find(name))


async def _tend(forge: Forge, host: GitHost, repository: Repository) -> None:
    now_ns = forge.clock.time_ns()
    await remove_leftovers(repository, now_ns)
    if abs(now_ns - repository.collection.read()[0].began_ns) < RETRY_NS:
        return
    if is_collection_due(repository, now_ns):
        await collect(repository, host.directory, forge.clock)
    elif is_merge_due(repository):
        turn = await repository.collection.begin(now_ns)
        await merge(repository, turn, host.directory, forge.clock)
        await turn.end()


async def _run_mirrors(service: Service) -> None:
    """Each mirror has a task of its own, so a remote that hangs delays no other."""
    forge, running = service.forge, set[bytes]()

    async def update(identity: bytes) -> None:
        with _logged("a mirror"):
            await mirroring.update(forge, service.host, forge.by_id(identity))
        running.remove(identity)

    async with trio.open_nursery() as nursery:
        while True:
            await trio.sleep(mirroring.EVERY_S_MIN)
            with _logged("mirrors"):
                for identity in mirroring.due(forge):
                    if identity not in running and len(running) < mirroring.AT_ONCE_MAX:
                        running.add(identity)
                        nursery.start_soon(update, identity)


@contextmanager
def _logged(what: str) -> Iterator[None]:
    try:
        yield
    except (errors.Conflict, errors.Stale, errors.NotFound, errors.ClusterError) as error:
        log.info("upkeep of %s put off: %s", what, error)
    except errors.AspenError as error:
        log.warning("upkeep of %s failed: %s", what, error)
    except Exception:
        log.exception("upkeep of %s failed", what)
