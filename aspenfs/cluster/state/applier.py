"""The thread that writes committed effects to the state database in batches, off the path of any request.

The event loop passes the effects entry by entry (`add`), then reports how far the log is committed
(`request`). A batch covers whole entries, and has each key once, with its newest record. A batch ends at a
checkpoint, so that every node briefly has the state of exactly that entry. After a batch the loop receives
its *steps*: indices up to which it evicts the overlay, one at a time, because evicting tens of thousands of
effects at once would stall it.

A batch that finds the disk full absorbs all later committed entries, even across checkpoints. They may delete
what it would have written, above all the history of deleted values, once that is compacted.

The loop's thread calls `add` and `request`; all other changes happen in the applier's thread. The deque
between them needs no lock: one thread appends, the other pops from the left. `cluster/store/pipeline.py`
decides when to apply.
"""

import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from queue import SimpleQueue

from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.wal.syncer import LoopToken
from aspenfs.errors import NoSpace
from aspenfs.limits import APPLY_BATCH_KEYS_MAX, MIB
from aspenfs.state_machine.keys import LEASE, LOG_TIME
from aspenfs.state_machine.types import Record

Effects = Sequence[tuple[bytes, Record | None]]

_APPLY, _SYNC, _SEAL, _RELEASE, _STOP = range(5)
_STEP_EFFECTS = 512  # evicted in one go: about 0.2 ms of the loop
_BATCH_BYTES_MAX = 16 * MIB  # of values in one transaction
_RELEASE_CALLS = 8  # see `request_release`
_RENEWAL_CALLS = 120  # renewals of leases stay unapplied for so many calls of `request_due`: 30 s
_RETRY_SECONDS = (0.1, 0.2, 0.5, 1.0, 2.0)  # pauses between attempts on a full disk


def _is_renewal(effects: Effects) -> bool:
    """Returns whether an entry only grants or renews leases."""
    if not effects:
        return False
    return all(row is not None and key.startswith((LEASE, LOG_TIME)) for key, row in effects)


