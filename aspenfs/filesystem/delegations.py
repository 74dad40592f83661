"""Delegations: this node alone changes the inodes that it holds, and so answers before the commit.

Every transaction on inodes of a cluster passes `Delegations.txn`. It is *covered* if this node holds all of
its inodes: then it is accepted at once, and committed later in a group (`kv/ahead.py`). Any other one recalls
its inodes from other holders, waits for its commit, and takes free inodes along.

This is the one place that records which inodes have uncommitted work on this node. The protocol and the
states of an inode: docs/design/delegations.md. Its parts: `marks.py`, `grants.py`, `taking.py`, `recalls.py`,
`holder.py`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from aspenfs.filesystem import grants, layout, marks, references, scopes
from aspenfs.filesystem.grants import Grant, OwnGrants
from aspenfs.filesystem.holder import Holder
from aspenfs.filesystem.marks import Footprint
from aspenfs.filesystem.ports import VolumePort
from aspenfs.filesystem.recalls import COMMIT, RECALL, Recalls
from aspenfs.filesystem.taking import TakingPolicy
from aspenfs.kv.ahead import Loss
from aspenfs.kv.types import Compare, Event, Operation, TxnResult
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.seams import PeerRequests

_OVERTAKEN: Final = TxnResult(0, False, ())  # as after a failed compare: the caller reads again
_UNASKED_MAX: Final = 10_000  # inodes; then the set starts anew


class Gates:
    """The gate of an inode is closed while a proposal of this node may still change it. Nothing is accepted
    on it then, because that would be evaluated on other rows than it is applied to."""

    def __init__(self) -> None:
        self.closed = Counter[int]()  # inode -> proposals
        self._in_doubt: dict[int, int] = {}  # inode -> the last ticket at the time of the failure
        self._ticket = 0

    def close(self, inodes: Sequence[int]) -> int:
        """Returns a ticket for `decided`."""
        self.closed.update(inodes)
        self._ticket += 1
        return self._ticket

    def open(self, inodes: Sequence[int]) -> None:
        for ino in inodes:
            self.closed[ino] -= 1
            if not self.closed[ino]:
                del self.closed[ino]

    def doubt(self, inodes: Sequence[int]) -> None:
        """A proposal has failed or was cancelled, and may still take effect: its gates stay closed."""
        self.closed.update(ino for ino in inodes if ino not in self._in_doubt)
        self._in_doubt.update(dict.fromkeys(inodes, self._ticket))

    def decided(self, ticket: int) -> None:
        """A proposal is applied. A node's proposals apply in order, so earlier ones are decided too."""
        for ino in [ino for ino, last in self._in_doubt.items() if last < ticket]:
            del self._in_doubt[ino]
            self.open((ino,))


