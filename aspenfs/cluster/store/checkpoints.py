"""Computes digests of this node's state at checkpoints, in the background.

At a checkpoint the applier ends its batch, a read view pins that state, and a thread reads it slowly. So
every node digests the state of exactly the same entry, as read from its database. That reveals disk faults,
database bugs and nondeterministic evaluation.

A read view keeps pages from being reused, and the file never shrinks. So the thread speeds up when the file
grows, and gives up before it grows too much.

`divergence.py` compares the digests, and `cluster/transfer/blocks.py` defines them. Methods run in the loop's
thread unless they say otherwise.
"""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, NamedTuple

import trio

from aspenfs.cluster.state.applier import Applier
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.transfer.blocks import StateDigest, digest_of
from aspenfs.errors import Closed, Corrupt
from aspenfs.limits import (
    DIGEST_AGE_MAX_S,
    DIGEST_GROWTH_BYTES_MAX,
    DIGEST_HURRY_BYTES,
    DIGEST_HURRY_PERCENT,
    DIGEST_PERCENT,
    TRANSFER_FREE_BYTES_MIN,
)

logger = logging.getLogger(__name__)

UNREADABLE: Final = b""  # in the place of a digest

_REPLACED: Final = "another state took its place"
_PAUSE_SECONDS_MAX: Final = 1.0
_KEPT: Final = 4  # digests, the newest ones


class CheckpointDigest(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    digest: bytes  # of all rows, or UNREADABLE
    rows: int
    cpu_s: float  # that it took


class Checkpoints:
    """A background task that digests the state at each checkpoint, and keeps the latest digests."""

    def __init__(
        self,
        state: StateDb,
        applier: Applier,
        free_bytes: Callable[[], int],
        *,
        percent: float = DIGEST_PERCENT,
        poll_s: float = 1.0,
    ) -> None:
        """A digest uses `percent` of one core. Its limits on time and space are checked every `poll_s`."""
        self._state = state
        self._applier = applier
        self._free_bytes = free_bytes
        self._percent = percent
        self._poll_s = poll_s
        self.digested: list[Callable[[CheckpointDigest], object]] = []  # called with each new one
        self._digests: dict[int, CheckpointDigest] = {}  # by index: the last _KEPT
        self._missed: dict[int, str] = {}  # checkpoints without a digest, and why
        self._next: _Pin | None = None  # waits to be digested
        self._walked: _Pin | None = None  # is being digested by the thread
        self._came = trio.Event()  # set with `_next`
        self._token: trio.lowlevel.TrioToken | None = None
        self._running = False
        self._generation = 0  # incremented when the state is replaced

    async def run(self) -> None:
        """Digests the state at each checkpoint, until cancelled."""
        self._token = trio.lowlevel.current_trio_token()
        self._running = True
        self._applier.at_checkpoint.append(self._reached)
        try:
            while True:
                await self._came.wait()
                self._came = trio.Event()
                pin, self._next = self._next, None
                if pin is not None:
                    await self._walk(pin)
        finally:
            self._running = False
            self._applier.at_checkpoint.remove(self._reached)
            self._drop_next("this node stops")

    def find(self, index: int) -> CheckpointDigest | str | None:
        """Returns the digest at checkpoint `index`, or the reason why there is none, or None if pending."""
        outcome = self._digests.get(index) or self._missed.get(index)
        pinned = any(pin is not None and pin.index == index for pin in (self._walked, self._next))
        if outcome is None and not pinned and self._applier.reported_index >= index:
            return "it did not look at its state there"
        return outcome

    def hurry(self, index: int) -> None:
        """Speeds up the digest for checkpoint `index`, because a caller is waiting for it."""
        for pin in (self._walked, self._next):
            if pin is not None and pin.index == index:
                pin.hurry()

    def forget(self) -> None:
        """Drops all digests and walks: the state has been replaced."""
        self._generation += 1
        self._digests.clear()
        self._drop_next(_REPLACED)
        if self._walked is not None:
            self._walked.give_up(_REPLACED)

    # --- pinning ---

    def _reached(self, index: int) -> None:
        """Pins the state at a checkpoint. Runs in the applier's thread, right after that batch."""
        assert self._token is not None
        try:
            pin = _Pin(self._state, index, self._percent)
        except Closed:
            return
        try:
            self._token.run_sync_soon(self._take, pin)
        except trio.RunFinishedError:
            pin.end()

    def _take(self, pin: _Pin) -> None:
        """Queues a pin for `run`, in place of the earlier ones."""
        if not self._running:
            pin.end()
            return
        # A comparison requests only the newest checkpoint.
        self._drop_next("a later one came")
        if self._walked is not None:
            self._walked.give_up("a later one came")
        self._next = pin
        pin.began_s = trio.current_time()
        self._came.set()

    def _drop_next(self, why: str) -> None:
        pin, self._next = self._next, None
        if pin is not None:
            pin.end()
            self._miss(pin.index, why)

    # --- walking ---

    async def _walk(self, pin: _Pin) -> None:
        self._walked = pin
        generation = self._generation
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._enforce_bounds, pin)
                digest = await trio.to_thread.run_sync(pin.walk)
                nursery.cancel_scope.cancel()
        finally:
            self._walked = None
            pin.end()
        if digest is None or generation != self._generation:
            self._miss(pin.index, pin.why if digest is None else _REPLACED)
            return
        self._digests[pin.index] = digest
        while len(self._digests) > _KEPT:
            del self._digests[next(iter(self._digests))]
        logger.info(
            "index=%d state digest=%s rows=%d cpu_ms=%d",
            digest.index,
            digest.digest.hex()[:16],
            digest.rows,
            digest.cpu_s * 1000,
        )
        for callback in self.digested:
            callback(digest)

    async def _enforce_bounds(self, pin: _Pin) -> None:
        """Hurries or aborts the walk of `pin` when it costs too much space or time, until cancelled."""
        try:
            while True:
                await trio.sleep(self._poll_s)
                grown = self._state.size_bytes() - pin.file_bytes
                if grown > DIGEST_GROWTH_BYTES_MAX:
                    pin.give_up(f"the state's file grew by {grown} bytes meanwhile")
                elif trio.current_time() - pin.began_s > DIGEST_AGE_MAX_S:
                    pin.give_up(f"it took more than {DIGEST_AGE_MAX_S} s")
                elif self._free_bytes() < TRANSFER_FREE_BYTES_MIN:
                    pin.give_up("the disk is nearly full")
                elif grown > DIGEST_HURRY_BYTES:
                    pin.hurry()
        finally:
            pin.give_up("this node stops")  # of no effect on a walk that has ended

    def _miss(self, index: int, why: str) -> None:
        """Records why the checkpoint `index` has no digest."""
        logger.info("index=%d state without a digest: %s", index, why)
        self._missed[index] = why
        while len(self._missed) > _KEPT:
            del self._missed[next(iter(self._missed))]


