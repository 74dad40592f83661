"""Evaluates a command that deletes or compares thousands of keys in a thread, while the loop serves reads.

The thread reads a copy of the state, and changes nothing. So reads see the revision before the command until
its outcome is accepted, in one step. Later commands must wait for that: a single node holds them back in
`store/writer.py`, and a cluster's member stops applying its log in `driver.py`.
"""

import threading
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

import lmdb
import trio

from aspenfs import errors
from aspenfs.cluster.state import longkeys
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.read_view import ReadView
from aspenfs.state_machine import records
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.state import Outcome, first_keys
from aspenfs.state_machine.types import Record

_TURN_S: Final = 0.005  # for which the thread and the loop have the interpreter in turn


class _ViewState:
    """A read view as a `Listable`."""

    def __init__(self, view: ReadView) -> None:
        self._view = view
        self.get = view.get

    def items(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
        walk = longkeys.backward if reverse else longkeys.forward
        view = self._view
        return ((key, records.unpack(raw)) for key, raw in walk(view.txn, view.databases, start, end or None))

    heads = items

    def keys(self, start: bytes, end: bytes, limit: int) -> tuple[Collection[bytes], bytes]:
        return first_keys((key for key, _ in self.items(start, end)), end, limit)


async def evaluate_in_thread(engine: Engine, state: StateDb, command: Command) -> Outcome | None:
    """Returns the outcome of `command` as the entry after the engine's revision at the call. Returns None if
    the state cannot be read, which an ordinary evaluation then reports.
    """
    ended = threading.Event()

    def evaluate() -> Outcome:
        try:
            return fork.prepare_large(command)
        finally:
            ended.set()

    async def take_turns() -> None:
        """Blocks the event loop half of the time, so that the thread gets the interpreter.

        LMDB releases the interpreter at each row, so a busy loop would starve the thread.
        """
        while not ended.wait(_TURN_S):  # noqa: ASYNC110 – it blocks the loop on purpose
            await trio.sleep(_TURN_S)

    outcome = None
    with suppress(errors.StorageError), state.read_view() as view:
        fork = engine.fork(_ViewState(view))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_turns)
            with suppress(errors.StorageError, lmdb.Error):
                outcome = await trio.to_thread.run_sync(evaluate, limiter=trio.CapacityLimiter(1))
    return outcome
