"""Keeps an SQLite database in WAL mode to one host, since two kernels overwrite each other's mapped index.

Each process shares a lock on byte 128 of `NAME-shm` while it has the database open. It asks F_GETLK first,
and rebuilds the index if nobody has that lock. Another host's lock is reported as exclusive, so SQLite tries
again for ten seconds and never trusts an index that a failed host has left. A grant is checked too, because
the holders may have changed since F_GETLK.
"""

import logging
from collections import deque
from typing import Final

from aspenfs.vfs.kernel.names import Name
from aspenfs.vfs.locks.table import Lock, Table

log = logging.getLogger(__name__)
_BYTE: Final = 128
_TRIES: Final = 60  # a refusal is logged after this many of SQLite's 100 tries
REFUSAL: Final = "another host has this SQLite database open in WAL mode"


class WalIndexes:
    def __init__(self, names: dict[int, Name]) -> None:
        # `_names` is `Journals.names`. `_refused` has the inodes and owners of the latest refusals.
        self._names = names
        self._refused = deque[tuple[int, int]](maxlen=100 * _TRIES)
        self.unchecked: set[tuple[int, int]] = set()  # the inodes and owners of requests under way

    def concerns(self, inode: int, lock: Lock) -> bool:
        """Whether a lock is on byte 128 of a file whose name ends in `-shm`."""
        return lock.start == lock.end == _BYTE and self._names.get(inode, (0, b""))[1].endswith(b"-shm")

    def users(self, inode: int, own: Table) -> set[int]:
        """Returns the owners among this host's locks that have been admitted to the index."""
        owners = {lock.owner for lock in own if not lock.is_flock and lock.start <= _BYTE <= lock.end}
        return {owner for owner in owners if (inode, owner) not in self.unchecked}

    def report(self, inode: int, owner: int) -> None:
        """Logs a refusal that lasts. A single one may be due to a local lock that just comes or goes."""
        self._refused.append(key := (inode, owner))
        if self._refused.count(key) >= _TRIES:
            self._refused.clear()
            _, raw_name = self._names[inode]
            name = raw_name.decode(errors="replace")
            log.warning(
                "refused a lock of %r: %s: close the database on the other host, or use journal_mode=delete",
                name,
                REFUSAL,
            )
