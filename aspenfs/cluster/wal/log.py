"""The write-ahead log: entries, term and vote in one sequence of frames, durable with one fdatasync.

This is the log's interface: append, sync, truncate, trim, replay. The bytes are in `format.py`, reading a
directory back in `recovery.py`, segment files in `segments.py`, and docs/dev/design/storage.md specifies the
format.

Guarantees:
 - `append` returns when the frame is in the page cache: it survives the end of this process.
   It is durable when a `sync` that *started after* it has returned.
 - What is found after a crash is a prefix of what was appended, and holds all that was synced.
 - An append that raises has added nothing, and the log can be appended to again. (As after any failed
   write, a power failure before the next sync may still bring a prefix of it back.)
 - A failed fdatasync ends the log: the kernel may have dropped the data and called it clean, so
   every later append and sync raises SyncFailed. The process must end; never retry.
 - The log never writes over a frame that counts: truncation and reset are frames themselves.

All methods are thread-safe; normally the event loop appends and another thread calls `sync`. The lock that
they share is held for one pwrite into the page cache, never during an fdatasync. An append waits for more
only when a segment is full and the next is not ready.

Appending has these further rules:

- An append is one `pwrite`. When it enters a page that this process has not written yet, it writes zeros to
  the end of that page. A partial write to an uncached page would have to read it first, which takes 2 to 10
  ms.
- A failed `fdatasync` or directory fsync ends the log: nothing is acknowledged any more, and the process must
  end.
- When a frame does not fit, the log continues in the prepared segment, with BEGIN and the frame in one
  `pwrite`. From then on the old segment gets no more frames, even if that write fails, because a BEGIN on
  disk fixes where the old segment ends.
- Entries leave the last 1 KiB of a segment free; other kinds may use it. So a vote can still be written when
  the file system is full and entries are refused.
"""

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from aspenfs.cluster.wal.format import (
    BEGIN_BYTES_MAX,
    CLUSTER_ID_BYTES,
    ENTRY_KIND_MAX,
    FIRST_FRAME,
    FRAME_HEADER_BYTES,
    VOTE_BYTES_MAX,
    SegmentBegin,
    WalFrameKind,
    encode_frame,
)
from aspenfs.cluster.wal.recovery import RecoveredLog, WalReport, WalSegment, recover, verify
from aspenfs.cluster.wal.replay import ReplayedEntry, Truncation, replay
from aspenfs.cluster.wal.segments import SegmentPool, storage_error
from aspenfs.cluster.wal.tail import CONTROL_BYTES, WalTail
from aspenfs.errors import Busy, Closed, NoSpace, StorageError, SyncFailed, TxnTooLarge
from aspenfs.limits import KIB, MIB, WAL_FRAME_BYTES_MAX, WAL_SEGMENT_BYTES
from aspenfs.seams import Disk, DiskFile

__all__ = ["PendingSync", "ReplayedEntry", "Wal", "WalFrameKind", "WalReport", "verify"]

SEGMENT_BYTES_MIN: Final = 4 * KIB
_kind: Final = itemgetter(0)  # of a frame
logger = logging.getLogger(__name__)

_REWRITE_BYTES: Final = 1 * MIB  # at a time


class PendingSync(NamedTuple):
    """The files and the position that a running sync makes durable: see `Wal.begin_sync`."""

    files: Sequence[DiskFile]  # oldest first
    full: tuple[WalSegment, ...]  # those of `files` that are closed after this sync
    target: tuple[int, int]  # (segment number, offset)


