"""The forge's background work, which one node does for all."""

import logging
from typing import Final

import trio

from aspenfs import errors
from aspenfs.runtime.forge.packing import is_due, pack_anew
from aspenfs.runtime.forge.service import Service

log = logging.getLogger(__name__)

LOOK_S: Final = 60  # between two looks whether a repository has become many packs


async def run(service: Service) -> None:
    while True:
        await trio.sleep(LOOK_S)
        if service.resources.volume.replicas.removes_rows:
            await _take_turn(service)


async def _take_turn(service: Service) -> None:
    """Packs what has become many packs, and removes what is left of deleted repositories."""
    forge = service.forge
    try:
        await forge.sweep_deleted()
        for name in forge.names():
            repository = forge.find(name)
            if is_due(repository):
                await pack_anew(repository, service.host.git, forge.clock.time_ns())
    except errors.AspenError as error:
        log.warning("forge: left to the next turn: %s", error)
