"""Handles a full disk: refuses transactions, and keeps a reserve of space so that deleting stays possible.

Deleting needs space before it frees any. A chunk may be removed only when the state is durable past its last
reference, the log is trimmed only once it is applied, and a segment's live chunks are copied before the
segment is removed. So a preallocated file, the reserve, lies beside the state. When the applier, an append
or garbage collection runs out of space, the reserve is released and writers are refused. They are admitted
once most of it is allocated again; otherwise they would use up the space that the next deletion needs.
"""

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from aspenfs.cluster.state.quarantine import OWN_ROWS
from aspenfs.cluster.wal.log import Wal
from aspenfs.errors import NoSpace
from aspenfs.limits import MIB, RESERVE_BYTES
from aspenfs.state_machine.types import DELETE, DELETE_RANGE, Operation

logger = logging.getLogger(__name__)

FILE_NAME = "reserve"
_DISK_SHARE = 8  # the reserve takes at most an eighth of a small disk
_LEAST_SHARE = 3, 4  # with this fraction of the reserve, writers are admitted again


class DiskReserve:
    """A preallocated file that can be released when the disk is full.

    All calls block, for less than a millisecond where fallocate(2) works.
    """

    def __init__(self, directory: Path, bytes_max: int = RESERVE_BYTES) -> None:
        self._path = directory / FILE_NAME
        self._bytes_max = bytes_max
        self.whole = False  # the file has its full size
        self.held_bytes = 0

    def take(self) -> bool:
        """Allocates as much of the reserve as the disk can spare. Returns whether that is enough to admit
        writers.
        """
        status = os.statvfs(self._path.parent)
        total = status.f_blocks * status.f_frsize
        free = status.f_bavail * status.f_frsize
        target = min(self._bytes_max, total // _DISK_SHARE)
        numerator, denominator = _LEAST_SHARE
        least = target * numerator // denominator
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            held = os.fstat(descriptor).st_size
            # The full size only if space is plentiful: a user who has just freed some wants to use it.
            wanted = target if free > 2 * target else least
            if held < wanted and free > wanted - held + MIB:
                os.posix_fallocate(descriptor, 0, wanted)
                held = wanted
        except OSError:  # another process took the space first
            with suppress(OSError):  # even this needs space on Btrfs
                os.ftruncate(descriptor, held)
        finally:
            os.close(descriptor)
        self.whole = held >= target
        self.held_bytes = held
        return held >= least

    def give_up(self) -> int:
        """Releases the reserve. Returns the number of bytes freed."""
        self.whole = False
        self.held_bytes = 0
        try:
            held = os.stat(self._path).st_size
            os.truncate(self._path, 0)
        except OSError:  # it is missing, or Btrfs has no space even for this; the next failure tries again
            return 0
        return held


class DiskSpace:
    """Decides which transactions may be written. All methods belong to the loop's thread."""

    def __init__(
        self, wal: Wal, reserve: DiskReserve | None, essential: Sequence[bytes], revision: Callable[[], int]
    ) -> None:
        """`essential` lists prefixes of keys that may be written on a full disk. `revision` is used for
        logging.
        """
        self._wal = wal
        self._reserve = reserve
        self._revision = revision
        self._essential = OWN_ROWS, *essential
        self._is_collection_stalled = False
        self.stall: NoSpace | None = None  # why the applier cannot write to the state
        self.refusal: NoSpace | None = None  # for writers, of chunks too, until the reserve is refilled

    @property
    def reserve_bytes(self) -> int:
        return 0 if self._reserve is None else self._reserve.held_bytes

    @property
    def is_log_full(self) -> bool:
        return self._wal.short_of_space

    @property
    def is_refusing(self) -> bool:
        """Whether `check` refuses ordinary transactions."""
        return self.refusal is not None or self._wal.short_of_space

    @property
    def is_full(self) -> bool:
        return self.is_refusing or self.stall is not None

    def is_exempt(self, operations: Sequence[Operation]) -> bool:
        """Whether a transaction may be written on a full disk: it deletes, or changes only essential keys.

        Those include locks, without which a database neither reads nor deletes, and this node's session,
        without which other nodes cannot delete (ADR 0011).
        """
        # An operation is a tuple that begins with its kind and its key.
        return any(operation[0] in (DELETE, DELETE_RANGE) for operation in operations) or all(
            operation[1].startswith(self._essential) for operation in operations
        )

    def check(self, operations: Sequence[Operation]) -> None:
        """Raises NoSpace if a transaction of these operations may not be written now."""
        if self.is_log_full and not self.is_exempt(operations):
            raise NoSpace("no space for the log: free disk space on the file system of the state directory")
        if self.refusal is not None and not self.is_exempt(operations):
            raise self.refusal.with_traceback(None)

    def note_stall(self, reason: NoSpace) -> None:
        """Records that the applier has no space for a batch, and releases the reserve."""
        if self.stall is None:
            logger.warning("revision=%d the state database cannot grow: %s", self._revision(), reason)
        self.stall = reason
        self._release_reserve(reason)

    def note_applied(self) -> None:
        """Records a successful write to the state, which ends a stall."""
        self.stall = None

    def note_collection(self, error: NoSpace | None) -> None:
        """Records the result of a garbage collection, and releases the reserve if it ran out of space."""
        self._is_collection_stalled = error is not None
        if error is not None:
            self._release_reserve(error)

    def _release_reserve(self, reason: NoSpace) -> None:
        if self._reserve is not None:
            released_bytes = self._reserve.give_up()
            if released_bytes:
                logger.warning("revision=%d disk reserve released bytes=%d", self._revision(), released_bytes)
            self.refusal = reason

    def refill_reserve(self) -> None:
        """Allocates the reserve, unless deleting still needs its space. Admits writers if that works."""
        reserve = self._reserve
        if self._wal.refusal is not None:
            self._release_reserve(self._wal.refusal)
            return
        if reserve is None or (reserve.whole and self.refusal is None):
            return
        if self.stall is not None or self._is_collection_stalled:
            return
        if reserve.take():
            if self.refusal is not None:
                logger.info("revision=%d there is space again", self._revision())
            self.refusal = None
        elif self.refusal is None:
            self.refusal = NoSpace("the disk of the state directory is full")