class Wal:
    """The write-ahead log of one node. Create it with `Wal.open`. The module's docstring has its rules."""

    def __init__(self, disk: Disk, directory: str, pool: SegmentPool, found: RecoveredLog) -> None:
        self._disk = disk
        self._directory = directory
        self._pool = pool
        self._lock = threading.Lock()
        self._sync_lock = threading.Lock()  # held from the beginning of a sync to its end
        self._dead: StorageError | None = None  # what every append and sync raises from now on
        self._segments = found.segments
        self._first_index = found.first_index
        self._last_index = found.last_index
        self._hard_state = found.hard_state
        self._truncations: list[Truncation] = found.truncations
        self._tail = WalTail((found.writer_id + 1) & 0xFFFF)
        self._previous: WalSegment | None = None  # the one before the segment that is being written
        # Positions are (segment number, offset).
        self._synced = (0, 0)  # all before this position is durable
        # If the log ends here, a sync has nothing to do. It is `_synced`, or just after the MARK there.
        self._clean = (0, 0)
        self._synced_index = found.last_index
        # The index that the running sync makes durable: the last at its start, or less after a truncation.
        self._sync_floor = found.last_index
        self._unsynced: list[WalSegment] = []  # full segments that still wait for their fdatasync
        # (segment number, offset): the furthest synced hint that recovery found
        self.synced_at_open = found.synced
        if found.segments:
            self._tail.resume(found.segments[-1])
            self._synced = self._clean = self._tail.position

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        cluster_id: bytes,
        *,
        segment_bytes: int = WAL_SEGMENT_BYTES,
        background: bool = True,
        mark_synced: bool = True,
    ) -> Wal:
        """Opens or creates the log in `directory`, recovers it, and makes it durable up to `last_index`.

        Raises Corrupt when something that had been durable does not read back (nothing was changed
        then), StorageError for another cluster's log, SyncFailed, NoSpace.
        `background=False` does all work in the calling threads, for simulation.
        `mark_synced=False`: the recovered entries are not marked as durable until the next append or sync,
        so the caller may first `truncate_after` entries that lie after `synced_at_open`.
        """
        assert len(cluster_id) == CLUSTER_ID_BYTES
        assert segment_bytes >= SEGMENT_BYTES_MIN
        recovered = open_directory(disk, directory, cluster_id)
        pool = SegmentPool(
            disk,
            directory,
            cluster_id,
            segment_bytes,
            next_number=recovered.next_number,
            has_spare=recovered.has_spare,
            background=background,
        )
        try:
            wal = cls(disk, directory, pool, recovered)
            make_durable(recovered, pool, directory)
            wal._seal_tail(mark_synced)
            pool.stir()
        except OSError as error:
            pool.close()
            recovered.close()
            raise SyncFailed(f"fdatasync of the log failed while opening it: {error}") from error
        except BaseException:
            pool.close()
            recovered.close()
            raise
        return wal

    @property
    def first_index(self) -> int:
        """The index of the oldest entry in the log; `last_index + 1` if there is none."""
        return self._first_index

    @property
    def last_index(self) -> int:
        """The index of the newest entry; in an empty log, the index after which it continues (0 at first)."""
        return self._last_index

    @property
    def synced_index(self) -> int:
        """The index up to which all entries are durable."""
        return min(self._synced_index, self._last_index)

    @property
    def hard_state(self) -> tuple[int, bytes] | None:
        """Term and vote as last written."""
        return self._hard_state

    @property
    def short_of_space(self) -> bool:
        """Whether the next segment could not be made, or the last append found no space.

        The caller should then accept only commands that free space, and expect NoSpace.
        """
        return self._pool.failure is not None or self._tail.refusal is not None

    @property
    def refusal(self) -> NoSpace | None:
        """The error of the last append, if that found no space inside its segment."""
        return self._tail.refusal

    # --- writing ---

    def append(self, kind: int, term: int, index: int, payload: bytes) -> None:
        """Appends one entry with one pwrite. `index` must be `last_index + 1`, and `kind` 1..15.

        Raises NoSpace or StorageError (nothing was added), SyncFailed, Closed, TxnTooLarge.
        """
        size = len(payload)
        with self._lock:
            tail = self._tail
            at = tail.end
            end = (at + FRAME_HEADER_BYTES + size + 7) & ~7  # frames are aligned to 8 bytes
            if end > tail.entry_limit or self._dead is not None or size > WAL_FRAME_BYTES_MAX:
                self._append([(kind, term, index, payload)])  # begins a segment, or raises the error
                return
            # The rest is what `_append` does for one entry that fits, written out because it is hot.
            assert index == self._last_index + 1
            assert 0 < kind <= ENTRY_KIND_MAX
            data, crc = encode_frame(
                at, tail.tag, tail.crc, tail.synced_hint, tail.writer_id, kind, term, index, payload
            )
            if end > tail.cached:
                data = tail.whole_pages(data, end)
            segment = tail.segment
            assert segment is not None
            try:
                segment.file.pwrite(data, at)
            except OSError as error:
                failure = tail.abandon(error, len(data))
                tail.refusal = failure if isinstance(failure, NoSpace) else None
                raise failure from error
            tail.end = end
            tail.crc = crc
            self._last_index = index
            tail.refusal = None

    def append_many(self, frames: Sequence[tuple[int, int, int, bytes]]) -> None:
        """Appends frames (kind, term, index, payload) with one pwrite; if it raises, none was added.

        A frame is an entry as for `append`, or a HARD_STATE with the vote as payload and an ignored index.
        Together they must fit into one segment.
        """
        if len(frames) == 1 and frames[0][0] <= ENTRY_KIND_MAX:
            self.append(*frames[0])
            return
        with self._lock:
            self._append(frames)

    def save_hard_state(self, term: int, vote: bytes) -> None:
        """Appends the term and vote. Like entries, they are durable after the next sync."""
        self.append_many([(WalFrameKind.HARD_STATE, term, 0, vote)])

    def truncate_after(self, index: int) -> None:
        """Discards the entries above `index`: the next one appended is `index + 1`."""
        with self._lock:
            assert self._first_index - 1 <= index <= self._last_index
            if index < self._last_index:
                self._discard_entries(WalFrameKind.TRUNCATE, index)

    def reset(self, index: int) -> None:
        """Discards all entries, after a state transfer up to `index`. The next entry is `index + 1`."""
        with self._lock:
            self._discard_entries(WalFrameKind.RESET, index)

    def _append(self, frames: Sequence[tuple[int, int, int, bytes]]) -> None:
        """Validates and writes frames of any kind, in a new segment if they do not fit. Needs the lock."""
        if self._dead is not None:
            raise self._dead
        if not frames:
            return
        size, last, hard_state = self._checked(frames)
        tail = self._tail
        has_entries = min(map(_kind, frames)) <= ENTRY_KIND_MAX
        if size > tail.room(entries=has_entries):
            self._roll(size)
        begin = self._begin() if tail.end == FIRST_FRAME else None
        try:
            tail.write(frames, self._last_index, begin)
        except NoSpace as error:
            tail.refusal = error
            raise
        tail.refusal = None
        segment = tail.segment
        assert segment is not None
        if begin is not None:
            self._segments.append(segment)
        self._last_index = last
        self._hard_state = hard_state

    def _checked(
        self, frames: Sequence[tuple[int, int, int, bytes]]
    ) -> tuple[int, int, tuple[int, bytes] | None]:
        """Validates frames. Returns their size on disk, and the last index and hard state after them."""
        size = BEGIN_BYTES_MAX if self._tail.end <= FIRST_FRAME else 0
        last = self._last_index
        hard_state = self._hard_state
        for kind, term, index, payload in frames:
            if len(payload) > WAL_FRAME_BYTES_MAX:
                raise TxnTooLarge(
                    f"the log entry is too large: {len(payload)} bytes, the limit is {WAL_FRAME_BYTES_MAX}"
                )
            size += (FRAME_HEADER_BYTES + len(payload) + 7) & ~7
            if kind == WalFrameKind.HARD_STATE:
                assert len(payload) <= VOTE_BYTES_MAX
                hard_state = (term, payload)
                continue
            assert kind > ENTRY_KIND_MAX or (kind > 0 and index == last + 1)
            last = index
        return size, last, hard_state

    def _discard_entries(self, kind: WalFrameKind, index: int) -> None:
        """Writes a TRUNCATE or RESET frame. Needs the lock."""
        self._append([(kind, 0, index, b"")])
        segment = self._tail.segment
        assert segment is not None
        # Any position between the existing entries and the next ones will do.
        position = self._tail.position
        if kind == WalFrameKind.TRUNCATE:
            segment.base = min(segment.base, index)
            self._truncations.append((position, index))
        else:
            segment.base = index
            self._first_index = index + 1
            self._truncations.append((position, 0))
        self._synced_index = min(self._synced_index, index)
        self._sync_floor = min(self._sync_floor, index)

    # --- segments ---

    def _roll(self, size: int) -> None:
        """Switches to a fresh segment.

        The old one gets no further frame, even if the first write to the new one fails: its BEGIN frame may
        be on disk, and records where the old one ended.
        """
        tail = self._tail
        room = self._pool.segment_bytes - FIRST_FRAME - BEGIN_BYTES_MAX - CONTROL_BYTES
        old = tail.segment
        is_fresh_already = old is not None and tail.end == FIRST_FRAME
        if size > room or is_fresh_already:
            raise TxnTooLarge(f"{size} bytes of frames do not fit into a log segment (room: {room} bytes)")
        segment = self._pool.take()
        if old is not None:
            old.end = tail.end
            old.crc = tail.crc
            old.last_index = self._last_index
            self._unsynced.append(old)
        self._previous = old
        tail.start(segment)
        if old is None or self._synced >= (old.number, old.end):
            tail.synced_hint = FIRST_FRAME
        self._pool.stir()

    def _begin(self) -> SegmentBegin:
        """Returns a new segment's BEGIN frame: where the previous one ends, and how far that is durable."""
        old = self._previous
        if old is None:
            return SegmentBegin(0, 0, 0, 0, self._last_index, self._hard_state)
        if self._synced >= (old.number, old.end):
            synced = old.end
        else:
            synced = self._synced[1] if self._synced[0] == old.number else 0
        return SegmentBegin(old.number, old.end, synced, old.crc, self._last_index, self._hard_state)

    def trim(self, before_index: int) -> None:
        """Releases the segments that hold only entries below `before_index`, oldest first.

        Those entries must be durable elsewhere, and no replay of them may be running.
        """
        with self._lock:
            if self._dead is not None:
                raise self._dead
            names = []
            segments = self._segments
            while len(segments) > 1:
                # The log will start at the successor's BEGIN frame, so that must be durable. The index in
                # that frame counts, not a truncation since then, which a crash may undo.
                successor = segments[1]
                begin = successor.begin
                if begin is None or begin.index >= before_index:
                    break
                if self._synced < (successor.number, successor.begin_end):
                    break
                names.append(segments.pop(0).name)
            if not names:
                return
            self._first_index = max(self._first_index, min(segment.base for segment in segments) + 1)
            oldest = (segments[0].number, 0)
            self._truncations = [truncation for truncation in self._truncations if truncation[0] >= oldest]
        self._pool.retire(names)

    # --- durability ---

    def sync(self, before: Callable[[], object] | None = None) -> int:
        """Makes all earlier appends durable, and returns the index up to which the entries are durable.

        `before` runs once those entries are determined, ahead of the first fdatasync, so that the caller
        can sync the chunks that they name. If it raises, nothing was done.
        Blocks for one fdatasync (two when a segment was filled meanwhile); callers queue up.
        Raises SyncFailed, and then the log is dead.
        """
        with self._sync_lock:
            pending = self._pending_sync()
            if pending is None:
                return self._synced_index
            if before is not None:
                before()
            try:
                for file in pending.files:
                    file.datasync()
            except OSError as error:
                raise self._die(error) from error
            index = self._sync_ended(pending)
            self.mark_synced()
            return index

    def begin_sync(self) -> PendingSync | None:
        """Starts a sync without blocking; the caller syncs the returned `files` itself and calls `end_sync`.

        Returns None if there is nothing to sync. Raises SyncFailed, or Busy if a sync is under way.
        """
        if not self._sync_lock.acquire(blocking=False):
            raise Busy("a sync of the log is already in progress")
        try:
            pending = self._pending_sync()
        except BaseException:
            self._sync_lock.release()
            raise
        if pending is None:
            self._sync_lock.release()
        return pending

    def end_sync(self, pending: PendingSync, error: OSError | None) -> int:
        """Ends a sync whose files are durable or gave `error`. Returns and raises like `sync`.

        The caller calls `mark_synced` after it has notified the sync's waiters.
        """
        try:
            if error is not None:
                raise self._die(error) from error
            return self._sync_ended(pending)
        finally:
            self._sync_lock.release()

    def mark_synced(self) -> None:
        """Records in the log how far it is durable, unless a later frame does."""
        with self._lock:
            if self._dead is None:
                self._mark(self._synced)

    def abandon_sync(self) -> None:
        """Cancels a `begin_sync` whose files were not synced."""
        self._sync_lock.release()

    def _pending_sync(self) -> PendingSync | None:
        with self._lock:
            if self._dead is not None:
                raise self._dead
            if isinstance(self._pool.failure, SyncFailed):
                self._dead = self._pool.failure
                raise self._dead
            current = self._tail.segment
            target = self._tail.position
            self._sync_floor = self._last_index
            if target == self._clean:
                return None
            full = tuple(self._unsynced)
        files = [segment.file for segment in full]
        if current is not None and target[1] > FIRST_FRAME:
            files.append(current.file)
        return PendingSync(files, full, target)

    def _sync_ended(self, pending: PendingSync) -> int:
        full = pending.full
        target = pending.target
        with self._lock:
            del self._unsynced[: len(full)]
            self._synced = self._clean = target
            index = self._synced_index = self._sync_floor  # lower if a truncation came meanwhile
            self._update_synced_hint(target)
        for segment in full:
            segment.file.close()
        if self._pool.failure is not None:
            self._pool.stir()
        return index

    def _seal_tail(self, mark_synced: bool) -> None:
        """Writes a MARK frame at the end of the log, and syncs it. Needs no lock: `open` has not returned.

        That place may hold the first half of a frame that a power failure tore. Suppose that the next append
        overwrote it with an equal payload, and another power failure kept only that append's second sector.
        The old first half and the new second half would then make the torn frame whole.
        """
        tail = self._tail
        if tail.segment is None:
            return
        durable = tail.synced_hint
        if not mark_synced:
            tail.synced_hint = 0
        self._mark(self._synced)
        tail.segment.file.datasync()
        self._synced = tail.position
        tail.synced_hint = tail.end if mark_synced else durable
        if not mark_synced:
            self._clean = (0, 0)  # so that the next sync writes a MARK

    def _die(self, error: OSError) -> StorageError:
        with self._lock:
            if self._dead is None:
                self._dead = SyncFailed(f"fdatasync of the log failed ({error}): this process must exit")
            return self._dead

    def _update_synced_hint(self, synced: tuple[int, int]) -> None:
        """Sets the offset up to which later frames say that their segment is durable. Needs the lock."""
        tail = self._tail
        previous = self._previous
        number, offset = synced
        if number == tail.position[0]:
            tail.synced_hint = offset
        elif previous is not None and synced >= (previous.number, previous.end):
            tail.synced_hint = FIRST_FRAME  # of the segments before, nothing is left to sync

    def _mark(self, synced: tuple[int, int]) -> None:
        """Writes a MARK frame with the synced hint, unless frames have followed the sync. Needs the lock.

        The frame itself need not be durable: it is for finding damage later, in a log at rest.
        """
        tail = self._tail
        if (
            synced != tail.position
            or tail.end <= FIRST_FRAME
            or tail.room(entries=False) < FRAME_HEADER_BYTES
        ):
            return
        # The mark only helps to detect damage at rest, so a failure to write it is ignored.
        with contextlib.suppress(NoSpace, StorageError):
            tail.write([(WalFrameKind.MARK, 0, self._last_index, b"")], self._last_index)
            self._clean = tail.position

    def close(self, *, sync: bool = True) -> None:
        """Syncs the log, unless it has failed, and closes all files. Idempotent.

        Pass `sync=False` if the chunks of the last entries may be lost: these must not be marked as durable.
        """
        if isinstance(self._dead, Closed):
            return
        try:
            if sync and self._dead is None:
                self.sync()
        finally:
            with self._lock:
                self._dead = Closed("the log is closed")
                for segment in [*self._unsynced, self._tail.segment]:
                    if segment is not None:
                        segment.file.close()
            self._pool.close()

    # --- reading ---

    def replay(self, from_index: int) -> Iterator[ReplayedEntry]:
        """Yields the entries from `from_index` to the current `last_index`, read from disk and verified.

        `from_index` must lie in first_index..last_index+1.
        """
        with self._lock:
            assert self._first_index <= from_index <= self._last_index + 1
            last = self._last_index
            ends = {self._tail.segment: self._tail.end}  # a segment's own `end` is updated when it is full
            pieces = [
                segment.span_from(from_index, ends.get(segment, segment.end))
                for segment in self._segments
                if segment.begin is not None
            ]
            truncations = list(self._truncations)
        return replay(self._disk, self._directory, pieces, truncations, from_index, last)


