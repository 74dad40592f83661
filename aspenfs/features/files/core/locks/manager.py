"""Turns the lock requests of this node's processes into transactions on lock rows.

Changes to one file's locks are serialised: each waits in the file's queue until earlier ones are committed,
and shares a transaction with other waiting changes. So processes of one node never compete in the store, and
a request after a close finds the lock free. This node's writes to the file are committed before a change is
proposed, so the next holder of the lock reads them. Under a delegation (`delegations.py`) a change waits for
the same, but is made in memory.

Only the queue's task proposes. A waiting caller may be interrupted at any time; a further change then undoes
its request. This module also tracks the locks lost in a partition. The conflict rules are in
`vfs/lock_table.py`, the rows in `rows.py`, the kernel's requests in `fuse/locks.py`.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.files.core.delegations.recalls import DONE, FAILED, LIST_LOCKS, RECALL_LOCKS
from aspenfs.features.files.core.layout import LOCK_PREFIX, SESSION_PREFIX, kept_locks_key, lock_key
from aspenfs.features.files.core.locks import rows as lock_rows
from aspenfs.features.files.core.locks.changes import DeadlockCheck, DelegationEnd, LockChange, LockRequest
from aspenfs.features.files.core.locks.delegations import (
    LockDelegations,
    Validity,
    covers,
    delegation_of,
    holders_to_recall,
    is_delegation,
    is_in_demand,
    with_recalls,
)
from aspenfs.features.files.core.session import MountSession
from aspenfs.features.files.core.volume import Volume
from aspenfs.kv.levels import LOCK_DELEGATIONS, SHARED_LOCKS
from aspenfs.kv.retry import Retry
from aspenfs.kv.types import EQUAL, Compare, Event, compare_mod_revision, delete, put
from aspenfs.kv.watch import Signal
from aspenfs.limits import LOCK_RECALL_MS_MAX, PROPOSAL_TIMEOUT_MS, TXN_OPS_MAX
from aspenfs.vfs.lock_table import (
    Lock,
    Table,
    blocking_locks,
    deadlock_cycle,
    is_request,
    with_waiters_granted,
    without_range,
)

_AGAIN_PAUSES: Final = 100  # before a failed change is retried
_POLL_S: Final = 0.02  # for the end of a delegation whose holder does not answer
# Nothing is wrong with the request: this node reaches no majority, or its disk is full.
_TRANSIENT: Final = (errors.ClusterError, errors.StoreError, errors.NoSpace)


class Locks:
    """Takes and releases file locks for one mount. `written(ino)` waits until this node's buffered writes to
    a file are in the store; `is_committed()` returns whether all of its changes of files are committed.
    """

    def __init__(
        self,
        volume: Volume,
        session: MountSession,
        written: Callable[[int], Awaitable[object]],
        is_committed: Callable[[], bool] = bool,
    ) -> None:
        self.volume, self.store, self.session, self._written = volume, volume.store, session, written
        self._is_committed, self.delegations = is_committed, LockDelegations(volume.monotonic_ns)
        self._queues: dict[int, list[LockChange]] = {}
        self._waiting: dict[int, list[LockRequest]] = {}
        self._in_doubt: set[int] = set()  # files whose last transaction failed, but may still commit
        # The locks of each file, while this node has been alone since the mount. None: they are in rows.
        self._kept: dict[int, Table] | None = None
        self._all_kept = False  # nothing is in rows
        # Files whose locks this node has lost while it was cut off -> `times_lost` at that time. A handle
        # that was opened before then may not write to the file.
        self.lost: dict[int, int] = volume.table("files.lost locks")
        self._facts = volume.table("files.locks")
        self.times_lost: int = self._facts.get("times lost", 0)
        # This node's exclusive locks: those that it holds, and lost ones that their owners have not released.
        self._held: dict[int, Table] = {}
        self._forfeited: dict[int, Table] = volume.table("files.forfeited locks", _decode)
        # For a successor, by file: its fence, whether its locks are kept in memory, and this node's locks.
        # Under a delegation these are the only copy.
        self._records: dict[int, tuple[int, bool, Table]] = volume.table("files.held locks", _decode_record)
        volume.delegations.holder.serve_locks(self)
        # For `cluster/locks`: each returns the inode numbers of the locked files of another tree.
        self.numberers: list[Callable[[set[int]], Awaitable[Mapping[int, int]]]] = []

    @property
    def _alone(self) -> bool:
        """Whether only this node's locks count: it is a single node, or the cluster does not share
        locks yet.
        """
        return self.store.alone or self.store.level < SHARED_LOCKS

    # --- requests of processes ---

    async def lock(
        self, ino: int, wanted: Lock, *, waits: bool, readable: Callable[[], Awaitable[None]]
    ) -> None:
        """Takes a lock, then awaits `readable()`, so that reads show the writes of earlier holders. An
        interrupted request is undone. Raises WouldBlock, WouldDeadlock or NoLocks.
        """
        wanted = self._own(wanted)
        until_ns = self.volume.monotonic_ns() + LOCK_RECALL_MS_MAX * 1_000_000
        while True:
            session = await self._ready(waits=waits)
            request = LockRequest(wanted, waits=waits)
            try:
                await self._do(ino, request)
                if request.error is None and not request.needs_recall:
                    if not request.wanted.ticket or await self._granted(ino, request, session):
                        await readable()
                        if self.session.created == session:
                            self._note_granted(ino, wanted)
                            return
                    continue  # the session ended meanwhile, and the request with it
            except BaseException:
                if not request.error:
                    self._enter(ino, request.undo())
                raise
            if request.error is None:
                await self._recall(ino, wanted, until_ns)
            elif not isinstance(request.error, _TRANSIENT):
                raise request.error
            elif not waits:
                raise errors.NoLocks(f"this host can not agree with the others: {request.error}")

    def lock_now(self, ino: int, wanted: Lock, *, waits: bool) -> bool:
        """Takes a lock without suspending, on a node that has been alone since the mount or under a
        delegation. Returns False, with nothing changed, in any other case or if it would have to wait.
        """
        if not self._is_local(ino):
            return self._lock_delegated(ino, wanted)
        request = LockRequest(self._own(wanted), waits=waits)
        table = request.made(self._table(ino), [])
        if request.wanted.ticket:
            return False
        self._keep(ino, table)
        if request.error is not None:
            raise request.error
        return True

    def unlock_now(self, ino: int, owner: Lock) -> bool:
        """Releases a range without suspending. Returns False, with nothing changed, where `lock_now` is not
        possible.
        """
        mine = partial(without_range, owner=self._own(owner), start=owner.start, end=owner.end)
        return self._release_now(ino, mine)

    def _release_now(self, ino: int, release: Callable[[Table], Table]) -> bool:
        if self._is_local(ino):
            self._keep(ino, release(self._table(ino)))
        elif self._usable_delegation(ino) and self._is_committed():
            self._note(ino, release(self._recorded(ino)), self.session.created)
        else:
            return False
        return True

    def _own(self, lock: Lock) -> Lock:
        return lock._replace(host=self.store.node_id, since=self.volume.now())

    async def unlock(self, ino: int, owner: Lock) -> None:
        """Releases the range of `owner`. Returns after the first attempt to commit that; a failed attempt is
        repeated in the background."""
        if self.may_have(ino):
            mine = partial(without_range, owner=self._own(owner), start=owner.start, end=owner.end)
            self._update_forfeited(ino, mine)
            await self._do(ino, LockChange(mine))

    def closed(self, ino: int, owner: int) -> Signal | None:
        """Releases the fcntl(2) locks of a process that has closed the file; local requests see that at once.
        Returns a signal that is set when the release is committed, or None if there is nothing to wait for.
        """
        host = self.store.node_id
        return self._drop(ino, lambda lock: lock.owner == owner and lock.host == host and not lock.is_flock)

    def released(self, ino: int, handle: int) -> Signal | None:
        """Releases the locks that were taken through a handle, at its RELEASE."""
        host = self.store.node_id
        return self._drop(ino, lambda lock: lock.handle == handle and lock.host == host)

    def _drop(self, ino: int, goes: Callable[[Lock], bool]) -> Signal | None:
        if not self.may_have(ino):
            return None

        def without(table: Table) -> Table:
            return tuple(lock for lock in table if lock.ticket or not goes(lock))

        self._update_forfeited(ino, without)
        return None if self._release_now(ino, without) else self._enter(ino, LockChange(without))

    def may_have(self, ino: int) -> bool:
        """Whether this node may have a lock on the file."""
        return ino in self.volume.fences or ino in self._queues or ino in self._forfeited

    def blocking_lock(self, ino: int, wanted: Lock) -> Lock | None:
        """Returns a lock that conflicts with `wanted` in the local state, or None.

        A lock of another node has pid 0, because its pid would name an unrelated local process. A lock whose
        release is queued counts as released. Locks under other nodes' delegations take `test_lock`.
        """
        host, table = self.store.node_id, self._foreseen(ino, self._rows(ino).table)
        for lock in blocking_locks(table, wanted._replace(host=host)):
            if not is_delegation(lock):
                return lock if lock.host == host else lock._replace(pid=0)
        return None

    async def test_lock(self, ino: int, wanted: Lock) -> Lock | None:
        """Like `blocking_lock`, after recalling the delegations that may hide such a lock. Raises NoLocks."""
        wanted, until_ns = self._own(wanted), self.volume.monotonic_ns() + LOCK_RECALL_MS_MAX * 1_000_000
        await self._recall(ino, wanted, until_ns)
        return self.blocking_lock(ino, wanted)

    def _foreseen(self, ino: int, table: Table) -> Table:
        """Returns the table without the locks whose release is queued."""
        for change in self._queues.get(ino, ()):
            table = change.foreseen(table)
        return table

    # --- waiting ---

    async def _ready(self, *, waits: bool) -> int:
        """Waits until this node can take locks, and returns its session. Raises NoLocks if it is cut off, or
        if another node's locks are not in rows.
        """
        tasks, session = self.volume.tasks, self.session
        until = self.volume.monotonic_ns() + PROPOSAL_TIMEOUT_MS * 1_000_000
        while not session.created or self._is_rising():
            if tasks is None or (not waits and self.volume.monotonic_ns() > until):
                raise errors.NoLocks("this host is not in touch with the others")
            try:
                if session.created:
                    await self.store.require_level(SHARED_LOCKS)
                else:
                    await tasks.pause()
            except errors.UpgradeNeeded:
                break  # until then each node has locks of its own
            except errors.NoQuorum:
                continue
        while not self._alone and (elsewhere := list(lock_rows.nodes_with_private_locks(self.volume))):
            host, for_ever = max(elsewhere, key=itemgetter(1))
            if for_ever:
                raise errors.NoLocks(f"node {host} keeps its locks for itself until it is mounted again")
            if tasks is None or (not waits and self.volume.monotonic_ns() > until):
                raise errors.NoLocks(f"node {host} has not told its locks yet")
            await tasks.pause()
        return session.created

    def _is_rising(self) -> bool:
        """Whether the cluster has yet to reach the feature level of shared locks. It soon will, unless a
        member runs an older release.
        """
        return self.store.level < SHARED_LOCKS and not self.store.is_only_member

    async def _granted(self, ino: int, request: LockRequest, session: int) -> bool:
        """Waits until a queued request is granted. Returns False if the session ends first. Raises
        WouldDeadlock if the request is part of a deadlock.
        """
        assert self.volume.tasks is not None  # without tasks no holder could release it
        self._waiting.setdefault(ino, []).append(request)
        try:
            # Until the delegations have ended, the rows lack locks through which the request may deadlock.
            while self._waits_for_delegations(ino, request):
                request.over, request.awaits_delegations = self.volume.tasks.event(), True
                await request.over.wait()
            request.over, request.awaits_delegations = self.volume.tasks.event(), False
            circle = partial(self._deadlock_compares, request.wanted)
            if not request.wanted.is_flock and circle():
                victim = DeadlockCheck(request, circle)
                await self._do(ino, victim)
                if victim.found:
                    request.error = errors.WouldDeadlock("it would wait for itself")
                    raise request.error
            self._wake_granted(ino)
            await request.over.wait()
        finally:
            self._waiting[ino].remove(request)
            if not self._waiting[ino]:
                del self._waiting[ino]
        return self.session.created == session

    def _wake_granted(self, ino: int) -> None:
        """Wakes this node's requests that are no longer waiting in the file's table, and those that wait for
        the end of delegations.
        """
        if ino in self._waiting:
            by_ticket = {lock.ticket: lock for lock in self._rows(ino).table}
            for request in self._waiting[ino]:
                lock = by_ticket.get(request.wanted.ticket)
                is_over = lock is None or not is_request(lock, request.wanted)
                if (is_over or request.awaits_delegations) and request.over is not None:
                    request.over.set()

    def on_change(self, event: Event) -> None:
        """Handles an applied change from any node. Call `MountSession.on_change` first."""
        if event.key.startswith(LOCK_PREFIX):
            ino = int.from_bytes(event.key[3:11], "big")
            self._wake_granted(ino)
            self._follow_rows(ino, event)
        elif event.key.startswith(SESSION_PREFIX):
            self._sessions_changed()

    def _sessions_changed(self) -> None:
        """Re-examines the waiting requests after any node's session began or ended, since the locks of an
        ended session are free.
        """
        self._note_lost()
        for ino in list(self._waiting):
            self._wake_granted(ino)
            self._enter(ino, LockChange())

    def state_replaced(self) -> None:
        """Re-examines everything after the state was replaced as a whole, with any recall in it."""
        self._sessions_changed()
        if self.session.created:
            for ino in list(filter(self._has_delegation_row, lock_rows.files(self.volume))):
                self._enter(ino, DelegationEnd())

    # --- delegations: the holder ---

    def _recorded(self, ino: int) -> Table:
        """Returns the locks that this node holds on a file, as of its last change."""
        record = self._records.get(ino)
        return () if record is None else record[2]

    @property
    def _validity(self) -> Validity:
        return self.session.created, self.store.abandoned_total

    def _usable_delegation(self, ino: int) -> Lock | None:
        """Returns the delegation under which a file's locks can change at once, or None."""
        validity, delegation = self.delegations.open.get(ino, (None, None))
        is_busy = self.is_changing(ino) or ino in self._forfeited
        return None if is_busy or validity != self._validity else delegation

    def is_changing(self, ino: int) -> bool:
        """Whether a change of the file's locks is queued, or has an unknown outcome."""
        return ino in self._queues or ino in self._in_doubt

    def _lock_delegated(self, ino: int, wanted: Lock) -> bool:
        """Grants a lock at once, if it is free and the file's queue would have nothing to wait for."""
        delegation = self._usable_delegation(ino)
        if delegation is None or not self.store.is_current():
            return False
        # A further exclusive lock releases nothing, so it need not wait for this node's writes.
        if not (self._is_committed() or (wanted.is_exclusive and ino in self.volume.fences)):
            return False
        request = LockRequest(self._own(wanted), waits=False)
        table = request.made(self._recorded(ino), [])
        if request.error is not None or not covers(delegation, table):
            return False
        self._note(ino, table, self.session.created)
        self.delegations.note_grant(ino)
        return True

    def _delegation_after(self, rows: lock_rows.LockRows, table: Table, changes: list[LockChange]) -> Table:
        """Returns the entries of the delegation that this node keeps or takes when `changes` turn `rows` into
        `table`; none if its locks belong into its row.
        """
        own, ino, delegations = self.store.node_id, rows.ino, self.delegations
        held = rows.delegation(own)
        if not (held or delegations.watches(ino)):
            return ()
        if (
            any(isinstance(change, DelegationEnd) for change in changes)
            or is_in_demand((*held, *rows.table, *table))
            or (held and not delegations.is_open(ino, self._validity))
        ):
            return ()
        before, mine = (tuple(lock for lock in some if lock.host == own) for some in (rows.table, table))
        if held and covers(held[0], mine):
            return held
        # If the outcome stays unknown, the new delegation has the recorded locks. So it must cover those too.
        is_exclusive = any(lock.is_exclusive for lock in (*held, *before, *mine))
        taken = delegation_of(own, is_exclusive, self.volume.now())
        others = tuple(lock for lock in table if lock.host != own)
        is_possible = self.store.level >= LOCK_DELEGATIONS and not self.store.alone and self._kept is None
        if is_possible and mine and covers(taken[0], mine) and set(before) == set(self._recorded(ino)):
            return taken if delegations.may_take(ino, others, is_exclusive=is_exclusive) else ()
        return ()

    def _has_delegation_row(self, ino: int) -> bool:
        row = self.store.get(lock_key(ino, self.store.node_id))
        return row is not None and lock_rows.has_delegation(row.value)

    def _follow_rows(self, ino: int, event: Event) -> None:
        """Notes other nodes' locks, and gives a delegation back that is recalled, or that this node has
        without having opened it.
        """
        own, host = self.store.node_id, int.from_bytes(event.key[11:19], "big")
        if self.store.level < LOCK_DELEGATIONS:
            return
        with suppress(errors.NotSupported):  # the next request for this file reports it
            if host != own and self.delegations.watches(ino):
                values = [record.value for record in (event.record, event.previous) if record is not None]
                locks = tuple(lock for value in values for lock in lock_rows.unpack(host, value)[1])
                self.delegations.note_foreign(ino, locks)
            if self._has_delegation_row(ino):
                rows = lock_rows.read(self.volume, ino)
                is_wanted = is_in_demand(rows.table) or not self.delegations.is_open(ino, self._validity)
                if is_wanted and rows.sessions.get(own) == self.session.created:
                    self._enter(ino, LockChange())

    async def give_back(self, ino: int) -> None:
        """Ends this node's delegation of a file. Returns after the first attempt to commit that. Raises
        NoQuorum without a session, as before a successor has taken over.
        """
        if not self.session.created:
            raise errors.NoQuorum("this host has no session")
        await self._do(ino, DelegationEnd())

    def delegated_rows(self) -> list[tuple[int, bytes]]:
        """Returns each file that this node has a delegation of, with its locks as a row."""
        return [(ino, lock_rows.pack(0, self._recorded(ino))) for ino in self.delegations.open]

    async def round(self) -> None:
        """Gives back the delegations that are idle. Call it about twice a second."""
        for ino in self.delegations.idle():
            if ino not in self._queues:
                self._enter(ino, DelegationEnd())

    async def end_delegations(self) -> None:
        """Gives back all delegations and takes no more, so that no other node waits for a successor."""
        self.delegations.end()
        for over in [self._enter(ino, DelegationEnd()) for ino in {*self.delegations.open, *self._queues}]:
            assert over is not None  # it has just been made
            await over.wait()

    # --- delegations: the other nodes ---

    def _waits_for_delegations(self, ino: int, request: LockRequest) -> bool:
        """Whether a queued fcntl(2) request is still waiting, in a file with delegations. Its row is their
        recall.
        """
        if request.wanted.is_flock or self.store.level < LOCK_DELEGATIONS:
            return False
        table = self._rows(ino).table
        return any(map(is_delegation, table)) and any(is_request(lock, request.wanted) for lock in table)

    async def _recall(self, ino: int, wanted: Lock, until_ns: int) -> None:
        """Returns when the local state shows whether a process's lock conflicts with `wanted`, because no
        delegation hides that any more. Raises NoLocks at `until_ns`, or if this node is cut off.

        There is no force, because the holder's processes may have locks. They end with its session.
        """
        tasks, recalls, asked = self.volume.tasks, self.volume.delegations.recalls, set[int]()
        while holders := holders_to_recall(table := self._foreseen(ino, self._rows(ino).table), wanted):
            if tasks is None or self.volume.monotonic_ns() > until_ns:
                raise errors.NoLocks(f"node {holders[0]} does not tell its locks on inode {ino}")
            if unasked := [host for host in holders if host not in asked]:
                for host in unasked:
                    asked.add(host)
                    if await recalls.send(host, RECALL_LOCKS, ino) != DONE:
                        asked.update(unasked)  # the flag reaches the others sooner
                        break
            else:
                if with_recalls(table, wanted) != table:
                    self._enter(ino, LockChange(partial(with_recalls, wanted=wanted)))
                await tasks.wait(tasks.event(), _POLL_S)
            try:
                await self.store.barrier()
            except _TRANSIENT as error:
                raise errors.NoLocks(f"this host can not agree with the others: {error}") from None

    async def ask_holders(self) -> dict[tuple[int, int], Table]:
        """Returns the locks under other nodes' delegations, by file and node, for `all`. It recalls nothing,
        and leaves out the nodes that do not answer.
        """
        own, found = self.store.node_id, dict[tuple[int, int], Table]()
        tables = (self._rows(ino).table for ino in self._files())
        for host in sorted({lock.host for table in tables for lock in table if is_delegation(lock)} - {own}):
            answer = await self.volume.delegations.recalls.send(host, LIST_LOCKS, None)
            if answer != FAILED:
                found.update({(ino, host): lock_rows.unpack(host, row)[1] for ino, row in answer})
        return found

    # --- cut off ---

    def _note_lost(self) -> None:
        """Records the locks that ended with an earlier session. Uncommitted writes under them fail their
        fence, and their former holders must not write any more."""
        gone = [ino for ino, fence in self.volume.fences.items() if fence != self.session.created]
        if gone:
            self.times_lost = self._facts["times lost"] = self.times_lost + 1
            self.lost.update(dict.fromkeys(gone, self.times_lost))
            for ino in gone:
                held = self._foreseen(ino, self._held.pop(ino, ()))
                self._set_forfeited(ino, self._forfeited.get(ino, ()) + held)
                self._enter(ino, LockChange())  # removes the fence; calls under way have their copy

    def _note_granted(self, ino: int, wanted: Lock) -> None:
        """Records a granted lock. Its owner no longer relies on the locks that it had lost."""
        self._note_held(ino, self._rows(ino).table)  # another node may have granted it
        if self.store.level >= LOCK_DELEGATIONS and not self.store.alone:
            self.delegations.note_grant(ino)
        owner = wanted.owner, wanted.is_flock
        self._update_forfeited(
            ino, lambda table: tuple(lock for lock in table if (lock.owner, lock.is_flock) != owner)
        )

    def _note_held(self, ino: int, table: Table) -> None:
        own = self.store.node_id
        mine = tuple(lock for lock in table if lock.host == own and not lock.ticket)
        if mine:
            is_kept = self._kept is not None and ino in self._kept
            self._records[ino] = self.volume.fences.get(ino, self.session.created), is_kept, mine
        else:
            self._records.pop(ino, None)
        if held := tuple(lock for lock in mine if lock.is_exclusive):
            self._held[ino] = held
        else:
            self._held.pop(ino, None)
        self._update_forfeited(ino, tuple)

    def _update_forfeited(self, ino: int, change: Callable[[Table], Table]) -> None:
        if ino in self._forfeited:
            self._set_forfeited(ino, change(self._forfeited[ino]))

    def _set_forfeited(self, ino: int, table: Table) -> None:
        """Records the lost locks on a file that their owners have not released yet.

        While a process relies on a lost lock, it or its children may write through any descriptor, as under
        flock(1). So this node refuses all writes to the file, except under a new exclusive lock.
        """
        if table:
            self._forfeited[ino] = table
        else:
            self._forfeited.pop(ino, None)
        if table and ino not in self._held:
            self.volume.forfeited.add(ino)
        else:
            self.volume.forfeited.discard(ino)

    # --- the queue of a file ---

    def _enter(self, ino: int, change: LockChange) -> Signal | None:
        """Queues a change. The signal is set after the first attempt to commit it."""
        tasks = self.volume.tasks
        assert tasks is not None  # only `_do` works without tasks
        change.over = change.over or tasks.event()
        if ino in self._queues:
            self._queues[ino].append(change)
        else:
            self._queues[ino] = [change]
            tasks.spawn(partial(self._run, ino))
        return change.over

    async def _do(self, ino: int, change: LockChange) -> None:
        """Queues a change and waits for the first attempt to commit it."""
        tasks = self.volume.tasks
        if ino in self._queues or (tasks is not None and not self.store.alone):
            over = self._enter(ino, change)
            assert over is not None  # it has just been made
            await over.wait()
            return
        self._queues[ino] = [change]
        try:
            await self._turn(ino)  # on a node alone, its transaction suspends only on a full disk
        finally:
            if not self._queues[ino]:
                del self._queues[ino]
            elif tasks is not None:
                tasks.spawn(partial(self._run, ino))

    async def _run(self, ino: int) -> None:
        tasks = self.volume.tasks
        assert tasks is not None  # this is one of them
        try:
            while self._queues[ino]:
                if not await self._turn(ino):
                    for _ in range(_AGAIN_PAUSES):
                        await tasks.pause()
            del self._queues[ino]
        except Exception:
            tasks.spawn(partial(self._run, ino))  # for the changes that were queued since
            raise

    async def _turn(self, ino: int) -> bool:
        """Commits the queued changes of a file. Returns False if some must be retried. Cancellation leaves
        the queue unchanged.
        """
        queue = self._queues[ino]
        some = list(queue)
        try:
            await self._written(ino)
            if ino in self.volume.fences or self.volume.delegations.is_under_way(ino):
                # All work, since a lock may protect other files. A loss is reported to descriptors, not here.
                await self.store.ahead.drain()
            if ino in self.delegations.open and any(isinstance(change, LockRequest) for change in some):
                await self.store.barrier()  # in place of the commit, it shows that the session still exists
            await self._commit(ino, some)
        except errors.AspenError as error:
            return _end(queue, some, error)
        except Exception as error:
            _end(queue, some, errors.NoLocks(f"unexpected error: {error!r}"))
            raise
        return _end(queue, some, None)

    async def _commit(self, ino: int, changes: list[LockChange]) -> None:
        """Commits the changes in one transaction. A refusal is based on the local state, which may lag."""
        own = self.store.node_id
        if ino in self._in_doubt:
            # A node's proposals apply in order, so after this one the table shows the earlier one's outcome.
            await self.volume.txn([], [])
            self._in_doubt.remove(ino)
        retry = Retry()
        while retry.attempt():
            session, conditions = self.session.created, list[Compare]()
            rows = self._rows(ino)
            table = rows.table
            for change in changes:
                table = change.made(table, conditions)
            table = with_waiters_granted(table)
            stored, delegation = table, self._delegation_after(rows, table, changes)
            validity = self._validity  # before the proposal, which decides only the earlier ones
            if delegation:
                stored = (*(lock for lock in table if lock.host != own), *delegation)
            elif rows.delegation(own) or ino in self.delegations.open:
                self.delegations.close(ino)
            operations = rows.operations(stored, own, session)
            if self._kept is not None and self.store.alone:
                self._keep(ino, table)
                return
            self._all_kept = False
            if operations:
                if not session:
                    raise errors.NoQuorum("this host has no session")
                compares = [self.session.is_ours, *rows.compares(), *conditions]
                try:
                    if not (await self.volume.txn(compares[:TXN_OPS_MAX], operations)).succeeded:
                        continue
                except errors.ClusterError:
                    self._in_doubt.add(ino)
                    raise
            if self._kept is not None:
                self._kept.pop(ino, None)  # it is in rows now
            if delegation:
                self.delegations.taken += ino not in self.delegations.open
                self.delegations.open[ino] = validity, delegation[0]
            self._note(ino, table, session)
            return

    # --- maintenance ---

    async def tidy(self) -> None:
        """Deletes the rows of ended sessions. Only the node with the oldest session does so."""
        created = self.session.created
        if created and self._kept is None and all(other.created > created for other in self.session.others()):
            for ino in list(lock_rows.files(self.volume)):
                rows = lock_rows.read(self.volume, ino)
                if rows.records.keys() != rows.parts.keys():
                    await self._do(ino, LockChange())

    def all(self, answers: Mapping[tuple[int, int], Table] | None = None) -> Iterator[tuple[int, Lock]]:
        """Yields all held and waiting locks with their inodes, each file's in order of arrival. Another
        node's delegation is replaced by its `answers` (`ask_holders`), or else yielded as one lock.
        """
        for ino in sorted(self._files()):
            locks = list[Lock]()
            for lock in self._rows(ino).table:
                if not is_delegation(lock):
                    locks.append(lock)
                elif not lock.is_flock:
                    locks += (answers or {}).get((ino, lock.host), (lock,))
            for lock in sorted(locks, key=lambda lock: (lock.ticket, lock.since)):
                yield ino, lock

    # --- memory or rows ---

    def _is_local(self, ino: int) -> bool:
        """Whether a file's locks can change at once: all locks are in memory, and its queue is empty."""
        return self._all_kept and self.store.alone and ino not in self._queues and ino not in self._forfeited

    def _table(self, ino: int) -> Table:
        return (self._kept or {}).get(ino, ())

    def _keep(self, ino: int, table: Table) -> None:
        """Stores the locks of a file in memory."""
        assert self._kept is not None
        table = with_waiters_granted(table)
        if table:
            self._kept[ino] = table
        else:
            self._kept.pop(ino, None)
        self._note(ino, table, self.session.created)

    def _note(self, ino: int, table: Table, session: int) -> None:
        """Sets or removes the file's fence for its new table, and wakes granted requests."""
        if any(lock.host == self.store.node_id for lock in table):
            self.volume.fences[ino] = session
        else:
            self.volume.fences.pop(ino, None)
        self._note_held(ino, table)
        self._wake_granted(ino)

    def _rows(self, ino: int) -> lock_rows.LockRows:
        """Returns a file's lock rows. If this node's locks are in memory, `table` has those instead of the
        stored ones or its delegation.
        """
        rows = lock_rows.read(self.volume, ino, alone=self._alone)
        if self._kept is not None and ino in self._kept:
            return rows._replace(table=self._kept[ino])
        if rows.delegation(own := self.store.node_id):
            others = (lock for lock in rows.table if lock.host != own)
            return rows._replace(table=(*others, *self._recorded(ino)))
        return rows

    def _files(self, *, waited_for: bool = False) -> set[int]:
        return {*lock_rows.files(self.volume, waited_for=waited_for), *(self._kept or ())}

    async def begin(self, *, by_kernel: bool) -> None:
        """Records for present and future members where this node keeps its locks. Call it before the mount.
        `by_kernel` means that the kernel handles them itself.
        """
        if by_kernel:
            await self._declare(lock_rows.BY_KERNEL)
        elif self._kept is not None:  # as the previous daemon has declared
            return
        elif self.store.alone and self.session.created and "kept" not in self._facts:
            await self._declare(lock_rows.in_memory(self.session.created))
            self._kept, self._all_kept = {}, True
        else:
            await self._declare(None)
        self._facts["kept"] = self._kept is not None

    def take_over(self, handles: Collection[int]) -> None:
        """Goes on with the locks of the previous daemon, after its session was taken over. `handles` are
        those that are still open. Requests that were waiting are withdrawn, because they are read again.
        """
        own, stored = self.store.node_id, list(lock_rows.files(self.volume))

        def still_held(table: Table) -> Table:
            return tuple(
                lock for lock in table if lock.host != own or (not lock.ticket and lock.handle in handles)
            )

        if self._facts.setdefault("kept", False):
            self._kept = {}
        for ino, (fence, is_kept, locks) in list(self._records.items()):
            table = still_held(locks)
            if table and is_kept and self._kept is not None:
                self._kept[ino] = table
            self._note(ino, table, fence)
        for ino, table in list(self._forfeited.items()):
            self._set_forfeited(ino, still_held(table))
        in_rows = [ino for ino in stored if own in lock_rows.read(self.volume, ino).parts]
        self._all_kept = self._kept is not None and self.store.alone and not in_rows
        self._note_lost()
        for ino in {*in_rows, *self._records}.difference(self._kept or ()):
            if not self.store.alone:
                self._in_doubt.add(ino)  # the state may lack a delegation, under which the records count
            self._enter(ino, LockChange(still_held))

    async def publish(self) -> None:
        """Moves the locks from memory into rows after other nodes have joined. Their lock requests wait for
        that.
        """
        while self._kept and not self.store.alone:
            await self._do(next(iter(self._kept)), LockChange())
        if not self.store.alone:
            if self._kept is not None:
                self._kept, self._facts["kept"] = None, False  # first: from now on no lock is kept in memory
            await self._declare(None)

    async def end(self) -> None:
        """Removes the row that `begin` wrote. Call it after the unmount."""
        await self._declare(None)

    async def _declare(self, value: bytes | None) -> None:
        key = kept_locks_key(self.store.node_id)
        row = self.store.get(key)
        if value != (None if row is None else row.value):
            await self.volume.txn([], [delete(key) if value is None else put(key, value)])

    def _deadlock_compares(self, request: Lock) -> list[Compare]:
        """Returns compares that hold while `request` is part of a deadlock; empty if it is not."""
        tables = {ino: self._rows(ino).table for ino in self._files(waited_for=True)}
        if not any(request in table for table in tables.values()):
            return []
        compares = []
        for lock in deadlock_cycle(request, list(tables.values())):
            key = lock_key(next(ino for ino, table in tables.items() if lock in table), lock.host)
            row = self.store.get(key)
            revision = 0 if row is None else row.mod_revision  # none yet: it is kept in memory
            compares.append(compare_mod_revision(key, EQUAL, revision))
        return compares


def _decode(locks: Any) -> Table:
    return tuple(map(Lock._make, locks))


def _decode_record(record: Any) -> tuple[int, bool, Table]:
    fence, is_kept, locks = record
    return fence, is_kept, _decode(locks)


def _end(queue: list[LockChange], some: list[LockChange], failure: errors.AspenError | None) -> bool:
    """Removes the attempted changes `some` from the front of a queue and wakes their callers. Returns False
    if retries or undos were queued in their place.
    """
    left = list[LockChange]()
    if failure is not None:
        left = [rest for change in some if (rest := change.failed(failure)) is not None]
        if not isinstance(failure, _TRANSIENT):
            left.clear()
    queue[: len(some)] = left
    for change in some:
        change.end()
    return not left
