"""Grants locks under this node's delegations, and takes and gives back those delegations.

SQLite locks its database several times for each query. Under a delegation, none of these needs a commit.
"""

from collections.abc import Callable
from contextlib import suppress

from aspenfs import errors
from aspenfs.file_locks import rows as lock_rows
from aspenfs.file_locks.changes import DelegationEnd, LockChange, LockRequest
from aspenfs.file_locks.delegations import covers, delegation_of, is_in_demand
from aspenfs.file_locks.keys import lock_key
from aspenfs.file_locks.parking import tag_of, with_tag
from aspenfs.file_locks.queues import LockQueues
from aspenfs.file_locks.tables import LockTables
from aspenfs.state_machine.types import Event
from aspenfs.vfs.locks.table import Lock, Table


class DelegationHolder:
    def __init__(self, tables: LockTables, queues: LockQueues, is_committed: Callable[[], bool]) -> None:
        self.volume = tables.volume
        self.store = tables.store
        self.session = tables.session
        self.tables = tables
        self.queues = queues
        self.delegations = queues.delegations
        self._is_committed = is_committed

    def usable_delegation(self, ino: int) -> Lock | None:
        """Returns the delegation under which a file's locks can change at once, or None."""
        validity, delegation = self.delegations.open.get(ino, (None, None))
        is_busy = self.queues.is_changing(ino) or ino in self.volume.fences.locks.lost
        return None if is_busy or validity != self.tables.validity else delegation

    def lock_delegated(self, ino: int, wanted: Lock) -> bool:
        """Grants a lock at once, if it is free and the file's queue would have nothing to wait for."""
        delegation = self.usable_delegation(ino)
        if delegation is None or not self.store.is_current():
            return False
        # A further exclusive lock releases nothing, so it need not wait for this node's writes.
        if not (self._is_committed() or (wanted.is_exclusive and ino in self.volume.fences.tenures)):
            return False
        request = LockRequest(wanted, waits=False)
        table = request.apply(self.tables.recorded(ino), [])
        if request.error is not None or not covers(delegation, table):
            return False
        self.tables.note(ino, table, self.session.created)
        self.delegations.note_grant(ino)
        return True

    def delegation_after(self, rows: lock_rows.LockRows, table: Table, changes: list[LockChange]) -> Table:
        """Returns the entries of the delegation that this node keeps or takes when `changes` turn `rows` into
        `table`; none if its locks belong into its row.

        A `DelegationEnd`, a recall, a waiting request or an invalid delegation leaves the node without one.
        Otherwise it keeps a delegation that covers its locks, or may take a new one, as when it needs an
        exclusive lock under a shared delegation.
        """
        node_id = self.store.node_id
        held = rows.delegation(node_id)
        if not (held or self.delegations.watches(rows.ino)):  # this node has not locked the file lately
            return ()
        if any(isinstance(change, DelegationEnd) for change in changes):
            return ()
        if is_in_demand((*held, *rows.table, *table)):
            return ()
        if held and not self.delegations.is_open(rows.ino, self.tables.validity):
            # For example, the previous daemon has taken it, or a write has timed out since (`Validity`).
            return ()
        mine = tuple(lock for lock in table if lock.host == node_id)
        if held and covers(held[0], mine):
            return held
        return self._new_delegation(rows, table, mine)

    def _new_delegation(self, rows: lock_rows.LockRows, table: Table, mine: Table) -> Table:
        """Returns the entries of a delegation for `mine`, this node's locks in `table`, if it takes one.

        If the transaction times out and still commits, the delegation stands for the recorded locks. So those
        must equal the locks before the change, and it must cover them too.
        """
        node_id = self.store.node_id
        before = tuple(lock for lock in rows.table if lock.host == node_id)
        is_exclusive = any(lock.is_exclusive for lock in (*rows.delegation(node_id), *before, *mine))
        tags = set(map(tag_of, (*before, *mine)))
        if len(tags) != 1:  # a delegation serves either one client or this node's own processes
            return ()
        untagged = delegation_of(node_id, is_exclusive, self.volume.now())
        entries = tuple(with_tag(entry, *tags) for entry in untagged)
        is_moving_to_rows = not self.store.alone and self.tables.kept is not None  # others have just joined
        if not self.may_delegate(entries[0]) or is_moving_to_rows:
            return ()
        if not (mine and covers(entries[0], mine)):
            return ()
        if set(before) != set(self.tables.recorded(rows.ino)):
            return ()
        others = tuple(lock for lock in table if lock.host != node_id)
        return entries if self.delegations.may_take(rows.ino, others, is_exclusive=is_exclusive) else ()

    def may_delegate(self, lock: Lock) -> bool:
        """Whether a delegation may stand for such a lock. A node alone has rows only for its clients."""
        return bool(tag_of(lock)) or not self.store.alone

    def has_delegation_row(self, ino: int) -> bool:
        row = self.store.get(lock_key(ino, self.store.node_id))
        return row is not None and lock_rows.has_delegation(row.value)

    def follow_rows(self, ino: int, event: Event) -> None:
        """Notes other nodes' locks, and gives a delegation back that is recalled, or that this node has
        without having opened it.
        """
        node_id = self.store.node_id
        host = int.from_bytes(event.key[11:19], "big")  # it follows the prefix and the inode's number
        with suppress(errors.NotSupported):  # the next request for this file reports it
            if host != node_id and self.delegations.watches(ino):
                values = [record.value for record in (event.record, event.previous) if record is not None]
                locks = tuple(lock for value in values for lock in lock_rows.unpack(host, value)[1])
                self.delegations.note_foreign(ino, locks)
            if host == node_id and event.record is None and ino in self.delegations.open:
                self.delegations.close(ino)  # its client may have reclaimed it at another node
            if self.has_delegation_row(ino):
                rows = lock_rows.read(self.volume, ino)
                is_wanted = is_in_demand(rows.table) or not self.delegations.is_open(
                    ino, self.tables.validity
                )
                if is_wanted and rows.sessions.get(node_id) == self.session.created:
                    self.queues.enter(ino, LockChange())

    async def give_back(self, ino: int) -> None:
        """Ends this node's delegation of a file. Returns after the first attempt to commit that. Raises
        NoQuorum without a session, as before a successor has taken over.
        """
        if not self.session.created:
            raise errors.NoQuorum("this host has no lock session with the cluster")
        await self.queues.do(ino, DelegationEnd())

    def delegated_rows(self) -> list[tuple[int, bytes]]:
        """Returns each file that this node has a delegation of, with its locks as a row."""
        return [(ino, lock_rows.pack(0, self.tables.recorded(ino))) for ino in self.delegations.open]

    async def round(self) -> None:
        """Gives back the delegations that are idle. Call it about twice a second."""
        for ino in self.delegations.idle():
            if ino not in self.queues.by_file:
                self.queues.enter(ino, DelegationEnd())

    async def end_delegations(self) -> None:
        """Gives back all delegations and takes no more, so that no other node waits for a successor."""
        self.delegations.end()
        files = {*self.delegations.open, *self.queues.by_file}
        endings = [self.queues.enter(ino, DelegationEnd()) for ino in files]
        for over in endings:
            assert over is not None  # it has just been made
            await over.wait()
