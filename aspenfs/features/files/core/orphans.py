"""Orphans: inodes that lost their last name while a process on any node may still use them.

A node *uses* an inode that it has open, or that its kernel or a client has not forgotten. A kernel forgets an
inode as soon as it has lost the name, unless a bind mount or an O_PATH descriptor still leads there.

On a single node the last unlink can check whether a file is in use. In a cluster the inode always becomes an
orphan first, and these rules delete it (docs/dev/design/files.md):

1. A node that applies the unlink records the orphan. It may still open it for a moment: a lookup of the old
   name may be in flight, and a rename must look atomic to that lookup.
2. A round later the node writes a hold row for each recorded orphan that it uses. In the same transaction
   its session acknowledges all orphans up to that revision. From just before then on, the node never opens an
   orphan for which it has no hold row.
3. An orphan is deleted when it has no hold rows and every session older than it has acknowledged its
   revision. The deleting transaction compares all that.
4. A node's hold rows are attached to its session's lease. A node whose session has ended may lose its
   orphans.
5. A client mount has hold rows of its own, which outlast its member. For a client without a table of slots,
   a member that it leaves *parks* the open orphans: it writes hold rows of no node, with a short lease. The
   next member holds them anew, if their deletion has not begun.

Sessions are in `session.py`, unlinking in `namespace.py`.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.chunks.core.references import References
from aspenfs.features.files.core.content import EXTENTS_A_STEP, INLINE_BYTES_A_STEP, OPS_ROOM, FileContent
from aspenfs.features.files.core.layout import (
    HOLD_PREFIX,
    IN_TRASH,
    ORPHAN_GOING,
    ORPHAN_LIVE,
    ORPHAN_PREFIX,
    hold_key,
    hold_prefix,
    inode_key,
    orphan_key,
    session_key,
    unpack_inode,
)
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.session import HOLDS_A_STEP, MountSession, PeerSession
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.features.files.core.volume import Volume
from aspenfs.state_machine.speculative.writes import PROVISIONAL
from aspenfs.state_machine.types import (
    EQUAL,
    GREATER,
    Compare,
    Event,
    Record,
    compare_field,
    compare_mod_revision,
    compare_value,
    delete,
    max_,
    merge,
    prefix_end,
    put,
    range_empty,
)

GRACE_ROUNDS: Final = 2  # during which an orphan may be opened by its old name
ADOPTION_ROUNDS: Final = 20  # between two searches for abandoned orphans
BATCH: Final = 39  # orphans that one transaction ends: as many as fit with three operations each
_NO_NODE: Final = 0  # in the hold row of a parked orphan


class Orphans:
    """Tracks, holds and deletes orphans for one mount.

    `is_open(ino)` returns whether this node has the inode open, `is_known(ino)` whether this node's kernel
    has looked it up and not forgotten it.
    """

    def __init__(
        self,
        volume: Volume,
        content: FileContent,
        is_open: Callable[[int], bool],
        is_known: Callable[[int], bool],
    ) -> None:
        self.volume = volume
        self.content = content
        self.store = volume.store
        self.is_open = is_open
        self.is_known = is_known
        self.session = MountSession(volume)
        # The orphans that this node may still open, each with the revision of its unlink.
        self.openable: dict[int, int] = {}
        self.held: set[int] = set()  # those of them for which this node has a hold row
        self.to_delete: dict[int, None] = {}  # orphans that this node deletes, in this order
        self._letting_go: set[int] = set()  # orphans whose hold rows this node must delete
        self._marks: deque[int] = deque(maxlen=GRACE_ROUNDS)  # the revision at each of the last rounds
        self._rounds = 0
        self._is_clustered = False  # as of the last round
        self._decided = 0  # up to this revision, this node opens no orphan that it does not hold
        self._acknowledged = 0  # the revision that its session's row has
        self._last_search_revision = 0  # at the last search for abandoned orphans

    def _is_used(self, ino: int) -> bool:
        return self.is_open(ino) or self.is_known(ino)

    # --- at once, when a change is applied or a handle closed ---

    def on_change(self, event: Event) -> None:
        """Handles an applied change from any node."""
        key, record, previous = event
        if key.startswith(ORPHAN_PREFIX):
            ino = int.from_bytes(key[3:11], "big")
            if record is None:
                self.over(ino)
            elif previous is None and not self.store.alone:
                self.openable[ino] = record.mod_revision
        else:
            self.session.on_change(event)

    def over(self, ino: int) -> None:
        """Forgets an orphan that was deleted or got a name."""
        self.openable.pop(ino, None)
        self.held.discard(ino)
        self.to_delete.pop(ino, None)

    def may_open(self, ino: int) -> bool:
        """Whether this node may open an inode without a name."""
        if ino in self.openable:
            return True
        row = self.store.get(orphan_key(ino))
        return row is not None and row.create_revision >= PROVISIONAL  # noted when its unlink is applied

    def removed(self, ino: int) -> None:
        """Records an orphan that this mount made, by an unlink or with O_TMPFILE."""
        if self.store.alone and self._is_used(ino):
            self.openable[ino] = self.store.revision
        else:
            self.to_delete[ino] = None

    def unused(self, ino: int) -> None:
        """Schedules the deletion of an orphan that is no longer open or known, on a single node."""
        if self.store.alone and ino in self.openable:
            self._schedule_deletion(ino)

    def unmounted(self) -> None:
        """Schedules all orphans for deletion at the unmount, where the kernel sends no FORGET."""
        for ino in list(self.openable):
            self._schedule_deletion(ino)

    def _schedule_deletion(self, ino: int) -> None:
        del self.openable[ino]
        if ino in self.held:
            self.held.discard(ino)
            self._letting_go.add(ino)
        self.to_delete[ino] = None

    def recover(self) -> int:
        """Schedules the previous daemon's orphans for deletion on a single node, and returns their number.

        In a cluster `_adopt_abandoned` finds them instead.
        """
        leftovers = [ino for ino, _ in self._rows() if ino not in self.openable] if self.store.alone else []
        self.to_delete.update(dict.fromkeys(leftovers))
        return len(leftovers)

    def take_over(self, is_open: Callable[[int], bool]) -> None:
        """Goes on with the session and the orphans of the previous daemon. `is_open` tests its handles."""
        self.session.take_over()
        orphans = {ino: row.create_revision for ino, row in self._rows()}
        row = self.store.get(self.session.key)
        if row is not None and self.session.created:
            self._decided = self._acknowledged = int.from_bytes(row.value[:8], "little", signed=True)
            holds = set(self.session.held())
            self.held = holds & orphans.keys()
            self._letting_go = holds - orphans.keys()
        if self.store.alone:
            self.openable = {
                ino: revision for ino, revision in orphans.items() if is_open(ino) or self.is_known(ino)
            }
            self._letting_go |= self.held - self.openable.keys()
            self.held &= self.openable.keys()
        else:
            decided = self._decided
            self.openable = {
                ino: revision
                for ino, revision in orphans.items()
                if revision > decided or ino in self.held or is_open(ino)
            }

    def state_replaced(self) -> None:
        """Reads the orphans again after the state was replaced as a whole."""
        orphans = {ino: row.create_revision for ino, row in self._rows()}
        decided = self._decided
        self.held &= orphans.keys()
        self.openable = {
            ino: revision for ino, revision in orphans.items() if revision > decided or ino in self.openable
        }
        row = self.store.get(self.session.key)
        if row is None or row.create_revision != self.session.created:
            self.session.created = 0

    def _rows(self) -> Iterator[tuple[int, Record]]:
        for key, row in self.store.scan(ORPHAN_PREFIX, prefix_end(ORPHAN_PREFIX)):
            if row.create_revision < PROVISIONAL:
                yield int.from_bytes(key[3:11], "big"), row

    # --- files that change nodes ---

    async def park(self, inos: Iterable[int], ttl_ms: int) -> None:
        """Keeps the orphans among these open inodes for `ttl_ms`, even if this node stops."""
        if orphans := [ino for ino in inos if self.may_open(ino)]:
            lease = await self.store.lease_grant(ttl_ms)
            holds = [put(hold_key(ino, _NO_NODE), b"", lease) for ino in orphans]
            for at in range(0, len(holds), HOLDS_A_STEP):
                await self.volume.txn([], holds[at : at + HOLDS_A_STEP])

    async def hold_for(self, holder: int, inos: Iterable[int], released: Iterable[int], lease: int) -> None:
        """Writes a client's hold rows for inodes that are open here, and deletes those of `released`."""
        keys = (hold_key(ino, holder) for ino in inos)
        operations = [put(key, b"", lease) for key in keys if self.store.get(key) is None]
        operations += [delete(hold_key(ino, holder)) for ino in released]
        for at in range(0, len(operations), HOLDS_A_STEP):
            if not (await self.volume.txn([], operations[at : at + HOLDS_A_STEP])).succeeded:
                raise errors.OutcomeUnknown("the client's session has moved to another connection")

    async def hold_anew(self, ino: int) -> None:
        """Lets this node open an orphan that it has given up, if that is still whole. Open it at once."""
        key = orphan_key(ino)
        session = self.session
        if self.store.get(key) is None or self.may_open(ino):
            return
        if not session.created:
            raise errors.NoQuorum("this node has no session yet, so it cannot keep a deleted file open")
        self._letting_go.discard(ino)
        try:
            compares = [session.is_ours, compare_value(key, EQUAL, ORPHAN_LIVE)]
            result = await self.volume.txn(compares, session.holds([ino], session.lease))
            if result.succeeded and (row := self.store.get(key)) is not None:
                self.openable[ino] = row.create_revision
                self.held.add(ino)
                self.to_delete.pop(ino, None)
        finally:  # the row may exist, whatever the outcome
            if ino in self.held:
                self._letting_go.discard(ino)
            else:
                self._letting_go.add(ino)

    # --- maintenance ---

    async def round(self) -> None:
        """Renews the session and acknowledges the orphans of GRACE_ROUNDS rounds ago.

        Call it periodically. If it raises NoQuorum, the next round catches up.
        """
        is_clustered = not self.store.alone
        if is_clustered != self._is_clustered:
            self._switch_mode()
        if not self.session.created:
            self.held.clear()
            self._letting_go.clear()
        in_use = [ino for ino in self.openable if self._is_used(ino)]
        self.held.update(await self.session.refresh(in_use))
        if not self.store.alone:
            if len(self._marks) == GRACE_ROUNDS:
                await self._acknowledge(self._marks[0])
            self._marks.append(self.store.revision)
        elif self._letting_go:
            await self._hold([], None)
        self._rounds += 1
        if self._rounds % ADOPTION_ROUNDS == 0:
            await self._adopt_abandoned()

    def _switch_mode(self) -> None:
        """Handles the switch between single node and cluster. A node left alone deletes unused orphans."""
        self._is_clustered = not self.store.alone
        self._marks.clear()
        if not self._is_clustered:
            for ino in list(self.openable):
                if not self._is_used(ino):
                    self._schedule_deletion(ino)

    async def _acknowledge(self, upto: int) -> None:
        """Writes hold rows for the used orphans up to a revision, and acknowledges that revision."""
        for ino in [ino for ino in self.held if not self._is_used(ino)]:
            self._schedule_deletion(ino)
        due = [ino for ino, revision in self.openable.items() if revision <= upto and ino not in self.held]
        if due:
            self._decided = upto
        if self._decided <= self._acknowledged and not self._letting_go:
            return
        # From now on this node refuses to open the due orphans that it does not hold.
        holding = [ino for ino in due if self._is_used(ino) and not self._is_going(ino)]
        for ino in set(due).difference(holding):
            del self.openable[ino]
        while len(holding) > HOLDS_A_STEP:
            batch = holding[:HOLDS_A_STEP]
            holding = holding[HOLDS_A_STEP:]
            if not await self._hold(batch, None):
                return
        if await self._hold(holding, self._decided):
            self._acknowledged = max(self._acknowledged, self._decided)

    def _is_going(self, ino: int) -> bool:
        """Whether an orphan's deletion has begun, so that a hold would keep an emptied file.

        That can happen while this node has no session.
        """
        row = self.store.get(orphan_key(ino))
        return row is not None and row.value == ORPHAN_GOING

    async def _hold(self, inos: list[int], upto: int | None) -> bool:
        """Writes hold rows for `inos`, deletes some of `_letting_go`, and acknowledges `upto`, if given.

        Returns whether the transaction succeeded.
        """
        session = self.session
        change = Transaction()
        change.compares.append(session.is_ours)
        # The deletion of an orphan that is older than the session does not wait for this node.
        older = [ino for ino in inos if self.openable.get(ino, session.created) < session.created]
        change.compares += [compare_value(orphan_key(ino), EQUAL, ORPHAN_LIVE) for ino in older]
        change.then += session.holds(inos, session.lease)
        gone = list(islice(self._letting_go, HOLDS_A_STEP - len(inos)))
        change.then += [delete(hold_key(ino, self.store.node_id)) for ino in gone]
        if upto is not None:
            change.then.append(merge(session.key, max_(0, upto)))
        if not await change.apply(self.volume):
            return False  # the next round holds those that still exist, in a new session if this one ended
        self._letting_go.difference_update(gone)
        for ino in inos:
            if ino in self.openable:
                self.held.add(ino)
            else:  # it has got a name meanwhile, and the row would keep it after it loses that name
                self._letting_go.add(ino)
        return True

    @property
    def runs_maintenance(self) -> bool:
        """Whether this node has the oldest session, and so runs the maintenance that one node must run."""
        return self.store.alone or all(
            other.created > self.session.created for other in self.session.others()
        )

    async def _adopt_abandoned(self) -> None:
        """Repairs other nodes' sessions, and schedules old orphans for deletion if it `runs_maintenance`.

        The node that made such an orphan may have died.
        """
        last_search_revision = self._last_search_revision
        self._last_search_revision = self.store.revision
        await self.session.repair_peer_sessions()
        if self.store.alone:
            return  # a node alone has already recorded every orphan
        if self.runs_maintenance:
            old = [ino for ino, row in self._rows() if row.create_revision <= last_search_revision]
            self.to_delete.update(dict.fromkeys(ino for ino in old if not self._has_live_holder(ino)))

    def _has_live_holder(self, ino: int) -> bool:
        """Whether the inode is delegated to another node with a session, which will delete it itself."""
        grant = self.volume.delegations.other_holder(ino)
        return grant is not None and self.store.get(session_key(grant.holder)) is not None

    # --- deletion ---

    async def reap(self, most: int = 64) -> int:
        """Deletes up to `most` orphans that no node holds any more; returns their number."""
        others = self.session.others()
        ended = 0
        looked_at = list(islice(self.to_delete, most))
        has_holds = bool(looked_at and self.store.range(HOLD_PREFIX, prefix_end(HOLD_PREFIX), limit=1))
        held = set(filter(self.volume.is_held, looked_at)) if has_holds else set()
        ready = [ino for ino in looked_at if self._is_free(ino, others, held)]
        if len(ready) < most < len(self.to_delete):
            # Orphans in use move to the end. The others stay in the order in which they become free.
            for ino in looked_at:
                if self.store.alone or self.is_open(ino) or ino in held:
                    self.to_delete[ino] = self.to_delete.pop(ino)
        while ready:
            change, batch = self._batch(ready, others)
            if not batch:  # the first orphan is too large for one transaction
                ended += await self._empty(ready.pop(0), others)
            elif not change.then or await change.apply(self.volume, is_maintenance=True):
                ended += len(batch)
                for ino in batch:
                    self.to_delete.pop(ino, None)
        return ended

    def _is_free(self, ino: int, others: list[PeerSession], held: set[int]) -> bool:
        """Whether no node holds the orphan according to the local state. The transaction checks it again."""
        row = self.store.get(orphan_key(ino))
        if row is None:
            return True  # another node has deleted it
        revision = row.create_revision
        if revision >= PROVISIONAL or self.is_open(ino) or ino in self.openable or ino in held:
            return False
        return all(other.acknowledged >= revision or other.created > revision for other in others)

    @property
    def has_deletions(self) -> bool:
        """Whether an orphan waits for its deletion, other than one that an absent client holds."""
        return not all(map(self.volume.is_held, self.to_delete))

    def _batch(self, ready: list[int], others: list[PeerSession]) -> tuple[Transaction, list[int]]:
        """Pops as many orphans from `ready` as one transaction can delete, and returns it and them.

        It pops none if the first is too large for one transaction.
        """
        change = Transaction()
        batch = list[int]()
        revision = 0
        extents = 0
        inline_bytes = 0
        while ready and len(batch) < BATCH:
            ino = ready[0]
            record = self.store.get(inode_key(ino))
            row = self.store.get(orphan_key(ino))
            if record is None or row is None:
                if row is not None:
                    change.then.append(delete(orphan_key(ino)))
                batch.append(ready.pop(0))
                continue
            inode = unpack_inode(record.value)
            is_in_trash = inode.flags & IN_TRASH
            if not is_in_trash:
                released = self.content.release_operations(ino, inode.size)
            else:  # it keeps its inode and content, and only stops being an orphan
                released = [], References()
            if released is None:
                break
            operations, references = released
            extents += references.extents
            inline_bytes += references.inline_bytes
            operation_count = len(change.then) + len(change.charges) + len(operations) + 3
            is_full = (
                extents > EXTENTS_A_STEP or inline_bytes > INLINE_BYTES_A_STEP or operation_count > OPS_ROOM
            )
            if batch and is_full:
                break
            change.compares.append(compare_mod_revision(inode_key(ino), EQUAL, record.mod_revision))
            if is_in_trash:  # nobody can write to it any more, so it leaves its quota
                change.then.append(quota_rows.set_tag(ino, inode, 0))
                change.charge(inode.quota, quota_rows.weight(inode), -1)
            else:
                change.destroy(ino, inode, operations)
                change.references.append(references)
            change.then.append(delete(orphan_key(ino)))
            revision = max(revision, row.create_revision)
            batch.append(ready.pop(0))
        if change.references:
            change.count(-len(change.references))
        if revision:
            change.compares += self._not_held(batch)
        _require_acknowledged(change, others, revision)
        return change, batch

    def _not_held(self, inos: list[int]) -> list[Compare]:
        """Returns compares that these orphans have no hold rows.

        One compare covers their whole range, unless an inode between them is held.
        """
        start = hold_prefix(min(inos))
        end = hold_prefix(max(inos) + 1)
        if not self.store.range(start, end, limit=1):
            return [range_empty(start, end)]
        return [range_empty(hold_prefix(ino), hold_prefix(ino + 1)) for ino in inos]

    async def _empty(self, ino: int, others: list[PeerSession]) -> int:
        """Deletes an orphan in several transactions. After the first one, no node can hold it."""
        record = self.store.get(inode_key(ino))
        row = self.store.get(orphan_key(ino))
        assert record is not None  # `_batch` has just read both
        assert row is not None
        if row.value == ORPHAN_LIVE:
            change = Transaction()
            change.compares += (
                compare_mod_revision(inode_key(ino), EQUAL, record.mod_revision),
                compare_value(orphan_key(ino), EQUAL, ORPHAN_LIVE),
                *self._not_held([ino]),
            )
            _require_acknowledged(change, others, row.create_revision)
            change.then.append(put(orphan_key(ino), ORPHAN_GOING))
            if not await change.apply(self.volume):
                return 0
        await self.content.truncate(ino, 0)
        change, batch = self._batch([ino], others)
        if not batch or not await change.apply(self.volume, is_maintenance=True):
            return 0
        self.to_delete.pop(ino, None)
        return 1


def _require_acknowledged(change: Transaction, others: list[PeerSession], revision: int) -> None:
    """Adds compares that every session older than `revision` has acknowledged it.

    Younger sessions could never open these orphans.
    """
    change.compares += [
        compare_field(other.key, 0, GREATER, revision - 1) for other in others if other.created < revision
    ]