def open_directory(disk: Disk, directory: str, cluster_id: bytes) -> RecoveredLog:
    """Reads the log in `directory`, which is created if it is missing. Raises the errors of `Wal.open`."""
    try:
        _make_durable_directory(disk, directory)
        return recover(disk, directory, cluster_id)
    except OSError as error:
        raise storage_error(error, f"opening the log {directory}") from error


def make_durable(found: RecoveredLog, pool: SegmentPool, directory: str) -> None:
    """Syncs the recovered segments and closes all but the last one. Raises OSError if a write or sync fails.

    After the end of a process the log may be in the page cache only, and replayed entries must not be lost
    any more. After a failed sync the kernel has marked unwritten pages clean, so frames that may be unsynced
    are written again first. Files after the end of the log lose their names before anything is appended, so
    that no later recovery takes them for a continuation.
    """
    number, offset = found.synced
    for segment in found.segments:
        if segment.number >= number:
            _write_again(segment, offset if segment.number == number else FIRST_FRAME)
        segment.file.datasync()
        if segment is not found.segments[-1]:
            segment.file.close()
    for segment in found.dropped:
        segment.file.close()
    pool.retire_now([segment.name for segment in found.dropped])
    if found.torn_bytes:
        logger.warning(
            "wal torn tail dropped directory=%s bytes=%d: this data was never synced; that is expected "
            "after a power loss, and indicates damage otherwise",
            directory,
            found.torn_bytes,
        )


def _write_again(segment: WalSegment, offset: int) -> None:
    """Rewrites the frames of a segment from `offset` on, unchanged."""
    while offset < segment.end:
        data = segment.file.pread(min(_REWRITE_BYTES, segment.end - offset), offset)
        segment.file.pwrite(data, offset)
        offset += len(data)


def _make_durable_directory(disk: Disk, directory: str) -> None:
    disk.make_directory(directory)
    try:
        disk.sync_directory(directory)  # an earlier process may have failed to
        while directory:
            directory = directory.rpartition("/")[0]
            disk.sync_directory(directory)
    except OSError as error:
        raise SyncFailed(f"fsync of the directory of the log failed: {error}") from error