class Applier:
    """Writes committed effects to `state` in a background thread."""

    def __init__(
        self,
        state: StateDb,
        applied: Callable[[list[int]], object],
        stalled: Callable[[NoSpace], object],
        failed: Callable[[BaseException], object],
        meta_at: Callable[[int], Mapping[str, bytes]] | None = None,
    ) -> None:
        """The callbacks `applied`, `stalled` and `failed` run in the loop's thread.

        `applied` receives the steps of a batch, the last of which is the applied index, or no steps after a
        sync or after adding checksums. `stalled` receives the error of a full disk, and `failed` the error
        that ended the thread. `meta_at` returns the meta values to store with an index, and may run in any
        thread.
        """
        self.state = state
        self._meta_at = meta_at or _no_meta
        self._applied = applied
        self._stalled = stalled
        self._failed = failed
        # Called in the thread, when the state has everything up to a checkpoint and no later entry.
        self.at_checkpoint: list[Callable[[int], object]] = []
        self._backlog: deque[tuple[int, Effects]] = deque()  # (index, effects) of the unapplied entries
        self._checkpoints: deque[int] = deque()  # entries with which a batch ends
        self._queue: SimpleQueue[int] = SimpleQueue()  # wakes the thread: _APPLY to _STOP
        self._requested = 0  # the thread applies the entries up to this index
        self._idle_calls = 0  # calls of `request_release` since `_requested` last rose
        self._last_change = 0  # the last entry that does more than grant or renew a lease
        self._is_release_requested = False
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self.batches = 0
        self.reported_index = state.applied_index  # of the last batch that was passed to `applied`

    # --- the loop's thread ---

    def add(self, index: int, effects: Effects) -> None:
        """Queues the effects of entry `index`. Entries must be added in order."""
        self._backlog.append((index, effects))
        if not _is_renewal(effects):
            self._last_change = index

    def checkpoint(self, index: int) -> None:
        """Makes a batch end with entry `index`, which must be the next to be added."""
        self._checkpoints.append(index)
        self._last_change = index

    def rebase(self, index: int) -> None:
        """Drops the backlog: a replaced state has all entries up to `index`. The thread must be stopped."""
        self._backlog.clear()
        self._checkpoints.clear()
        self._requested = self.reported_index = index

    def request(self, index: int) -> None:
        """Requests that the entries up to `index`, which are committed, be applied."""
        if index > self._requested:
            self._requested = index
            self._idle_calls = 0
            self._queue.put(_APPLY)

    def request_due(self, index: int) -> int:
        """Calls `request`, unless the waiting entries are only recent renewals of leases.

        Returns the index up to which entries will be applied.
        Each mount renews its lease every 5 s, and a batch writes six pages however small it is. The log has
        the renewals meanwhile. `request_release`, which follows each call, counts how long they have waited.
        """
        if self._last_change > self._requested or self._idle_calls >= _RENEWAL_CALLS:
            self.request(index)
            return index
        return self._requested

    def request_sync(self) -> None:
        """Requests a sync that makes the applied batches durable."""
        self._queue.put(_SYNC)

    def request_sealing(self) -> None:
        """Requests checksums for some more values of an older release, if the thread has no other work."""
        if self._queue.empty():
            self._queue.put(_SEAL)

    def request_release(self) -> None:
        """Requests that free pages be returned to the file system, if that is worthwhile."""
        self._idle_calls += 1
        # An idle node skips seven of eight calls: waking the thread is a tenth of what it costs at rest.
        if self._idle_calls > _RELEASE_CALLS and self._idle_calls % _RELEASE_CALLS:
            return
        if not self._is_release_requested:
            self._is_release_requested = True
            self._queue.put(_RELEASE)

    def start(self, loop: LoopToken) -> None:
        self._stopping.clear()
        self._thread = threading.Thread(target=self._run, args=(loop,), name="state-apply", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Ends the thread after the batch under way; blocks until then. Idempotent."""
        if self._thread is not None:
            self._stopping.set()
            self._queue.put(_STOP)
            self._thread.join()
            self._thread = None

    # --- the applier's thread; the caller's when there is none ---

    def apply_now(self, upto: int) -> list[int]:
        """Applies the entries up to `upto` in the calling thread, and returns their steps.

        Raises NoSpace, in which case the unapplied entries stay queued.
        """
        steps: list[int] = []
        while batch := self._next_batch(upto):
            items, batch_steps = batch
            try:
                self.state.apply(items, batch_steps[-1], self._meta_at(batch_steps[-1]))
            except NoSpace:
                items, batch_steps = self._extended(items, batch_steps, upto)
                try:
                    self._apply_again(items, batch_steps[-1])
                except NoSpace:
                    self._backlog.appendleft((batch_steps[-1], items))
                    raise
            self._pass_checkpoints(batch_steps[-1])
            self.reported_index = batch_steps[-1]
            steps += batch_steps
        return steps

    def _run(self, loop: LoopToken) -> None:
        try:
            while not self._stopping.is_set():
                request = self._queue.get()
                if request == _SYNC:
                    self.state.sync()
                    loop.run_sync_soon(self._applied, [])
                elif request == _SEAL:
                    self._seal(loop)
                elif request == _RELEASE:
                    self._is_release_requested = False
                    if self.state.release_free_pages():
                        loop.run_sync_soon(self._applied, [])  # it has synced, so the log can be trimmed
                # Apply up to the newest request, not only this one, since each batch costs a sync. The
                # requests that are still queued then find nothing to do.
                while not self._stopping.is_set() and (batch := self._next_batch(self._requested)):
                    self._apply_with_retries(*batch, loop)
        except BaseException as error:
            loop.run_sync_soon(self._failed, error)

    def _seal(self, loop: LoopToken) -> None:
        try:
            self.state.seal_some()
        except NoSpace:
            pass  # the checksums can wait for space
        else:
            loop.run_sync_soon(self._applied, [])  # the loop refreshes its reads, which frees the old pages

    def _apply_with_retries(self, items: Effects, steps: list[int], loop: LoopToken) -> None:
        """Applies one batch. On a full disk it retries until it succeeds or the applier is stopped."""
        attempt = 0
        while True:
            try:
                if attempt:
                    items, steps = self._extended(items, steps, self._requested)
                    self._apply_again(items, steps[-1])
                else:
                    self.state.apply(items, steps[-1], self._meta_at(steps[-1]))
                break
            except NoSpace as error:
                loop.run_sync_soon(self._stalled, error)
            if self._stopping.wait(_RETRY_SECONDS[min(attempt, len(_RETRY_SECONDS) - 1)]):
                self._backlog.appendleft((steps[-1], items))
                return
            attempt += 1
        self.batches += 1
        if self._pass_checkpoints(steps[-1]):
            for callback in tuple(self.at_checkpoint):  # the loop may change the list
                callback(steps[-1])
        loop.run_sync_soon(self._report, steps)

    def _apply_again(self, items: Effects, index: int) -> None:
        """Retries a batch that found the disk full, after returning free pages to the file system."""
        self.state.release_free_pages()
        self.state.apply(items, index, self._meta_at(index), insists=True)

    def _extended(self, items: Effects, steps: list[int], upto: int) -> tuple[Effects, list[int]]:
        """Returns the batch extended by all queued entries up to `upto`."""
        backlog = self._backlog
        newest = dict(items)
        last_step = []  # all added entries make one step
        while backlog and backlog[0][0] <= upto:
            index, effects = backlog.popleft()
            newest.update(effects)
            last_step = [index]
        return list(newest.items()), steps + last_step

    def _report(self, steps: list[int]) -> None:
        """Reports an applied batch, in the loop's thread and after all that `at_checkpoint` has scheduled."""
        self.reported_index = steps[-1]
        self._applied(steps)

    def _pass_checkpoints(self, index: int) -> bool:
        """Drops the checkpoints up to `index`, the end of a batch. Returns whether `index` itself is one."""
        last = None
        while self._checkpoints and self._checkpoints[0] <= index:
            last = self._checkpoints.popleft()
        return last == index

    def _next_batch(self, upto: int) -> tuple[Effects, list[int]] | None:
        """Takes the next batch of entries up to `upto` from the backlog.

        Returns each key's newest record and the batch's steps, or None if no such entry waits.
        """
        backlog = self._backlog
        last = min(upto, self._checkpoints[0]) if self._checkpoints else upto
        if not backlog or backlog[0][0] > last:
            return None
        newest: dict[bytes, Record | None] = {}
        steps: list[int] = []
        index = 0
        in_step = 0  # effects since the last step
        size = 0
        while (
            backlog
            and backlog[0][0] <= last
            and len(newest) < APPLY_BATCH_KEYS_MAX
            and size < _BATCH_BYTES_MAX
        ):
            index, effects = backlog.popleft()
            newest.update(effects)
            in_step += len(effects)
            for _, record in effects:
                if record is not None:
                    size += len(record.value)
            if in_step >= _STEP_EFFECTS:
                steps.append(index)
                in_step = 0
        if not steps or steps[-1] != index:
            steps.append(index)
        return list(newest.items()), steps


def _no_meta(_: int) -> Mapping[str, bytes]:
    return {}
