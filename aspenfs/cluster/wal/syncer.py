"""Group commit: one fdatasync makes the log durable for all waiting callers.

Belongs here: scheduling syncs, their hooks, reporting their results to the loop. Not here: committing
(`cluster/consensus/driver.py`), the sync itself (`log.py`), syncing without a thread (`kernel_sync.py`).

A sync covers the entries accepted before its start; hooks first make their chunks durable. All requests
during a sync share the next one, so at most one sync is queued.

Normally the kernel syncs asynchronously. A thread syncs instead if the kernel cannot, and whenever the hooks
have work to do, because they block.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Protocol

from aspenfs.cluster.wal.kernel_sync import KernelSync
from aspenfs.cluster.wal.log import PendingSync, Wal
from aspenfs.errors import Busy, SyncFailed
from aspenfs.monitoring.histogram import Histogram

logger = logging.getLogger(__name__)

Hook = Callable[[], object]


class LoopToken(Protocol):
    """A thread's way to call into the loop; `trio.lowlevel.TrioToken` fits."""

    def run_sync_soon(self, sync_fn: Callable[..., object], *args: object) -> None: ...


class Syncer:
    """Runs the log's syncs as group commits. Methods belong to the loop's thread unless marked otherwise."""

    def __init__(
        self,
        wal: Wal,
        before: Sequence[Hook],
        synced: Callable[[int, int], object],
        failed: Callable[[BaseException], object],
        clock: Callable[[], int],
        ticket: Callable[[], int],
    ) -> None:
        """`before` are hooks that run ahead of each sync, in order.

        Two callbacks run in the loop's thread: `failed` with an error, and `synced` with the value of
        `ticket()` at the start of a sync and the index up to which the log is durable.
        """
        self._wal = wal
        self._before = before
        self._synced = synced
        self._failed = failed
        self._clock = clock
        self._ticket = ticket
        self._kernel: KernelSync | None = None
        self._hooks_due: Callable[[], bool] = lambda: bool(before)
        self._queue: SimpleQueue[bool] = SimpleQueue()  # for the thread: True asks for a sync, False stops it
        self._queued = 0  # syncs that the thread was asked for and has not reported
        self._requested = False  # a sync has been asked for, and has not begun
        self.busy = False  # a sync has been asked for or is under way
        self._loop: LoopToken | None = None
        self._accepts = False  # from `start` to `stop`
        self._thread: threading.Thread | None = None
        # The kernel's sync in flight, with the ticket and the time at its start.
        self._pending: tuple[PendingSync, int, int] | None = None
        self.syncs = 0
        self.last_ns = self.longest_ns = self.total_ns = 0
        self.durations = Histogram()

    def use_kernel(self, kernel: KernelSync | None, hooks_due: Callable[[], bool] | None) -> None:
        """Enables asynchronous syncs; call it before `start`.

        `hooks_due()` returns whether the hooks have work to do. Without it they always run.
        """
        self._kernel = kernel
        if hooks_due is not None:
            self._hooks_due = hooks_due

    def start(self, loop: LoopToken) -> None:
        self._loop = loop
        self._accepts = True
        self._thread = threading.Thread(target=self._run, args=(loop,), name="wal-sync", daemon=True)
        self._thread.start()
        if self._requested:
            self._begin()

    async def run(self) -> None:
        """Collects the results of the kernel's syncs. Run it between `start` and `stop`."""
        if self._kernel is not None:
            await self._kernel.run()

    @property
    def running(self) -> bool:
        return self._thread is not None

    def request(self) -> None:
        """Schedules a sync of everything written so far; not before `start`. Repeated calls are cheap."""
        if not self._requested:
            self._requested = self.busy = True
            if self._pending is None and self._accepts:
                self._begin()

    def _begin(self) -> None:
        """Starts the requested sync, in the kernel if possible, else in the thread."""
        if self._kernel is None or self._queued or self._hooks_due():
            self._ask_thread()
            return
        self._requested = False
        loop = self._loop
        assert loop is not None
        # Callbacks run in a later turn of the loop, never inside `request`.
        try:
            ticket = self._ticket()
            pending = self._wal.begin_sync()
        except SyncFailed as error:
            loop.run_sync_soon(self._failed, error)
            return
        except Busy:
            # The installation of a fetched state is syncing the log. The thread can wait for that to end.
            self._requested = True
            self._ask_thread()
            return
        if pending is None:  # everything is durable already
            self.busy = False
            loop.run_sync_soon(self._synced, ticket, self._wal.synced_index)
            return
        self._pending = pending, ticket, self._clock()
        try:
            self._kernel.start(pending.files, self._kernel_ended)  # type: ignore[arg-type]
        except (OverflowError, SystemError, ValueError) as error:
            logger.warning(
                "the kernel refused an asynchronous sync, so a thread syncs the log from now on: %s", error
            )
            self._kernel = None
            self._pending = None
            self._wal.abandon_sync()
            self.request()

    def _ask_thread(self) -> None:
        self._queued += 1
        self._queue.put(True)

    def _kernel_ended(self, error: OSError | None) -> None:
        """Completes an asynchronous sync and starts the next.

        It runs in the loop, or in the thread that calls `stop`.
        """
        assert self._pending is not None
        assert self._loop is not None
        pending, ticket, began = self._pending
        self._pending = None
        self._count(began)
        try:
            index = self._wal.end_sync(pending, error)
        except SyncFailed as failure:
            self._loop.run_sync_soon(self._failed, failure)
            return
        self.busy = self._requested
        if self._accepts:
            if self._requested:
                self._begin()  # before `_synced`, so that the disk works while that runs
            self._synced(ticket, index)
        self._wal.mark_synced()

    def _count(self, began: int) -> None:
        self.last_ns = self._clock() - began
        self.longest_ns = max(self.longest_ns, self.last_ns)
        self.total_ns += self.last_ns
        self.syncs += 1
        self.durations.note(self.last_ns)

    def stop(self) -> None:
        """Waits for the sync in flight and stops the thread. Call it after `run` has ended. Idempotent."""
        if self._thread is not None:
            self._accepts = False
            if self._kernel is not None:
                self._kernel.wait()
            self._queue.put(False)
            self._thread.join()
            self._thread = None

    # --- in any thread ---

    def sync_now(self) -> tuple[int, int]:
        """Syncs in the calling thread, and returns (ticket, durable index).

        No sync of the kernel may be in flight.
        """
        self._requested = False  # before anything is read: a later request gets another sync
        began = self._clock()
        ticket = self._ticket()  # before the sync begins: all writes up to it are covered
        index = self._wal.sync(self.run_hooks if self._before else None)
        self._count(began)
        self.busy = self._requested
        return ticket, index

    def run_hooks(self) -> None:
        """Makes the chunks of the log's entries durable."""
        for hook in self._before:
            hook()

    def _run(self, loop: LoopToken) -> None:
        while self._queue.get():
            try:
                outcome = self.sync_now()
            except BaseException as error:
                loop.run_sync_soon(self._failed, error)
                return
            loop.run_sync_soon(self._thread_ended, *outcome)

    def _thread_ended(self, ticket: int, index: int) -> None:
        self._queued -= 1
        self._synced(ticket, index)
