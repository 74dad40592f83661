"""Commits the changes of each file's locks, in order.

Changes to one file's locks are serialised: each waits in the file's queue until earlier ones are committed,
and shares a transaction with other waiting changes. So processes of one node never compete in the store, and
a request after a close finds the lock free. This node's writes to the file are committed before a change is
proposed, so the next holder of the lock reads them. Under a delegation (`delegations.py`) a change waits for
the same, but is made in memory.

Only the queue's task proposes. A waiting caller may be interrupted at any time; a further change then undoes
its request.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.file_locks import rows as lock_rows
from aspenfs.file_locks.changes import LockChange, LockRequest
from aspenfs.file_locks.delegations import LockDelegations
from aspenfs.file_locks.parking import tag_of, unopposed
from aspenfs.file_locks.ports import TRANSIENT
from aspenfs.file_locks.tables import LockTables
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import Compare
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.locks.table import Table, with_waiters_granted

_AGAIN_PAUSES: Final = 100  # a failed change is retried after this many pauses


class LockQueues:
    def __init__(
        self,
        tables: LockTables,
        delegations: LockDelegations,
        written: Callable[[int], Awaitable[object]],
        delegation_after: Callable[[lock_rows.LockRows, Table, list[LockChange]], Table],
    ) -> None:
        self.volume = tables.volume
        self.store = tables.store
        self.session = tables.session
        self.tables = tables
        self.delegations = delegations
        self._written = written
        self._delegation_after = delegation_after
        # Maps a file to its uncommitted changes, in order. An entry comes with the first change, and the task
        # that works on the queue removes it when it is empty.
        self.by_file: dict[int, list[LockChange]] = {}
        # The last transaction of these files has failed, but may still commit. Their next change settles that
        # first.
        self.in_doubt: set[int] = set()

    def is_changing(self, ino: int) -> bool:
        """Whether a change of the file's locks is queued, or has an unknown outcome."""
        return ino in self.by_file or ino in self.in_doubt

    def preview(self, ino: int, table: Table) -> Table:
        """Returns the table without the locks whose release is queued."""
        for change in self.by_file.get(ino, ()):
            table = change.preview(table)
        return table

    def enter(self, ino: int, change: LockChange) -> Signal | None:
        """Queues a change. The signal is set after the first attempt to commit it."""
        tasks = self.volume.tasks
        assert tasks is not None  # only `do` works without tasks
        change.done = change.done or tasks.event()
        if ino in self.by_file:
            self.by_file[ino].append(change)
        else:
            self.by_file[ino] = [change]
            tasks.spawn(partial(self._run, ino))
        return change.done

    async def do(self, ino: int, change: LockChange) -> None:
        """Queues a change and waits for the first attempt to commit it."""
        tasks = self.volume.tasks
        if ino in self.by_file or (tasks is not None and not self.store.alone):
            done = self.enter(ino, change)
            assert done is not None  # it has just been made
            await done.wait()
            return
        self.by_file[ino] = [change]
        try:
            await self._attempt(ino)  # on a node alone, its transaction suspends only on a full disk
        finally:
            if not self.by_file[ino]:
                del self.by_file[ino]
            elif tasks is not None:
                tasks.spawn(partial(self._run, ino))

    async def _run(self, ino: int) -> None:
        tasks = self.volume.tasks
        assert tasks is not None  # this is one of them
        try:
            while self.by_file[ino]:
                if not await self._attempt(ino):
                    for _ in range(_AGAIN_PAUSES):
                        await tasks.pause()
            del self.by_file[ino]
        except Exception:
            tasks.spawn(partial(self._run, ino))  # further changes may have been queued since
            raise

    async def _attempt(self, ino: int) -> bool:
        """Commits the queued changes of a file. Returns False if some must be retried. Cancellation leaves
        the queue unchanged.
        """
        queue = self.by_file[ino]
        changes = list(queue)
        try:
            await self._written(ino)
            if ino in self.volume.fences.tenures or self.volume.is_under_way(ino):
                # This waits for all work, since a lock may protect other files. A loss is reported to
                # descriptors, not here.
                await self.store.ahead.drain()
                await self._written(ino)  # if that work was lost, it is now being made again
            if ino in self.delegations.open and any(isinstance(change, LockRequest) for change in changes):
                await self.store.barrier()  # in place of the commit, it shows that the session still exists
            await self._commit(ino, changes)
        except errors.AspenError as error:
            return _end(queue, changes, error)
        except Exception as error:
            _end(queue, changes, errors.NoLocks(f"unexpected error: {error!r}"))
            raise
        return _end(queue, changes, None)

    async def _commit(self, ino: int, changes: list[LockChange]) -> None:
        """Commits the changes in one transaction. A refusal is based on the local state, which may lag.

        Each attempt applies the changes to the present table, grants the waiting requests that have become
        free, and decides on a delegation. A node alone keeps the result in memory, unless the file has rows
        or a client's locks. Otherwise the rows that differ are stored, and the attempt is repeated if another
        node has changed any row of the file first.
        """
        node_id = self.store.node_id
        await self.volume.fences.wait_for_reclaims()
        if ino in self.in_doubt:
            # A node's proposals apply in order, so after this one the table shows the earlier one's outcome.
            await self.volume.txn([], [])
            self.in_doubt.remove(ino)
        retry = Retry()
        while retry.attempt():
            await self.volume.fences.wait_for_reclaims()  # the rows lack this node's lapsed locks
            session = self.session.created
            conditions = list[Compare]()
            rows = self.tables.rows(ino)
            table = _after_changes(rows, changes, conditions)
            stored = table
            delegation = self._delegation_after(rows, table, changes)
            # This is read before the proposal, whose commit settles only the earlier proposals.
            validity = self.tables.validity
            if delegation:
                stored = (*(lock for lock in table if lock.host != node_id), *delegation)
            elif rows.delegation(node_id) or ino in self.delegations.open:
                self.delegations.close(ino)
            operations = rows.operations(stored, node_id, session)
            if self.tables.kept is None or not self.store.alone:
                self.tables.all_kept = False
            elif rows.records or any(map(tag_of, table)):
                self.tables.in_rows.add(ino)
            else:
                self.tables.in_rows.discard(ino)
                self.tables.keep(ino, table)
                return
            if operations:
                if not session:
                    raise errors.NoQuorum("this host has no lock session with the cluster")
                compares = [self.session.is_ours, *rows.compares(), *conditions]
                try:
                    if not (await self.volume.txn(compares[:TXN_OPS_MAX], operations)).succeeded:
                        continue
                except errors.ClusterError:
                    self.in_doubt.add(ino)
                    raise
            if self.tables.kept is not None:
                self.tables.kept.pop(ino, None)  # it is in rows now
            if delegation:
                if ino not in self.delegations.open:
                    self.delegations.taken += 1
                self.delegations.open[ino] = validity, delegation[0]
            self.tables.note(ino, table, session)
            return


def _after_changes(rows: lock_rows.LockRows, changes: list[LockChange], conditions: list[Compare]) -> Table:
    """Returns a file's table after the changes, which add their compares to `conditions`.

    The waiting requests that have become free are granted, and the lapsed locks stay unless one is opposed.
    """
    table = rows.table
    lapsed = rows.lapsed
    for change in changes:
        lapsed = change.apply_to_lapsed(unopposed(lapsed, table))
        table = change.apply(table, conditions)
    table = with_waiters_granted(table)
    return table + unopposed(lapsed, table)


def _end(queue: list[LockChange], attempted: list[LockChange], failure: errors.AspenError | None) -> bool:
    """Removes the `attempted` changes from the front of a queue and wakes their callers. Returns False if
    retries or undos were queued in their place.
    """
    retries = list[LockChange]()
    if failure is not None:
        retries = [retry for change in attempted if (retry := change.on_failure(failure)) is not None]
        if not isinstance(failure, TRANSIENT):
            retries.clear()
    queue[: len(attempted)] = retries
    for change in attempted:
        change.set_done()
    return not retries
