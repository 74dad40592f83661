"""Tracks whether a node's store may serve: it is sound, in quarantine, or stopped.

    sound <--> quarantine      the state is bad, until another node's state replaces it
      `-----------`--> stopped     permanently: by a failure, or by `close`

This module defines the error that callers get in each condition. A full disk is handled in `disk_space.py`,
and the effect of a quarantine on the replica in `replacement.py`.
"""

import logging
from collections.abc import Callable

import trio

from aspenfs.cluster.state.quarantine import OWN_ROWS, StateQuarantine
from aspenfs.errors import AspenError, Closed, StorageError
from aspenfs.state_machine.engine import Engine

logger = logging.getLogger(__name__)


class StoreHealth:
    """The condition of one store. All methods belong to the loop's thread."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._changed = trio.Event()
        self.failure: AspenError | None = None
        self.quarantine: StateQuarantine | None = None
        self.is_sound = True  # neither of the two; a field, because every read tests it
        self.stopped: list[Callable[[AspenError], object]] = []  # called with `failure` when it is set

    @property
    def is_closed(self) -> bool:
        return isinstance(self.failure, Closed)

    def check_not_stopped(self) -> None:
        """Raises the error that stopped the store, if any."""
        if self.failure is not None:
            raise self.failure.with_traceback(None)

    def check_sound(self, key: bytes = b"") -> None:
        """Raises the error that stopped the store, or Diverged in quarantine unless `key` is in OWN_ROWS."""
        self.check_not_stopped()
        if self.quarantine is not None and not key.startswith(OWN_ROWS):
            raise self.quarantine.error()

    def fail(self, error: BaseException) -> None:
        """Stops the store after a disk fault or a bug, so that nothing builds on it. Only the first error is
        kept.
        """
        if self.failure is not None:
            return
        if isinstance(error, AspenError):
            logger.error("revision=%d stopping the store: %s", self._engine.revision, error)
            failure = error
        else:
            logger.error("revision=%d stopping the store", self._engine.revision, exc_info=error)
            failure = StorageError(f"the store has stopped: {error!r}")
            failure.__cause__ = error
        self._stop(failure)

    def close(self) -> None:
        """Stops the store with Closed, also after a failure."""
        self._stop(Closed("the store is closed"))

    def _stop(self, failure: AspenError) -> None:
        self.failure = failure
        self._note_change()
        self._engine.close(failure)
        for callback in self.stopped:
            callback(failure)

    def begin_quarantine(self, marker: StateQuarantine) -> None:
        self.quarantine = marker
        self._note_change()

    def end_quarantine(self) -> None:
        self.quarantine = None
        self._note_change()

    def _note_change(self) -> None:
        self.is_sound = self.failure is None and self.quarantine is None
        self._changed.set()
        self._changed = trio.Event()

    async def wait_stopped(self) -> None:
        while self.failure is None:
            await self._changed.wait()

    async def wait_quarantined(self) -> None:
        while self.quarantine is None:
            await self._changed.wait()

    async def wait_recovered(self) -> None:
        """Returns when the store is not in quarantine, or has stopped."""
        while self.quarantine is not None and self.failure is None:
            await self._changed.wait()
