"""Grants: the rows that map a delegation id to its holder, and the lifecycle of this node's own grants.

A grant is attached to the lease of its holder's writer row, so one revocation ends all grants of a node. Its
number, the delegation id, is never reused: an id whose grant is gone stays void and needs no cleanup.

A node writes the id of its `current` grant into the inodes that it acquires. It replaces that grant after
some seconds of use, so that inodes which it no longer changes become free while it works on others.
"""

import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.files.core.layout import GRANT_PREFIX, grant_key
from aspenfs.features.files.core.ports import VolumePort
from aspenfs.limits import GRANT_IDLE_MS, GRANT_RENEW_MS, GRANTS_MAX, TXN_OPS_MAX
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, Record, delete, merge, patch, prefix_end, put

ROW: Final = struct.Struct("<Q??")  # holder, whether it is mounted with `nowsync`, whether it is recalled
NS_PER_MS: Final = 1_000_000


class Grant(NamedTuple):
    number: int
    holder: int
    nowsync: bool
    is_recalled: bool  # by a node whose request the holder did not answer
    lease: int


def unpack(key: bytes, row: Record) -> Grant:
    holder, nowsync, is_recalled = ROW.unpack_from(row.value)
    return Grant(int.from_bytes(key[3:], "big"), holder, nowsync, is_recalled, row.lease)


def read(store: Store, number: int) -> Grant | None:
    """Returns the grant with this delegation id, or None if it has ended or the id is 0."""
    key = grant_key(number)
    row = store.get(key) if number else None
    return None if row is None else unpack(key, row)


def read_all(store: Store) -> Iterator[Grant]:
    return (unpack(key, row) for key, row in store.range(GRANT_PREFIX, prefix_end(GRANT_PREFIX)))


def set_recalled(number: int) -> Operation:
    """Returns the operation that flags a grant as recalled. The transaction must compare that the grant
    exists.
    """
    return merge(grant_key(number), patch(ROW.size - 1, b"\1"))


async def revoke(store: Store, lease: int) -> None:
    """Revokes a writer's lease, which deletes its writer row and its grants. That node's uncommitted changes
    are lost.
    """
    with suppress(errors.LeaseNotFound):  # another node was first
        await store.lease_revoke(lease)


@dataclass(slots=True)
class GrantUse:
    """Usage statistics of one of this node's grants. Times are monotonic, and taken at the round that follows
    the use.
    """

    is_used: bool = False  # since the last round
    first_ns: int | None = None
    last_ns: int = 0
    recalled: set[int] = field(default_factory=set)  # one inode of each recall
    reads: int = 0  # by other nodes, since its last use

    def note(self) -> None:
        self.is_used = True
        self.reads = 0


class OwnGrants:
    """This node's grants. Changes are accepted only under the `open` ones; the others are closed and await
    deletion. `current` is the grant for newly acquired inodes, or 0 while the node can acquire none.
    """

    def __init__(self, volume: VolumePort, *, nowsync: bool) -> None:
        self._volume = volume
        self._store = volume.store
        self._nowsync = nowsync
        self.open: dict[int, GrantUse] = {}
        self.current = 0
        self._opening = 0  # the grant whose creation is in flight

    def is_own(self, grant: Grant) -> bool:
        """Whether the grant belongs to this node's current writer epoch."""
        return grant.holder == self._store.node_id and grant.lease == self._store.ahead.lease

    def use_current(self) -> int:
        """Returns the delegation id of the current grant, or 0, and records its use."""
        if self.current:
            self.open[self.current].note()
        return self.current

    def close(self, number: int) -> None:
        """Stops accepting changes under this grant."""
        self.open.pop(number, None)
        if self.current == number:
            self.current = 0

    def close_all(self) -> None:
        self.open.clear()
        self.current = self._opening = 0

    def close_idle(self) -> None:
        """Closes the grants that were not used for long, and the least recently used beyond GRANTS_MAX."""
        now_ns = self._volume.monotonic_ns()
        for use in self.open.values():
            if use.is_used:
                use.is_used = False
                use.last_ns = now_ns
                use.first_ns = now_ns if use.first_ns is None else use.first_ns
        for last_ns, number in sorted((use.last_ns, number) for number, use in self.open.items()):
            is_idle = now_ns - last_ns > GRANT_IDLE_MS * NS_PER_MS
            if number != self.current and (is_idle or len(self.open) > GRANTS_MAX):
                self.close(number)

    def closed(self) -> list[int]:
        """Returns the ids of this node's closed grants, as many as one transaction can delete. These include
        any grant whose creation took effect after it had timed out.
        """
        own_ids = (grant.number for grant in read_all(self._store) if self.is_own(grant))
        closed = [number for number in own_ids if number not in self.open and number != self._opening]
        return closed[:TXN_OPS_MAX]

    async def delete(self, numbers: list[int]) -> None:
        """Deletes closed grants. The changes accepted under them must already be committed."""
        await self._store.txn([], [delete(grant_key(number)) for number in numbers], origin=self._volume)

    async def renew(self) -> None:
        """Begins a writer epoch if this node has none, and opens a new current grant if one is due."""
        store = self._store
        if store.ahead.can_begin:
            await store.ahead.begin(self._volume)
        if not store.ahead.is_alive:
            return
        if self.current:
            first_ns = self.open[self.current].first_ns
            if first_ns is None or self._volume.monotonic_ns() - first_ns < GRANT_RENEW_MS * NS_PER_MS:
                return
        lease = store.ahead.lease
        self._opening = number = await self._fresh_number()
        try:
            row = ROW.pack(store.node_id, self._nowsync, False)
            await store.txn([], [put(grant_key(number), row, lease)], origin=self._volume)
            grant = read(store, self._opening)
            if grant is not None and self.is_own(grant):
                self.open[number] = GrantUse()
                self.current = number
        finally:
            self._opening = 0

    async def _fresh_number(self) -> int:
        return await self._volume.new_id()
