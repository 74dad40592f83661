"""Unseals the secrets when a node starts with the mount option `unseal=FILE`.

The file is tried once this node has the current state, so that a new opener works and a removed one does not.
Without a majority, it is tried against the node's own copy. After a failure it is retried whenever the file
or the openers change, until the node has been unsealed once: a later `aspen secrets seal` is not undone.

The file's format is in `files.py` and `features/access/core/seal/unseal_file.py`.
"""

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.seal.unseal_file import open_by_file
from aspenfs.limits import UNSEAL_MAJORITY_S
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.state_machine.store import Store

log = logging.getLogger(__name__)

LOOK_S: Final = 1.0  # between two looks at the file after a failure
_HANG_S: Final = 10.0  # for which the mount command waits for the file's disk
_PAUSE_S: Final = 0.1  # after a read that found no majority
_NO_MAJORITY: Final = f"no quorum of the voters has answered in {UNSEAL_MAJORITY_S} s"


class AutoUnseal:
    """The startup task of secrets/ that unseals with the file at `path`, and reports a failure as a
    problem.
    """

    def __init__(self, core: AccessCore, store: Store, path: str) -> None:
        self._core = core
        self._store = store
        self._path = path
        self._settled = trio.Event()
        self._has_majority = False
        self._seal = core.seal
        self._checked: object = None  # the inputs of the last `check`

    async def run(self) -> None:
        """Tries the file until the node is unsealed in any way, or is sealed by a request."""
        seal = self._seal
        self._checked = None
        with trio.move_on_after(UNSEAL_MAJORITY_S):
            await self._wait_for_majority()
        if not self._has_majority and not self._has_secrets():
            self._seal.file_failure = _NO_MAJORITY  # the others may have secrets, so none are made here
            self._settled.set()
            await self._wait_for_majority()
        tried: object = None  # the inputs of the last attempt, unless its failure was transient
        while not (seal.is_open or seal.is_sealed_by_request):
            inputs = await self._inputs()
            if self._seal.is_open:  # meanwhile
                break
            # Shares that somebody is entering must not be mixed with the key of a file.
            may_try = inputs != tried and not seal.keys.progress
            if may_try and (tried is None or self._has_secrets()):
                if await self._try():
                    tried = inputs
                    continue
                tried = None
            self._settled.set()
            await trio.sleep(LOOK_S)
        self._seal.file_failure = ""
        self._settled.set()

    async def check(self) -> None:
        """Notes whether the file would unseal this unsealed node at its next start."""

        def look() -> tuple[object, bool]:
            return self._file_identity(), os.path.isfile(self._path)

        file, is_regular = await trio.to_thread.run_sync(look, abandon_on_cancel=True)
        is_pipe = file is not None and not is_regular  # it would block the key process
        if is_pipe:
            return
        inputs = (self._seal.config, file)
        if inputs != self._checked:
            try:
                await self._seal.check_file(self._path)
                self._seal.file_warning = ""
            except errors.Sealed:
                return
            except errors.AspenError as refusal:
                self._seal.file_warning = str(refusal)
            self._checked = inputs

    async def ready(self) -> str:
        """Waits until the node is unsealed or the first attempt has failed. Returns a warning, or ""."""
        await self._settled.wait()
        if problem := self.problem():
            return f"{problem.cause}: {problem.advice}"
        # A mount that has waited for its quorum at a boot asks long after the attempt.
        has_majority = self._has_majority or self._store.is_current()
        return "" if has_majority else f"{_NO_MAJORITY}: the secrets are unsealed, but reads need one"

    def problem(self) -> ClusterProblem | None:
        if not self._seal.file_failure or self._seal.is_open:
            return None
        if self._seal.file_failure == _NO_MAJORITY:
            advice = "start the other nodes; the file is tried again then"
        elif self._has_secrets():
            advice = (
                "copy the file from another host or correct it; or run `aspen secrets unseal`, and "
                f"then `aspen secrets opener add NEW_NAME {self._path}`"
            )
        else:
            advice = (
                "run `aspen secrets init --output FILE`, then "
                f"`aspen secrets opener add NAME {self._path}`; if "
                "there were secrets before, restore a backup instead"
            )
        if self._seal.file_failure != _NO_MAJORITY:
            advice += "; `aspen restart -o unseal=` restarts without the file"
        return conditions.UNSEAL_FAILED(
            f"the secrets are sealed: unseal={self._path} has failed: {self._seal.file_failure}", advice
        )

    def figures(self) -> Mapping[str, int]:
        return {"unseal_failed": int(self.problem() is not None)}

    async def _wait_for_majority(self) -> None:
        while not self._has_majority:
            try:
                await self._store.barrier()
                self._has_majority = True
            except errors.AspenError:
                await trio.sleep(_PAUSE_S)

    async def _try(self) -> bool:
        """Makes one attempt. Returns False after a transient failure, when the same file should be tried
        again.
        """
        try:
            async with self._seal.keys.opening:
                if self._seal.is_sealed_by_request:  # while this attempt waited
                    return True
                if not self._seal.is_open:  # an init may have come first
                    await open_by_file(self._core, self._path)
        except errors.AspenError as error:
            if self._seal.is_open:
                log.warning(
                    "the secrets are initialized, but %s was applied only in part: %s", self._path, error
                )
            elif self._seal.file_failure != str(error):
                log.warning("the secrets stay sealed: %s; next step: `aspen secrets unseal`", error)
            self._seal.file_failure = str(error)
            is_transient = isinstance(error, errors.ClusterError | errors.NoSpace | errors.Sealed)
            return not is_transient
        log.info("the secrets are open")
        return True

    def _has_secrets(self) -> bool:
        with suppress(errors.Corrupt, errors.Diverged):
            return self._seal.config is not None
        return False

    async def _inputs(self) -> object:
        """Returns the seal configuration and the file's identity. A failed attempt is repeated when these
        change.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_hang)
            # In a thread: its disk may hang, and release 0.3.0 accepted a file that this daemon serves.
            file = await trio.to_thread.run_sync(self._file_identity, abandon_on_cancel=True)
            nursery.cancel_scope.cancel()
        config = None
        with suppress(errors.Corrupt, errors.Diverged):
            config = self._seal.config
        return config, file

    async def _report_hang(self) -> None:
        await trio.sleep(_HANG_S)
        self._seal.file_failure = self._seal.file_failure or "its file system does not respond"
        self._settled.set()

    def _file_identity(self) -> object:
        with suppress(OSError):
            status = os.stat(self._path)
            return status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
        return None
