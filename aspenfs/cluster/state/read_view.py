"""Read views of the state database, and the LMDB environment that they share between threads.

This module also opens the environment and translates LMDB's errors. Writing, and reading in the loop's
thread, are in `database.py`.
"""

import errno
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import lmdb

from aspenfs.cluster.state import format as stateformat
from aspenfs.cluster.state import longkeys
from aspenfs.cluster.state.check import APPLIED_KEY, StateCheckSummary
from aspenfs.cluster.state.longkeys import Databases
from aspenfs.errors import Corrupt, NoSpace, StorageError, SyncFailed
from aspenfs.host.linux import memfd_create
from aspenfs.state_machine import records
from aspenfs.state_machine.rows import Row
from aspenfs.state_machine.types import Record

# The meta values that `StateDb.apply` stores beside the applied index (docs/dev/design/storage.md).
TERM: Final = "term"  # of the entry at the applied index, 8 bytes, big-endian
CONFIGURATION: Final = "configuration"  # as of the applied index
SEALS_FROM: Final = "seals-from"  # earlier releases have stored it, and nothing reads it
MAP_BYTES_MIN: Final = 1 << 30
DISK_ERRORS: Final = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
ADVICE: Final = (
    "restore the state directory from another node or a backup; the log alone may not go back far enough"
)


class Environment:
    """An LMDB environment that stays open until it is retired and its last read view has ended.
    Thread-safe.
    """

    __slots__ = ("_lock", "_read_view_count", "_retired", "databases", "lmdb")

    def __init__(self, environment: lmdb.Environment, databases: Databases) -> None:
        self.lmdb = environment
        self.databases = databases
        self._lock = threading.Lock()
        self._read_view_count = 0
        self._retired = False

    def take(self) -> bool:
        """Counts one more read view. Returns False, without counting, if the environment is retired."""
        with self._lock:
            if not self._retired:
                self._read_view_count += 1
            return not self._retired

    def drop(self) -> None:
        """Counts one read view less, and closes a retired environment after its last one."""
        with self._lock:
            self._read_view_count -= 1
            if self._retired and not self._read_view_count:
                self.lmdb.close()

    def reopen(self, open_again: Callable[[], tuple[lmdb.Environment, Databases]]) -> bool:
        """Closes the files and opens them again. Returns False, and does nothing, while a view is open."""
        with self._lock:
            if not self._read_view_count:
                self.lmdb.close()
                self.lmdb, self.databases = open_again()
            return not self._read_view_count

    def retire(self) -> None:
        """Refuses new read views, and closes the environment once none is open."""
        with self._lock:
            self._retired = True
            if not self._read_view_count:
                self.lmdb.close()