class Delegations:
    """One volume's part in the protocol. Without `peers` it respects other holders, but holds nothing.

    `nowsync`: calls of this mount return before their commit, so other nodes must ask before they read.
    `on_loss` is called when accepted work is lost.
    """

    def __init__(self, volume: VolumePort, peers: PeerRequests | None, *, nowsync: bool) -> None:
        self._volume, self._store, self.nowsync = volume, volume.store, nowsync
        self.own = OwnGrants(volume, nowsync=nowsync)
        self.policy = TakingPolicy(volume.store, volume.monotonic_ns, volume.fences)
        self.gates, self.recalls, self.holder = Gates(), Recalls(volume, peers), Holder(volume, self)
        self.on_loss: list[Callable[[Loss], object]] = []
        self._positions: dict[int, int] = {}  # inode -> the last accepted transaction that relies on it
        self._to_ask: dict[int, Grant] = {}  # the grants of other `nowsync` nodes, by number
        self._unasked: set[int] = set()  # inodes found to have none of these; spares reading their marks
        self._is_observing = False  # a node alone does not pay for an observer
        self._may_hold = peers is not None
        if peers is not None:
            self.holder.register(peers)
            self._store.ahead.ended.append(self._on_life_ended)

    # --- reading ---

    async def barrier(self, inodes: Collection[int] | None = None, *, every_holder: bool = False,
                      scope: Collection[int] | None = None) -> int:  # fmt: skip
        """Waits until local reads of `inodes` show every change that has returned on any node; the revision.

        None stands for all committed changes, and asks no holder. `every_holder` also asks one with `wsync`,
        for the files that it has created or written and not closed yet. `scope`: the parts of `inodes` that
        are read, if not all (`scopes.py`). NoQuorum.
        """
        await self._store.barrier(scope or inodes)
        if inodes and every_holder and not self._store.alone:
            await self._demand(COMMIT, inodes)
        elif inodes and not self._unasked.issuperset(inodes) and self.has_nowsync_peers():
            await self.ask(inodes)
        return self._store.revision

    async def path_barrier(self, steps: Sequence[tuple[int, bytes, int]], reads: Collection[int]) -> None:
        """As `barrier`, for the inodes `reads` and for names, each with its directory and its inode."""
        scope = [*reads]
        for parent, name, child in steps:
            scope += (*scopes.of_name(layout.dirent_key(parent, name)), -child)
        await self._store.barrier(scope)
        if self.has_nowsync_peers():
            self._observe()
            # A holder changes a name ahead of the log only if it holds both the directory and the inode.
            held = [parent for parent, _, child in steps if self._nowsync_holders((child,))]
            await self.ask({*reads, *held})

    def has_nowsync_peers(self) -> bool:
        """Whether another node may have changes that have returned and are not committed."""
        return bool(self._to_ask) if self._is_observing else not self._store.alone

    async def ask(self, inodes: Collection[int]) -> None:
        """The second half of `barrier`: applies the finished work of `nowsync` holders on these inodes."""
        if self.has_nowsync_peers():
            self._observe()
            for grant, held in self._nowsync_holders(inodes).items():
                await self.recalls.demand(COMMIT, grant, held)

    async def ask_all(self) -> None:
        """As `barrier`, for all inodes: for a backup. It skips silent holders, and forces none."""
        await self._store.barrier()
        if self.has_nowsync_peers():
            self._observe()
            for grant in {grant.holder: grant for grant in self._to_ask.values()}.values():
                await self.recalls.request(COMMIT, grant, ())
            await self._store.barrier()

    def _nowsync_holders(self, inodes: Iterable[int]) -> dict[Grant, list[int]]:
        found: dict[Grant, list[int]] = {}
        self._unasked = self._unasked if len(self._unasked) <= _UNASKED_MAX else set()
        for ino in inodes:
            if ino in self._unasked:
                continue
            grant = self._to_ask.get(marks.read(self._store, ino))
            if grant is None:
                self._unasked.add(ino)
            else:
                found.setdefault(grant, []).append(ino)
        return found

    def holds(self, ino: int) -> bool:
        """Whether this node holds the inode."""
        return bool(self.own.open) and marks.read(self._store, ino) in self.own.open

    def other_holder(self, ino: int) -> Grant | None:
        """The grant under which another node, or an earlier life of this one, holds an inode."""
        mark = marks.read(self._store, ino)
        grant = None if mark in self.own.open else grants.read(self._store, mark)
        return None if grant is None or self.own.is_own(grant) else grant

    # --- uncommitted work ---

    def is_under_way(self, ino: int) -> bool:
        """Whether an accepted change of this inode, or of a name in it, is not committed yet."""
        return ino in self._positions and self._positions[ino] > self._store.ahead.settled

    async def wait_committed(self, ino: int | None = None) -> None:
        """Sends the accepted work, and waits for the commit of that on `ino` (None: of all of it).

        Raises the cause if the work is lost meanwhile. NoQuorum: it may still take effect.
        """
        if self._positions:
            ahead = self._store.ahead
            position = ahead.position if ino is None else self._positions.get(ino, 0)
            if position > ahead.settled:
                await ahead.wait(position)

    async def wait_all_committed(self, inodes: Iterable[int]) -> None:
        """As `wait_committed`, for several inodes."""
        await self.wait_committed(max(inodes, key=lambda ino: self._positions.get(ino, 0), default=0))

    # --- changing ---

    async def txn(self, compares: Sequence[Compare], then: Sequence[Operation], *,
                  fences: Sequence[Compare] = (), is_upkeep: bool = False) -> TxnResult:  # fmt: skip
        """Returns when the transaction is accepted or committed. `fences` must still hold at the commit.

        It may fail although the caller's compares hold, if an inode changes hands: read again and repeat.
        `is_upkeep`: no program has requested it, so it takes nothing, and may overtake unrelated work.
        """
        store, footprint = self._store, marks.footprint(compares, then)
        if footprint is None:
            return await self._propose([*compares, *fences], then)
        inodes = footprint.existing
        mark = self._cover(footprint, then)
        if mark and not (store.ahead.has_room and store.is_current(inodes)):
            before = self._predecessor(inodes, is_upkeep=is_upkeep)
            await store.ahead.wait_for_room()
            await store.barrier(inodes)
            if 0 < before <= store.ahead.settled:
                await store.ahead.wait(before)  # raises if it was lost meanwhile
            # Even without a lease, the barrier shows that the grant was valid during this call. Force since
            # then is a loss, as it would be a moment later.
            mark = self._cover(footprint, then)
        if not mark:
            return await self._commit([*compares, *fences], then, footprint, is_upkeep=is_upkeep)
        if footprint.created:
            then = marks.stamped(then, self.own.use_current() or mark)
        result = store.ahead.accept(compares, then, fences)
        if result.succeeded:
            position = store.ahead.position
            for ino in inodes + footprint.created:
                self._positions[ino] = position
        return result

    async def recall(self, ino: int) -> None:
        """Before a change that is checked outside its transaction: recalls the inode from another holder,
        whose uncommitted work would otherwise come between the check and the change."""
        if not (self._store.alone or self.is_under_way(ino)):
            await self._demand(RECALL, (ino,))

    def _predecessor(self, inodes: Sequence[int], *, is_upkeep: bool) -> int:
        """The position of the uncommitted work that a change must follow, and fail with; 0 if there is none.

        With `nowsync` that is all work, so that a loss leaves a prefix of the changes that have returned.
        """
        ahead = self._store.ahead
        if self.nowsync and not is_upkeep:
            position = ahead.position
        else:
            position = max((self._positions.get(ino, 0) for ino in inodes), default=0)
        return position if position > ahead.settled else 0

    def _cover(self, footprint: Footprint, then: Sequence[Operation]) -> int:
        """The mark of one of its inodes if the transaction is covered, else 0. Notes the use of grants."""
        store, own, closed, mark = self._store, self.own.open, self.gates.closed, 0
        if not (own and footprint.is_coverable and store.ahead.is_alive):
            return 0
        for ino in footprint.existing:
            mark = marks.read(store, ino)
            if mark not in own or ino in closed:
                return 0
            own[mark].note()
        if footprint.may_name_chunks and (digests := list(layout.named_by(then))):
            # A chunk that cannot reach a majority would lose the whole queue. A copy or a cut may name one
            # that this node lacks.
            can_push = all(map(self._volume.blobs.has, digests)) and self._volume.replicas.poll_room()
            return mark if can_push else 0
        return mark

    async def _commit(
        self, compares: list[Compare], then: Sequence[Operation], footprint: Footprint, *, is_upkeep: bool
    ) -> TxnResult:
        """Proposes a transaction that is not covered, with compares that no other node holds its inodes."""
        inodes = footprint.existing
        ticket = self.gates.close(inodes)
        try:
            if before := self._predecessor(inodes, is_upkeep=is_upkeep):
                await self._store.ahead.wait(before)
            is_taken = await self._demand(RECALL, inodes) and any(map(self.other_holder, inodes))
            if is_taken or marks.is_outdated(self._store, compares):
                return _OVERTAKEN
            compares += marks.guards(self._store, compares, inodes)
            if self.own.current and not is_upkeep:
                then = self._take_along(compares, then, footprint)
            try:
                result = await self._propose(compares, then)
            except BaseException:
                self.gates.doubt(inodes)
                raise
            self.gates.decided(ticket)
            if len(inodes) == 1 and not is_upkeep and self.policy.note_result(inodes[0], result.succeeded):
                await self._seize(inodes[0])
            return result
        finally:
            self.gates.open(inodes)

    async def _seize(self, ino: int) -> None:
        """Takes an inode whose changes keep losing against those of a faster node. This transaction compares
        only the mark, so that node's changes do not make it fail."""
        if self.own.current and self._store.get(layout.inode_key(ino)) and not self.other_holder(ino):
            await self._propose(
                [marks.unchanged(self._store, ino)], [marks.write(ino, self.own.use_current())]
            )

    async def _demand(self, kind: str, inodes: Iterable[int]) -> bool:
        """Sends a request to each other node that holds some of these inodes, and waits for its effect.
        False, without suspending, if there is none."""
        held: dict[Grant, list[int]] = {}
        for ino in inodes:
            if (grant := self.other_holder(ino)) is not None:
                held.setdefault(grant, []).append(ino)
        for grant, some in held.items():
            await self.recalls.demand(kind, grant, some)
        return bool(held)

    def _take_along(
        self, compares: list[Compare], then: Sequence[Operation], footprint: Footprint
    ) -> Sequence[Operation]:
        """The operations, with marks for the inodes that this node takes. Appends to `compares`."""
        if footprint.created and self.policy.takes_new_inodes:
            then = marks.stamped(then, self.own.use_current())
        # The guards of chunks are still to come, at most one for each operation.
        room = max(0, TXN_OPS_MAX - len(then) - len(compares))
        taken = [ino for ino in self.policy.choose(footprint, then) if not self.is_under_way(ino)][:room]
        compares += [marks.unchanged(self._store, ino) for ino in taken if ino not in footprint.existing]
        return [*then, *(marks.write(ino, self.own.use_current()) for ino in taken)]

    async def _propose(self, compares: list[Compare], then: Sequence[Operation]) -> TxnResult:
        if self._volume.replicas.is_clustered:
            compares += references.guards(self._store, then)
        return await self._store.txn(compares, then, origin=self._volume)

    # --- giving up ---

    async def release(self, number: int, inodes: Sequence[int]) -> None:
        """Clears the marks of a grant in these inodes, behind the work on them, and waits for the commit."""
        store = self._store
        await store.barrier(inodes)  # the node that recalls may have applied the marks first
        held = [ino for ino in inodes if marks.read(store, ino) == number]
        if held:
            compares = [marks.unchanged(store, ino) for ino in held]
            await self.txn(compares, [marks.write(ino, 0) for ino in held], is_upkeep=True)
        await self.wait_all_committed(inodes)

    async def end_closed(self) -> None:
        """Deletes the closed grants, behind all work that was accepted under them."""
        if closed := self.own.closed():
            await self._store.ahead.drain()
            await self.own.delete(closed)

    # --- life ---

    async def round(self) -> None:
        """To be called about twice a second: gives up idle grants, and keeps a current one. NoQuorum."""
        if self._store.alone or not self._may_hold:
            return
        self._observe()
        self.policy.forget_quiet()
        settled = self._store.ahead.settled
        self._positions = {ino: position for ino, position in self._positions.items() if position > settled}
        self.own.close_idle()
        await self.end_closed()
        await self.own.renew()

    async def end(self) -> None:
        """At the unmount: commits the accepted work, and ends all grants."""
        self.own.close_all()
        if self._may_hold:
            await self._store.ahead.end()

    def figures(self) -> dict[str, int]:
        """For `aspen status`. The unused current grant is not counted as held."""
        return {
            "delegations_held": sum(use.is_used or use.last_ns > 0 for use in self.own.open.values()),
            "changes_accepted": self._store.ahead.position,
            "changes_lost": self._store.ahead.lost_count,
            "recalls": self.holder.recalls,
            "revocations": self.recalls.revocations,
        }

    def state_replaced(self) -> None:
        """Reads the grants again after the state was replaced as a whole."""
        self._to_ask.clear()
        self._unasked.clear()
        for grant in grants.read_all(self._store):
            self._on_grant(grant)

    def _observe(self) -> None:
        if not self._is_observing:
            self.state_replaced()
            self._store.observe(self._on_applied, (layout.INODE_PREFIX[:2],))
            self._is_observing = True

    def _on_applied(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if origin is self._volume:
            return
        changed = []
        for key, record, previous in events:
            kind = key[:3]
            if kind == layout.INODE_PREFIX:
                ino = int.from_bytes(key[3:], "big")
                self._unasked.discard(ino)
                if record and not (previous and layout.is_same_but_for_upkeep(record.value, previous.value)):
                    changed.append(ino)
            elif kind == layout.GRANT_PREFIX:
                if record is None:
                    self._to_ask.pop(int.from_bytes(key[3:], "big"), None)
                else:
                    self._on_grant(grants.unpack(key, record))
        if changed and self._may_hold:
            self.policy.note_contended(changed)

    def _on_grant(self, grant: Grant) -> None:
        if grant.holder != self._store.node_id:
            if grant.nowsync:
                self._to_ask[grant.number] = grant
        elif grant.is_recalled and self.own.is_own(grant):
            self.policy.pause()
            self.own.close(grant.number)
            self.holder.spawn(self.end_closed)

    def _on_life_ended(self, loss: Loss) -> None:
        self.own.close_all()
        if loss.count:
            for report in self.on_loss:
                report(loss)