class _GivenUp(Exception):
    """Aborts a walk."""


class _Pin:
    """A read view of the state at one checkpoint, opened in the applier's thread and digested in another."""

    def __init__(self, state: StateDb, index: int, percent: float) -> None:
        self.index = index
        self._percent = percent
        self._stack = ExitStack()
        self._read_view = self._stack.enter_context(state.read_view())
        assert self._read_view.applied_index == index, "a batch that does not end at the checkpoint"
        self.file_bytes = state.size_bytes()
        self.began_s = 0.0
        self.why = ""  # the reason for giving up, if any
        self._stop = threading.Event()
        self._resumed_s = 0.0  # of the thread's time

    def hurry(self) -> None:
        self._percent = DIGEST_HURRY_PERCENT

    def give_up(self, why: str) -> None:
        self.why = self.why or why
        self._stop.set()

    def end(self) -> None:
        self._stack.close()

    def walk(self) -> CheckpointDigest | None:
        """Computes the digest, in a worker thread. Returns None if it was given up."""
        began_s = self._resumed_s = time.thread_time()
        try:
            state_digest = digest_of(self._read_view, self._pause)
        except _GivenUp:
            return None
        except Corrupt as error:
            logger.error("index=%d the state cannot be read: %s", self.index, error)
            state_digest = StateDigest(self.index, UNREADABLE, 0)
        except Exception:
            # An unreadable state differs from the other members', whatever the cause.
            logger.exception("index=%d the state cannot be read", self.index)
            state_digest = StateDigest(self.index, UNREADABLE, 0)
        return CheckpointDigest(
            self.index, state_digest.digest, state_digest.rows, time.thread_time() - began_s
        )

    def _pause(self) -> None:
        """Throttles the digest by sleeping in proportion to the CPU time used since the last pause.

        A lower thread priority would not do: the thread could lose the CPU while it holds the GIL, and stall
        the loop.
        """
        if self._stop.is_set():
            raise _GivenUp
        worked_s = time.thread_time() - self._resumed_s
        self._stop.wait(min(worked_s * (100 - self._percent) / self._percent, _PAUSE_SECONDS_MAX))
        self._resumed_s = time.thread_time()
