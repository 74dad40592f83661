"""Shows each file's locks as one table, although they are kept in rows or in memory.

A node that has been alone since the mount locks without a commit, and so does one with a delegation. The rows
then lack its locks. Only those of clients are stored even on a node alone, to outlast a power loss.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from aspenfs.file_locks import rows as lock_rows
from aspenfs.file_locks.changes import LockRequest
from aspenfs.file_locks.delegations import Validity, is_delegation
from aspenfs.file_locks.fences import Tenure
from aspenfs.file_locks.keys import kept_locks_key
from aspenfs.file_locks.parking import shown
from aspenfs.file_locks.ports import LockHost, LockSession
from aspenfs.state_machine.types import delete, put
from aspenfs.vfs.locks.host_locks import decode_table
from aspenfs.vfs.locks.table import Lock, Table, is_request, with_waiters_granted
from aspenfs.vfs.records import HeldLocks, filled


class LockTables:
    def __init__(self, volume: LockHost, session: LockSession) -> None:
        self.volume = volume
        self.store = volume.store
        self.session = session
        self._fences = volume.fences
        self._locks = volume.fences.locks
        # Maps a file to this node's requests that wait in `LockWaits.granted`, while there are any.
        self.waiting: dict[int, list[LockRequest]] = {}
        # Maps a file to its locks, if this node was alone at the mount. It is None otherwise, and once others
        # have joined and `use_rows` has run. An entry goes with the file's last lock, or when its locks move
        # into rows.
        self.kept: dict[int, Table] | None = None
        self.all_kept = False  # nothing is in rows, apart from the files `in_rows`
        self.in_rows: set[int] = set()  # the locks of clients must outlast a power loss
        # The entry "kept" shows a successor whether this node keeps its locks in memory.
        self.facts = volume.table("files.locks")
        # Maps a file to its session, whether its locks are kept in memory, and this node's locks.
        # A successor inherits them. Under a delegation these are the only copy.
        # A file has an entry while this node holds a lock on it.
        self.records: dict[int, HeldLocks] = volume.table("files.held locks", _decode_record)

    @property
    def alone(self) -> bool:
        """Whether only this node's locks count, since it is a single node."""
        return self.store.alone

    @property
    def validity(self) -> Validity:
        return self.session.created, self.store.abandoned_total

    def rows(self, ino: int) -> lock_rows.LockRows:
        """Returns a file's lock rows. If this node's locks are in memory, `table` has those instead of the
        stored ones or its delegation.
        """
        rows = lock_rows.read(self.volume, ino, alone=self.alone)
        if self.kept is not None and ino in self.kept:
            return rows._replace(table=self.kept[ino])
        if rows.delegation(node_id := self.store.node_id):
            others = (lock for lock in rows.table if lock.host != node_id)
            return rows._replace(table=(*others, *self.recorded(ino)))
        return rows

    def files(self, *, waited_for: bool = False) -> set[int]:
        return {*lock_rows.files(self.volume, waited_for=waited_for), *(self.kept or ())}

    def table(self, ino: int) -> Table:
        """Returns a file's locks if they are in `kept`, or else none. `rows` has the stored ones too."""
        return (self.kept or {}).get(ino, ())

    def recorded(self, ino: int) -> Table:
        """Returns the locks that this node holds on a file, as of its last change."""
        return self._locks.held.get(ino, ())

    def all(self, answers: Mapping[tuple[int, int], Table] | None = None) -> Iterator[tuple[int, Lock]]:
        """Yields all held and waiting locks with their inodes, each file's in order of arrival. Another
        node's delegation is replaced by its `answers` (`ask_holders`), or else yielded as one lock.
        """
        for ino in sorted(self.files()):
            locks = list[Lock]()
            for lock in self.rows(ino).table:
                if not is_delegation(lock):
                    locks.append(lock)
                elif not lock.is_flock:
                    locks += (answers or {}).get((ino, lock.host), (lock,))
            for lock in sorted(locks, key=lambda lock: (lock.turn, lock.since)):
                yield ino, shown(lock)

    def keep(self, ino: int, table: Table) -> None:
        """Stores the locks of a file in memory."""
        assert self.kept is not None
        table = with_waiters_granted(table)
        if table:
            self.kept[ino] = table
        else:
            self.kept.pop(ino, None)
        self.note(ino, table, self.session.created)

    def note(self, ino: int, table: Table, session: int) -> None:
        """Begins or ends the file's tenure for its new table, and wakes granted requests."""
        if not any(lock.host == self.store.node_id for lock in table):
            self._fences.tenures.pop(ino, None)
            self._fences.lapsed.discard(ino)
        elif self._fences.tenures.setdefault(ino, Tenure(ino, session)).session != self.session.created:
            self._fences.lapsed.add(ino)
        self.note_held(ino, table)
        self.wake_granted(ino)

    def note_held(self, ino: int, table: Table) -> None:
        """Records this node's held locks in a file's new table, for `recorded` and for a successor."""
        node_id = self.store.node_id
        mine = tuple(lock for lock in table if lock.host == node_id and not lock.turn)
        if mine:
            is_kept = self.kept is not None and ino in self.kept
            tenure = self._fences.tenures.get(ino)
            fence = tenure.session if tenure else self.session.created
            self.records[ino] = filled(HeldLocks, (fence, is_kept, mine))
        else:
            self.records.pop(ino, None)
        self._locks.change_held(ino, lambda _: mine)

    def wake_granted(self, ino: int) -> None:
        """Wakes this node's requests that are no longer waiting in the file's table, and those that wait for
        the end of delegations.
        """
        if ino in self.waiting:
            by_turn = {lock.turn: lock for lock in self.rows(ino).table}
            for request in self.waiting[ino]:
                lock = by_turn.get(request.wanted.turn)
                is_over = lock is None or not is_request(lock, request.wanted)
                if (is_over or request.awaits_delegations) and request.done is not None:
                    request.done.set()

    async def begin(self) -> None:
        """Records for the other members where this node keeps its locks. Call it before the mount."""
        if self.kept is not None:  # the previous daemon has declared it already
            return
        if self.store.alone and self.session.created and "kept" not in self.facts:
            await self.declare(lock_rows.in_memory(self.session.created))
            self.kept, self.all_kept, self.in_rows = {}, True, set(lock_rows.files(self.volume))
        else:
            await self.declare(None)
        self.facts["kept"] = self.kept is not None

    def take_over(self, still_held: Callable[[Table], Table]) -> list[int]:
        """Adopts the records of the previous daemon. Returns the files in which this node has a row."""
        node_id = self.store.node_id
        stored = list(lock_rows.files(self.volume))
        if self.facts.setdefault("kept", False):
            self.kept = {}
        for ino, (fence, is_kept, locks) in list(self.records.items()):
            table = still_held(locks)
            if table and is_kept and self.kept is not None:
                self.kept[ino] = table
            self.note(ino, table, fence)
        self.all_kept = self.kept is not None and self.store.alone
        self.in_rows = set(stored)
        return [ino for ino in stored if node_id in lock_rows.read(self.volume, ino).parts]

    def must_move_to_rows(self) -> bool:
        """Whether other nodes have joined, and `use_rows` has not succeeded since."""
        return not self.store.alone and (
            self.kept is not None or self.store.get(kept_locks_key(self.store.node_id)) is not None
        )

    async def use_rows(self) -> None:
        """Stops keeping locks in memory, and declares to the other members that this node's are in rows."""
        if self.kept is not None:
            # No lock may be kept in memory once the declaration is on its way.
            self.kept = None
            self.facts["kept"] = False
        await self.declare(None)

    async def declare(self, value: bytes | None) -> None:
        """Writes the row that says where this node keeps its locks. None, for locks in rows, deletes it."""
        key = kept_locks_key(self.store.node_id)
        row = self.store.get(key)
        if value != (None if row is None else row.value):
            await self.volume.txn([], [delete(key) if value is None else put(key, value)])


def _decode_record(record: Any) -> HeldLocks:
    fence, is_kept, locks = record
    return HeldLocks(fence, is_kept, decode_table(locks))
