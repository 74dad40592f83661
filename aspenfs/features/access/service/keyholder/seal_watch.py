"""Keeps this node's seal in step with the cluster, also while no request arrives.

A removed member seals itself. So does a member that has missed a replacement of the root key, which then
tries its `unseal=FILE` again, like one whose key process has died. An unsealed member checks that the file
would work at its next start.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.keyholder.auto_unseal import AutoUnseal
from aspenfs.host.loop.shared_timer import poll

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0
CHECK_FILE_S: Final = 4.0


async def seal_when_removed(core: AccessCore, is_removed: Callable[[], bool]) -> None:
    while True:
        with suppress(errors.Corrupt, errors.Diverged):  # such a state serves no secret either
            if is_removed():
                break
        await poll(LOOK_S)
    core.seal.note_removal()
    if core.seal.is_open:
        log.info("the secrets are sealed, since this node was removed from the cluster")
    await core.close()


async def follow_root_key(core: AccessCore, unseal_file: str | None) -> None:
    unseal = None if unseal_file is None else AutoUnseal(core, core.store, unseal_file)
    async with trio.open_nursery() as nursery:
        if unseal is not None:
            nursery.start_soon(_check_file, core, unseal)  # apart, since the file's disk may hang
        while True:
            await poll(LOOK_S)
            with suppress(errors.Sealed, errors.Corrupt, errors.Diverged):
                await core.seal.follow_root()
            needs_file = await core.seal.notice_loss() or core.seal.is_outdated
            if needs_file and unseal is not None:
                await unseal.run()


async def _check_file(core: AccessCore, unseal: AutoUnseal) -> None:
    while True:
        await poll(CHECK_FILE_S)
        if core.seal.is_open:
            with suppress(errors.Corrupt, errors.Diverged):
                await unseal.check()
