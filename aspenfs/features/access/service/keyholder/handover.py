"""Keeps the secrets open when a successor replaces the daemon.

The old key process writes the root key into a socket pair, whose other end goes through the keeper and the
successor to the new key process. After a crash there is no such socket, and only `unseal=FILE` opens the
secrets. The message's format is in `process.py`.

The new key process reads the message with MSG_PEEK, so it is still there if this successor fails to start. It
opens the keyring that the store has now, so a rotation during the pause counts. The message is used only if
the ledger says that the secrets were open, so a later seal counts too.

A release must read the formats of the releases from which it takes over. An unknown format, like any other
failure, leaves the secrets sealed, with a warning.
"""

import logging
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.core.logins import lockout
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.features.access.service.keyholder.auto_unseal import AutoUnseal
from aspenfs.features.access.service.keyholder.frames import Descriptor
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.seams import Succession

log = logging.getLogger(__name__)

DESCRIPTOR: Final = "secrets"  # its name for the keeper, in all releases
# Both waits lengthen the pause of the mount, so they are short.
_MAJORITY_S: Final = 1.0  # for a majority; the successor has waited for one already
_FILE_S: Final = 1.0  # for the file system of the unseal file
_SEALED: Final = (
    "the secrets are sealed, since their keys were lost with the previous daemon: run `aspen secrets unseal`"
)


async def hand_over(core: AccessCore, succession: Succession) -> None:
    """Leaves the root key to the successor if the secrets are open. They stay open in this daemon."""
    if core.seal.is_open:
        with trio.move_on_after(_MAJORITY_S), suppress(errors.AspenError):
            for _, lockouts in await lockout.of_mounts(core.opened().mounts):  # a new one is only in memory
                await lockouts.save()
        writing, reading = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with writing, reading, _attempt(core, "sys/handover"):
            await core.seal.keys.ask("hand_over", Descriptor(writing.fileno()))
            succession.leave(DESCRIPTOR, reading.fileno())


async def take_over(core: AccessCore, succession: Succession, unseal_file: str | None) -> None:
    """Opens the secrets if the previous daemon had them open: by the key that it has left, or else by
    `unseal_file`. Then it admits requests. A failure is logged.
    """
    seal = core.seal
    descriptor = succession.take(DESCRIPTOR)
    try:
        if seal.was_open and descriptor is not None:
            with _attempt(core, "sys/takeover"):
                await seal.unseal_by_handover(Descriptor(descriptor))
        if seal.was_open and not seal.is_open and unseal_file is not None:
            with suppress(errors.AspenError, OSError):  # `AutoUnseal` tries again, and reports it
                with trio.move_on_after(_MAJORITY_S) as waiting:
                    await core.store.barrier()  # an opener may have been removed
                    # The key process would wait for ever for a file on a hung disk, or on this paused mount.
                    waiting.deadline += _FILE_S
                    await trio.to_thread.run_sync(os.statvfs, unseal_file, abandon_on_cancel=True)
                if not waiting.cancelled_caught and seal.config is not None:
                    await seal.unseal_by_file(unseal_file)
    finally:
        if descriptor is not None:
            os.close(descriptor)
        seal.end_takeover()


@contextmanager
def _attempt(core: AccessCore, path: str) -> Iterator[None]:
    """Logs an error of the block in place of raising it, and audits the outcome under `path`.

    A full audit trail does not stop the handover: it makes every access to a secret fail anyway.
    """
    result = OK
    try:
        yield
    except errors.AspenError as error:
        result = type(error).__name__
        log.warning("the keys of the secrets are not handed over: %s", error)
    with suppress(errors.AspenError):
        core.audit.check_room()
        ids = os.geteuid(), os.getegid(), os.getpid()
        core.audit.write(AuditRecord("update", path, result, 0, core.store.revision, *ids))


class SecretsStartup:
    """The `Startup` of secrets/. It runs `unseal` unless the secrets are open already or were
    sealed by a request, and warns if a takeover has left them sealed.
    """

    def __init__(self, seal: Seal, unseal: AutoUnseal | None) -> None:
        self._seal = seal
        self._unseal = unseal

    @cached_property
    def _needed(self) -> AutoUnseal | None:
        """`unseal` if it has to run. It is first read after `take_over`."""
        return None if self._seal.is_open or self._seal.is_sealed_by_request else self._unseal

    async def run(self) -> None:
        if self._needed is not None:
            await self._needed.run()

    async def ready(self) -> str:
        if self._needed is not None:
            return await self._needed.ready() or self._seal.keys.swap_warning
        if self._seal.is_open or not self._seal.was_open:
            return ""
        self._seal.forget_open()  # later restarts lose nothing
        log.warning("%s", _SEALED)
        return _SEALED

    def problem(self) -> ClusterProblem | None:
        return None if self._unseal is None else self._unseal.problem()

    def figures(self) -> Mapping[str, int]:
        return {} if self._unseal is None else self._unseal.figures()
