"""The waits of a lock request: for this node's session, the recall of other delegations, and its grant.
If two processes each wait for a file that the other has locked, one of them gets EDEADLK here.
"""

from functools import partial
from operator import itemgetter
from typing import Final

from aspenfs import errors
from aspenfs.file_locks import rows as lock_rows
from aspenfs.file_locks.changes import DeadlockCheck, LockChange, LockRequest
from aspenfs.file_locks.delegations import holders_to_recall, is_delegation, with_recalls
from aspenfs.file_locks.keys import lock_key
from aspenfs.file_locks.ports import DONE, FAILED, LIST_LOCKS, RECALL_LOCKS, TRANSIENT
from aspenfs.file_locks.queues import LockQueues
from aspenfs.file_locks.tables import LockTables
from aspenfs.limits import PROPOSAL_TIMEOUT_MS
from aspenfs.state_machine.patience import is_patient
from aspenfs.state_machine.types import EQUAL, Compare, compare_mod_revision
from aspenfs.vfs.locks.table import Lock, Table, deadlock_cycle, is_request

_POLL_S: Final = 0.02  # a delegation whose holder does not answer is checked this often


class LockWaits:
    def __init__(self, tables: LockTables, queues: LockQueues) -> None:
        self.volume = tables.volume
        self.store = tables.store
        self.session = tables.session
        self.tables = tables
        self.queues = queues

    async def ready(self, *, waits: bool) -> int:
        """Waits until this node can take locks, and returns its session. Raises NoLocks if it is cut off, or
        if another node's locks are not in rows.
        """
        tasks = self.volume.tasks
        session = self.session
        until_ns = self.volume.monotonic_ns() + PROPOSAL_TIMEOUT_MS * 1_000_000
        while not session.created or self.volume.fences.lapsed:
            if tasks is None or (not waits and self.volume.monotonic_ns() > until_ns and not is_patient()):
                raise errors.NoLocks("this host is not connected to the cluster")
            await tasks.pause()
        while not self.tables.alone and (elsewhere := list(lock_rows.nodes_with_private_locks(self.volume))):
            host, for_ever = max(elsewhere, key=itemgetter(1))  # a node that keeps them for ever comes first
            if for_ever:
                raise errors.NoLocks(f"node {host} does not share its locks until it is mounted again")
            if tasks is None or (not waits and self.volume.monotonic_ns() > until_ns):
                raise errors.NoLocks(f"node {host} has not reported its locks yet")
            await tasks.pause()
        return session.created

    async def granted(self, ino: int, request: LockRequest, session: int) -> bool:
        """Waits until a queued request is granted. Returns False if the session ends first. Raises
        WouldDeadlock if the request is part of a deadlock.
        """
        assert self.volume.tasks is not None  # without tasks no holder could release it
        self.tables.waiting.setdefault(ino, []).append(request)
        try:
            # Until the delegations have ended, the rows lack locks through which the request may deadlock.
            while self._waits_for_delegations(ino, request):
                request.done = self.volume.tasks.event()
                request.awaits_delegations = True
                await request.done.wait()
            request.done = self.volume.tasks.event()
            request.awaits_delegations = False
            cycle_compares = partial(self._deadlock_compares, request.wanted)
            if not request.wanted.is_flock and cycle_compares():
                victim = DeadlockCheck(request, cycle_compares)
                await self.queues.do(ino, victim)
                if victim.is_deadlocked:
                    request.error = errors.WouldDeadlock("waiting for this lock would deadlock")
                    raise request.error
            self.tables.wake_granted(ino)
            await request.done.wait()
        finally:
            self.tables.waiting[ino].remove(request)
            if not self.tables.waiting[ino]:
                del self.tables.waiting[ino]
        return self.session.created == session

    def _deadlock_compares(self, request: Lock) -> list[Compare]:
        """Returns compares that hold while `request` is part of a deadlock; empty if it is not."""
        tables = {ino: self.tables.rows(ino).table for ino in self.tables.files(waited_for=True)}
        if not any(request in table for table in tables.values()):
            return []
        compares = []
        for lock in deadlock_cycle(request, list(tables.values())):
            key = lock_key(next(ino for ino, table in tables.items() if lock in table), lock.host)
            row = self.store.get(key)
            revision = 0 if row is None else row.mod_revision  # a lock that is kept in memory has no row yet
            compares.append(compare_mod_revision(key, EQUAL, revision))
        return compares

    def _waits_for_delegations(self, ino: int, request: LockRequest) -> bool:
        """Whether a queued fcntl(2) request is still waiting, in a file with delegations. Its row is their
        recall.
        """
        if request.wanted.is_flock:
            return False
        table = self.tables.rows(ino).table
        return any(map(is_delegation, table)) and any(is_request(lock, request.wanted) for lock in table)

    async def recall(self, ino: int, wanted: Lock, until_ns: int) -> None:
        """Returns when the local state shows whether a process's lock conflicts with `wanted`, because no
        delegation hides that any more. Raises NoLocks at `until_ns`, or if this node is cut off.

        There is no force, because the holder's processes may have locks. They end with its session.
        """
        tasks = self.volume.tasks
        asked_hosts = set[int]()
        while holders := holders_to_recall(
            table := self.queues.preview(ino, self.tables.rows(ino).table), wanted
        ):
            if tasks is None or self.volume.monotonic_ns() > until_ns:
                raise errors.NoLocks(f"node {holders[0]} has not reported its locks on inode {ino}")
            if unasked := [host for host in holders if host not in asked_hosts]:
                for host in unasked:
                    asked_hosts.add(host)
                    if await self.volume.ask_holder(host, RECALL_LOCKS, ino) != DONE:
                        asked_hosts.update(unasked)  # the flag reaches the others sooner
                        break
            else:
                if with_recalls(table, wanted) != table:
                    self.queues.enter(ino, LockChange(partial(with_recalls, wanted=wanted)))
                await tasks.wait(tasks.event(), _POLL_S)
            try:
                await self.store.barrier()
            except TRANSIENT as error:
                raise errors.NoLocks(f"this host cannot reach a quorum: {error}") from None

    async def ask_holders(self) -> dict[tuple[int, int], Table]:
        """Returns the locks under other nodes' delegations, by file and node, for `all`. It recalls nothing,
        and leaves out the nodes that do not answer.
        """
        node_id = self.store.node_id
        locks = dict[tuple[int, int], Table]()
        tables = (self.tables.rows(ino).table for ino in self.tables.files())
        holders = {lock.host for table in tables for lock in table if is_delegation(lock)}
        for host in sorted(holders - {node_id}):
            answer = await self.volume.ask_holder(host, LIST_LOCKS, None)
            if answer != FAILED:
                locks.update({(ino, host): lock_rows.unpack(host, row)[1] for ino, row in answer})
        return locks
