"""Mount sessions: the row that shows other nodes that a node is alive and has files/ mounted.

The row is attached to a lease. While it exists, no later orphan is deleted until this node has acknowledged
it (`orphans.py`). When the node dies, the lease expires and its rows are deleted. A single node uses a lease
of years, so that it writes nothing while idle. It needs the row nevertheless, before another node can join
and unlink a file that it has open.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.files.core.layout import (
    HOLD_PREFIX,
    I64,
    ORPHAN_LIVE,
    SESSION_PREFIX,
    hold_key,
    orphan_key,
    session_key,
)
from aspenfs.features.files.core.volume import Volume
from aspenfs.file_locks.timeout import lock_timeout_ms
from aspenfs.limits import HANDOVER_TTL_MS, LEASE_TTL_MS_MAX, SESSION_KEEPALIVE_MS
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Event,
    Operation,
    Record,
    absent,
    compare_create_revision,
    compare_mod_revision,
    compare_value,
    prefix_end,
    put,
)

HOLDS_A_STEP: Final = 96  # hold rows that one transaction puts or takes away, a compare and an operation each
_NS_PER_MS: Final = 1_000_000


class PeerSession(NamedTuple):
    """Another node's session."""

    key: bytes
    created: int  # the revision that created it
    acknowledged: int  # the revision up to which it has acknowledged orphans