class ReadView:
    """A read-only view of the applied state at one moment. Only one thread may use it at a time."""

    __slots__ = ("databases", "txn")

    def __init__(self, txn: longkeys.Transaction, databases: Databases) -> None:
        self.txn = txn
        self.databases = databases

    @property
    def applied_index(self) -> int:
        return int.from_bytes(self.meta(APPLIED_KEY.decode()) or b"", "big")

    @property
    def term(self) -> int:
        """The Raft term of the entry at the applied index; 0 in an empty state."""
        raw = self.meta(TERM)
        # Single-node releases stored no term: their log has term 1 throughout.
        return int.from_bytes(raw, "big") if raw is not None else min(1, self.applied_index)

    @property
    def level(self) -> int:
        """The feature level of the rows."""
        return stateformat.unpack("state", self.txn.get(stateformat.KEY, db=self.databases.meta)).level

    def meta(self, name: str) -> bytes | None:
        """Returns the meta value that `StateDb.apply` stored under `name`, or None."""
        return read_meta(self.txn, self.databases, name)

    def get(self, key: bytes) -> Record | None:
        raw = longkeys.get(self.txn, self.databases, key)
        return None if raw is None else records.unpack(raw)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        for key, raw in longkeys.forward(self.txn, self.databases, start, end or None):
            yield key, records.unpack(raw)

    def rows(self, after: bytes = b"") -> Iterator[Row]:
        """Yields the keys above `after` with their packed records, in order."""
        # Appending a zero byte gives the smallest key above `after`.
        return longkeys.forward(self.txn, self.databases, after + b"\0" if after else b"", None)

    def verify(self, pause: Callable[[], object]) -> StateCheckSummary:
        """Verifies every row through LMDB. `StateDb.verify` uses this on platforms where pages cannot be
        parsed.
        """
        keys = value_bytes = 0
        damaged: list[bytes] = []
        after = b""  # a damaged row ends the walk, which resumes after it
        end = False
        while not end:
            try:
                for _, raw in self.rows(after):
                    keys += 1
                    value_bytes += len(raw)
                    pause()
                end = True
            except Corrupt as error:
                if not error.key:
                    raise
                damaged.append(error.key)
                keys, after = keys + 1, error.key
        return StateCheckSummary(
            self.applied_index, keys, value_bytes, nodes=0, unsealed=0, damaged=tuple(damaged)
        )

    def size(self) -> tuple[int, int]:
        """Returns an estimate of (rows, bytes). Parts of long keys count as rows, and unused space in pages
        as bytes.
        """
        entries = pages = 0
        for database in (self.databases.root, self.databases.nodes):
            stat = self.txn.stat(database)
            entries += stat["entries"]
            pages += stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        return entries, pages * stat["psize"]


def read_meta(txn: longkeys.Transaction, databases: Databases, name: str) -> bytes | None:
    key = name.encode()
    stored = txn.get(key, db=databases.meta)
    return None if stored is None else databases.seals.opened(key, stored)


def mapped(path: str, map_bytes: int, **settings: Any) -> lmdb.Environment:
    """Opens an LMDB environment with a map of `map_bytes`, halving the size until it fits the address space.

    Linux on many ARM boards gives a process 39 address bits, and `ulimit -v` may leave fewer.
    """
    while True:
        try:
            with _with_locks_in_memory(path) as directory:
                return lmdb.Environment(directory, map_size=map_bytes, **settings)
        except lmdb.MemoryError:
            if map_bytes <= MAP_BYTES_MIN:
                raise
            map_bytes //= 2


@contextmanager
def _with_locks_in_memory(path: str) -> Iterator[str]:
    """Yields a short-lived directory that has the data file of `path`, and a lock file in memory.

    Each reader writes to LMDB's mapped lock file. On a full file system that copies on write, such as Btrfs
    or ZFS, that raises SIGBUS. No other process needs the file, since the state directory has its own lock.
    """
    with ExitStack() as stack:
        try:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-", dir="/dev/shm"))
            stack.callback(os.close, locks := memfd_create("lock.mdb"))
            os.symlink(os.path.abspath(f"{path}/data.mdb"), f"{directory}/data.mdb")
            os.symlink(f"/proc/self/fd/{locks}", f"{directory}/lock.mdb")
            os.stat(f"{directory}/lock.mdb")
        except OSError:  # a rescue system or a chroot, without /dev/shm or /proc
            directory = path
        yield directory


def translated(error: lmdb.Error, path: str) -> Exception:
    """Translates an LMDB error into NoSpace, Corrupt, SyncFailed or StorageError."""
    code = getattr(error, "code", 0)
    if isinstance(error, lmdb.MapFullError) or code in (errno.ENOSPC, errno.EDQUOT):
        return NoSpace(f"{path}: {error}")
    if isinstance(
        error, (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.VersionMismatchError)
    ):
        return Corrupt(os.path.join(path, "data.mdb"), 0, str(error), ADVICE)
    if isinstance(error, (lmdb.PanicError, lmdb.DiskError)) or code == errno.EIO:
        return SyncFailed(f"{path}: {error}")
    return StorageError(f"{path}: {error}")
