"""Watches: committed changes of a range, in order, one batch per revision, never a gap.

Belongs here: the ring of recent batches, how far each watcher has read, and the iterator that a reader
holds. All read from the one ring, so a watcher that does not read costs nothing. What the ring has no
more, a watcher of a keyspace with history reads from stored history, until it has caught up; one of
another range gets Lagged with the revision that it has not seen.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import Protocol

from aspenfs import errors
from aspenfs.kv import history, keys
from aspenfs.kv.state import State
from aspenfs.kv.types import Batch, Event, prefix_end
from aspenfs.limits import WATCH_BUFFER_BATCHES, WATCH_BUFFER_BYTES

_TURNS = 64  # batches that a reader gets before others have a turn


class Signal(Protocol):
    """A one-shot event; trio.Event fits."""

    def set(self) -> object: ...

    async def wait(self) -> object: ...


def _bytes(events: Iterable[Event]) -> int:
    size = 0
    for key, record, previous in events:
        size += len(key) + 200
        if record is not None:
            size += len(record[0])
        if previous is not None:
            size += len(previous[0])
    return size


class _Reader:
    """How far a watcher has read. It holds no batches: they are in the ring, or in stored history."""

    __slots__ = ("end", "error", "heeds_compaction", "idle", "is_exact", "next_revision", "replaying",
                 "signal", "start")  # fmt: skip

    def __init__(self, start: bytes, end: bytes, next_revision: int) -> None:
        self.start, self.end = start, end
        # Whether all keys in the range begin with `start`.
        self.is_exact = end == start + b"\x00" or end == prefix_end(start) != b""
        self.next_revision = next_revision  # events below are not wanted, or were read
        self.idle = False  # has read all there is for it
        self.replaying = False  # began in the past, or fell behind the ring, and has not caught up yet
        self.heeds_compaction = False  # is to be woken by the next one
        self.error: errors.AspenError | None = None
        self.signal: Signal | None = None

    def wants(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def wake(self) -> None:
        if self.signal is not None:
            self.signal.set()
            self.signal = None


class _Idle:
    """The readers that have read all there is for them, found by a key that they want.

    Most ranges are a prefix or one key: those are found by the beginnings of the key, so a change costs
    nothing for the watches of other keys, however many.
    """

    def __init__(self) -> None:
        self._exact: dict[bytes, dict[_Reader, None]] = {}  # by start, in the order of their coming
        self._sizes: dict[int, int] = {}  # how many starts have this size
        self._wide: dict[_Reader, None] = {}

    def add(self, reader: _Reader) -> None:
        reader.idle = True
        if not reader.is_exact:
            self._wide[reader] = None
            return
        readers = self._exact.get(reader.start)
        if readers is None:
            readers = self._exact[reader.start] = {}
            size = len(reader.start)
            self._sizes[size] = self._sizes.get(size, 0) + 1
        readers[reader] = None

    def discard(self, reader: _Reader) -> None:
        reader.idle = False
        if not reader.is_exact:
            self._wide.pop(reader, None)
            return
        readers = self._exact.get(reader.start)
        if readers is None:
            return
        readers.pop(reader, None)
        if not readers:
            del self._exact[reader.start]
            size = len(reader.start)
            self._sizes[size] -= 1
            if not self._sizes[size]:
                del self._sizes[size]

    def take(self, batch: Batch) -> list[_Reader]:
        """Those that want something of `batch`; they are idle no more."""
        found: dict[_Reader, None] = {}
        for key, _, _ in batch.events:
            for size in self._sizes:
                for reader in self._exact.get(key[:size], ()):
                    if reader.wants(key):
                        found[reader] = None
            for reader in self._wide:
                if reader.wants(key):
                    found[reader] = None
        if not found:
            return []
        taken = [reader for reader in found if reader.next_revision <= batch.revision]
        for reader in taken:
            self.discard(reader)
        return taken


class Hub:
    """All watchers of a store, and the recent batches, from which all of them read."""

    def __init__(self, state: State, committed: int, signals: Callable[[], Signal]) -> None:
        self._state = state
        self._signals = signals
        self.committed = committed
        self._ring: deque[tuple[Batch, int]] = deque()
        self._ring_bytes = 0
        self._ring_from = committed + 1  # the ring has every batch from here on
        self._readers: dict[_Reader, None] = {}  # all, in the order of their coming
        self._idle = _Idle()
        self._closed: errors.AspenError | None = None

    def publish(self, committed: int, batches: Sequence[Batch]) -> None:
        """Makes `batches`, all above the last commit, known; `committed` is the new commit."""
        ring = self._ring
        for batch in batches:
            size = _bytes(batch[1])
            ring.append((batch, size))
            self._ring_bytes += size
            if self._readers:
                for reader in self._idle.take(batch):
                    reader.next_revision = batch.revision
                    reader.wake()
        while len(ring) > WATCH_BUFFER_BATCHES or (self._ring_bytes > WATCH_BUFFER_BYTES and len(ring) > 1):
            oldest, size = ring.popleft()
            self._ring_bytes -= size
            self._ring_from = oldest.revision + 1
        self.committed = committed

    def report_compaction(self) -> None:
        """Ends the waits of `Watcher.next_or_compaction`."""
        for reader in self._readers:
            if reader.heeds_compaction:
                reader.heeds_compaction = False
                reader.wake()

    def rebase(self, committed: int) -> None:
        """The state has leapt to `committed`: the batches in between are in its history at best."""
        leap = self.committed + 1
        self._ring.clear()
        self._ring_bytes, self._ring_from = 0, committed + 1
        self.committed = committed
        for reader in self._readers:
            revision = max(leap, reader.next_revision) if reader.idle else reader.next_revision
            if revision <= committed and not reader.replaying:
                self._idle.discard(reader)
                reader.error = errors.Lagged(f"the state leapt ahead: watch again from {revision}", revision)
                reader.wake()

    def watch(self, start: bytes, end: bytes, from_revision: int | None) -> "Watcher":
        """A watcher that is registered at once; see Store.watch."""
        if self._closed is not None:
            raise self._closed
        if from_revision is None:
            from_revision = self.committed + 1
        if from_revision < 0:
            raise errors.InvalidArgument(f"revision {from_revision}")
        reader = _Reader(max(start, keys.USER_START), end, from_revision)
        if from_revision > self.committed:
            self._idle.add(reader)
        elif keys.keyspace_with_history(start, end):
            self._check_compacted(from_revision)
            reader.replaying = True
        elif from_revision < self._ring_from:
            raise errors.Compacted(self._ring_from)
        self._readers[reader] = None
        return Watcher(self, reader, self._signals)

    def _check_compacted(self, revision: int) -> None:
        oldest = history.oldest_watchable(self._state)
        if revision < oldest:
            raise errors.Compacted(oldest)

    def next(self, reader: _Reader) -> Batch | None:
        """The next batch for it. None: there is none yet if it is idle now, else it is to call again after
        others had their turn."""
        if reader.error is not None:
            raise reader.error
        if reader.next_revision < self._ring_from and not reader.idle:
            return self._replay(reader)
        if reader.replaying:
            self._check_compacted(reader.next_revision)
        if not reader.idle:
            ring = self._ring
            for place in range(bisect_left(ring, reader.next_revision, key=_revision_of), len(ring)):
                batch = ring[place][0]
                events = [event for event in batch.events if reader.wants(event[0])]
                if events:
                    reader.next_revision = batch.revision + 1
                    return batch if len(events) == len(batch.events) else Batch(batch.revision, events)
            reader.next_revision = max(reader.next_revision, self.committed + 1)
            reader.replaying = False
            self._idle.add(reader)
        if self._closed is not None:
            raise self._closed
        return None

    def _replay(self, reader: _Reader) -> Batch | None:
        """From stored history, up to where the ring begins."""
        if self._closed is not None:
            raise self._closed
        revision = reader.next_revision
        if not keys.keyspace_with_history(reader.start, reader.end):
            raise errors.Lagged(f"too slow: watch again from {revision}", revision)
        # Between this check of the mark and the reads below nothing else runs.
        self._check_compacted(revision)
        reader.replaying = True
        reader.next_revision, batch = history.next_batch(
            self._state, reader.start, reader.end, revision, self._ring_from - 1)  # fmt: skip
        return batch

    def leave(self, reader: _Reader) -> None:
        self._readers.pop(reader, None)
        self._idle.discard(reader)

    def close(self, error: errors.AspenError) -> None:
        """Ends all watchers with `error`, once they have read what the ring has for them."""
        self._closed = error
        for reader in self._readers:
            reader.wake()


def _revision_of(item: tuple[Batch, int]) -> int:
    return item[0].revision


class Watcher(AsyncIterator[Batch]):
    """The reader's end of a watch. For one task; `aclose` ends it, and so does dropping it."""

    def __init__(self, hub: Hub, reader: _Reader, signals: Callable[[], Signal]) -> None:
        self._hub, self._reader, self._signals = hub, reader, signals
        self._turns = 0
        self._ended = False

    async def __anext__(self) -> Batch:
        batch = await self._next(heeds_compaction=False)
        assert batch is not None
        return batch

    async def next_or_compaction(self) -> Batch | None:
        """The next batch, or None once history has been compacted: a position that was handed out earlier
        may be too old to watch from by then, and `next_revision` replaces it."""
        return await self._next(heeds_compaction=True)

    async def _next(self, *, heeds_compaction: bool) -> Batch | None:
        reader = self._reader
        reader.heeds_compaction = heeds_compaction
        self._turns += 1
        if self._turns % _TURNS == 0:
            await self._yield()
        while not self._ended:
            try:
                batch = self._hub.next(reader)
            except errors.AspenError:
                self._ended = True
                self._hub.leave(reader)
                raise
            if batch is not None:
                return batch
            if heeds_compaction and not reader.heeds_compaction:
                return None
            if reader.idle:
                reader.signal = signal = self._signals()
                await signal.wait()
            else:
                await self._yield()
        raise StopAsyncIteration

    def poll(self) -> Batch | None:
        """The next batch, without waiting. None also if a bounded step through history has found none."""
        return None if self._ended else self._hub.next(self._reader)

    @property
    def next_revision(self) -> int:
        """Every batch below this revision has been read."""
        reader = self._reader
        return max(reader.next_revision, self._hub.committed + 1) if reader.idle else reader.next_revision

    async def _yield(self) -> None:
        signal = self._signals()
        signal.set()
        await signal.wait()

    async def aclose(self) -> None:
        """Ends the watch; a task that waits for its next batch finds it ended."""
        self._ended = True
        self._hub.leave(self._reader)
        self._reader.wake()

    def __del__(self) -> None:
        self._hub.leave(self._reader)