class MountSession:
    """This node's session. `created` is the revision that created its row, or 0 while it has none."""

    def __init__(self, volume: Volume) -> None:
        self.volume = volume
        self.store = volume.store
        self.created = 0
        self.lease = self._ttl_ms = 0
        self._kept_alive_ns = 0
        self._record = volume.table("files.session")
        self._must_move = False  # its rows may be on different leases

    @property
    def key(self) -> bytes:
        return session_key(self.store.node_id)

    @property
    def is_ours(self) -> Compare:
        """A compare that this session's row still exists, and with it every row on its lease."""
        return compare_create_revision(self.key, EQUAL, self.created)

    @property
    def _timeout_ms(self) -> int:
        return lock_timeout_ms(self.store)

    def take_over(self) -> None:
        """Goes on with the session of the previous daemon, if it still exists."""
        created, self.lease, self._ttl_ms = self._record.get("session", (0, 0, 0))
        row = self.store.get(self.key)
        if row is not None and row.create_revision == created:
            self.created = created
            self._must_move = row.lease != self.lease or not self.store.alone

    async def hand_over(self) -> None:
        """Moves the session to a lease that outlasts the pause."""
        if self.created and not self.store.alone:
            await self._move(max(HANDOVER_TTL_MS, self._timeout_ms))

    def held(self, holder: int = 0) -> list[int]:
        """Returns the inodes for which this node, or another holder, has hold rows."""
        rows = self.store.scan(HOLD_PREFIX, prefix_end(HOLD_PREFIX))
        inos = ((key, int.from_bytes(key[3:11], "big")) for key, _ in rows)
        return [ino for key, ino in inos if key == hold_key(ino, holder or self.store.node_id)]

    def _began(self, created: int, lease: int, ttl_ms: int, now_ns: int) -> None:
        self._record["session"] = created, lease, ttl_ms
        self.created = created
        self.lease = lease
        self._ttl_ms = ttl_ms
        self._kept_alive_ns = now_ns
        self._must_move = False
        self.volume.quorum.confirm()

    def on_change(self, event: Event) -> None:
        """Marks the session as ended if the event deletes its row, as happens when its lease expires."""
        if event.key == self.key and event.record is None:
            self.created = 0

    async def refresh(self, in_use: Sequence[int]) -> list[int]:
        """Creates the session or keeps it alive. Call it periodically.

        `in_use` lists the orphans that this node has open. Returns those for which a new session wrote hold
        rows.
        """
        if not self.created:
            return await self._open(in_use)
        if self._ttl_ms == LEASE_TTL_MS_MAX and self.store.alone and not self._must_move:
            self.volume.quorum.confirm()
            return []
        if self._must_move or self._ttl_ms != self._timeout_ms:
            await self._move(self._timeout_ms)
        elif self.volume.monotonic_ns() - self._kept_alive_ns >= SESSION_KEEPALIVE_MS * _NS_PER_MS:
            # A node that cannot follow the log, because its disk is full, acknowledges nothing either. Its
            # session must end, or no node would ever get the space of a deleted file back.
            await self.store.barrier()
            now = self.volume.monotonic_ns()
            try:
                await self.store.lease_keepalive(self.lease)
            except errors.LeaseNotFound:
                self.created = 0
                return await self._open(in_use)
            self._kept_alive_ns = now
            self.volume.quorum.confirm()
        return []

    async def _open(self, in_use: Sequence[int]) -> list[int]:
        """Creates the session's row, with hold rows for the live orphans in `in_use`, and returns those."""
        now = self.volume.monotonic_ns()
        ttl_ms = LEASE_TTL_MS_MAX if self.store.alone else self._timeout_ms
        lease = await self.store.lease_grant(ttl_ms)
        retry = Retry()
        while retry.attempt():
            # This node's previous run may have left a row that is not applied here yet, or is still on its
            # way to the leader.
            earlier = self.store.get(self.key)
            if earlier is not None:
                await self._revoke(earlier.lease)
            held = [ino for ino in in_use if self._is_live(ino)][:HOLDS_A_STEP]
            compares: list[Compare] = [absent(self.key)]
            compares += [compare_value(orphan_key(ino), EQUAL, ORPHAN_LIVE) for ino in held]
            operations: list[Operation] = [put(self.key, I64(0), lease)]
            operations += self.holds(held, lease)
            result = await self.volume.txn(compares, operations)
            if result.succeeded:
                self._began(result.revision, lease, ttl_ms, now)
                return held
            await self.store.barrier()

    def _is_live(self, ino: int) -> bool:
        row = self.store.get(orphan_key(ino))
        return row is not None and row.value == ORPHAN_LIVE

    def holds(self, inos: Iterable[int], lease: int) -> list[Operation]:
        """Returns the operations that write hold rows for these orphans, attached to `lease`."""
        return [put(hold_key(ino, self.store.node_id), b"", lease) for ino in inos]

    async def _move(self, ttl_ms: int) -> None:
        """Moves the session's row and its hold rows to a new lease.

        That is needed after other nodes have joined or the lock timeout has changed, and before and after a
        takeover.
        """
        row = self.store.get(self.key)
        created = self.created
        now = self.volume.monotonic_ns()
        self._must_move = True  # until all rows have arrived
        lease = await self.store.lease_grant(ttl_ms)
        puts = [put(self.key, I64(0) if row is None else row.value, lease), *self.holds(self.held(), lease)]
        for at in range(0, len(puts), HOLDS_A_STEP):
            if not (await self.volume.txn([self.is_ours], puts[at : at + HOLDS_A_STEP])).succeeded:
                self.created = 0
                return
        earlier = self.lease
        if self.created:
            self._began(created, lease, ttl_ms, now)
        await self._revoke(earlier)

    async def close(self) -> None:
        """Ends the session at the unmount, which deletes its hold rows too."""
        if self.created:
            self.created = 0
            await self._revoke(self.lease)

    async def _revoke(self, lease: int) -> None:
        with suppress(errors.LeaseNotFound):  # it has ended by itself
            await self.store.lease_revoke(lease)

    def others(self) -> list[PeerSession]:
        """Returns the sessions of all other members. A node is always a member before it creates one."""
        return [
            PeerSession(key, row.create_revision, int.from_bytes(row.value[:8], "little", signed=True))
            for key, row in self._rows()
            if self.volume.is_member(_host(key))
        ]

    def is_oldest(self) -> bool:
        return bool(self.created) and all(other.created > self.created for other in self.others())

    def _rows(self) -> list[tuple[bytes, Record]]:
        sessions = self.store.range(SESSION_PREFIX, prefix_end(SESSION_PREFIX))
        return [(key, row) for key, row in sessions if key != self.key]

    async def repair_peer_sessions(self) -> None:
        """Ends the sessions of removed members, and moves long-leased sessions to a short lease.

        A node that died just after running alone leaves its row on a lease of years. A node that is still
        alive replaces the short lease with its own.
        """
        ttls_ms = {lease: ttl_ms for lease, ttl_ms, _ in self.store.leases()}
        for key, row in self._rows():
            if not self.volume.is_member(_host(key)):
                await self._revoke(row.lease)
            elif ttls_ms.get(row.lease, 0) > max(HANDOVER_TTL_MS, self._timeout_ms):
                lease = await self.store.lease_grant(self._timeout_ms)
                same = compare_mod_revision(key, EQUAL, row.mod_revision)
                await self.volume.txn([same], [put(key, row.value, lease)])


def _host(key: bytes) -> int:
    return int.from_bytes(key[len(SESSION_PREFIX) :], "big")
