"""Stores file locks in rows `f/l <inode> <node>`, and decides which rows are valid
(docs/dev/design/files.md).

A row holds one node's locks and waiting requests on one file, and names that node's session. It is void once
the session has ended; no lease or clock is consulted. A change of a file's locks compares all of the file's
lock rows, and that there are no others, so it commits only on the table that it was computed from.

The row `f/k <node>` says that a node keeps its locks elsewhere. If it has the revision of a session, as i64,
they are in the memory of a node that has been alone, and other nodes wait until it has moved them into rows.
If it is empty, they are in the kernel of a mount that a release up to 0.4.0 has made without a network, and
lock calls on other nodes fail.

The empty row `f/k` depends on no session, because a node that is cut off still has processes that believe in
their locks.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.rows import I64
from aspenfs.file_locks.delegations import is_delegation
from aspenfs.file_locks.keys import KEPT_LOCKS_PREFIX, LOCK_PREFIX, lock_key, lock_prefix, session_key
from aspenfs.file_locks.parking import PARKED, by_age, parked, pid_of, tag_of
from aspenfs.file_locks.ports import LockHost
from aspenfs.file_locks.timeout import lock_timeout_ms
from aspenfs.limits import LOCK_HOSTS_MAX
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    compare_mod_revision,
    delete,
    prefix_end,
    put,
    range_empty,
)
from aspenfs.vfs.locks.table import Lock, Table

FORMAT: Final = 1
_HEAD: Final = struct.Struct("<BBq")  # format, whether anybody waits, revision that made the session
_LOCK: Final = struct.Struct("<QQqqqqIB")  # owner, handle, start, end, since, turn, pid, kind
_FLOCK = 1
_EXCLUSIVE = 2
_DELEGATION = 4  # the owner of a delegation is stored without its sign


def pack(session: int, table: Sequence[Lock]) -> bytes:
    """Encodes one node's locks on a file as a row."""
    parts = [_HEAD.pack(FORMAT, any(lock.turn for lock in table), session)]
    for _, owner, is_flock, is_exclusive, start, end, handle, pid, since, turn in table:
        kind = is_flock * _FLOCK | is_exclusive * _EXCLUSIVE | (owner < 0) * _DELEGATION
        parts.append(_LOCK.pack(abs(owner), handle, start, end, since, turn, pid, kind))
    return b"".join(parts)


def unpack(host: int, value: bytes) -> tuple[int, Table]:
    """Decodes a row into its session and its locks. Raises NotSupported if a newer release wrote it."""
    if value[0] != FORMAT:
        raise errors.NotSupported(f"unsupported lock format {value[0]}: upgrade this node")
    table = tuple(
        Lock(
            host, -owner if kind & _DELEGATION else owner, bool(kind & _FLOCK), bool(kind & _EXCLUSIVE),
            start, end, handle, pid, since, turn,
        )
        for owner, handle, start, end, since, turn, pid, kind in _LOCK.iter_unpack(value[_HEAD.size :])
    )  # fmt: skip
    return _HEAD.unpack_from(value)[2], table


def has_delegation(value: bytes) -> bool:
    """Whether a row stands for a delegation. It is faster than `unpack`."""
    return bool(value[-1] & _DELEGATION)


class LockRows(NamedTuple):
    """The stored locks of one file."""

    ino: int
    records: dict[int, Record]  # maps a node to its raw row
    sessions: dict[int, int]  # maps a node whose row is not void to its session
    parts: dict[int, Table]  # maps the same nodes, and PARKED, to their locks
    counted: frozenset[int]  # the locks of these nodes are in `table`
    table: Table  # it also has the parked locks that are in their grace period
    lapsed: Table = ()  # these parked locks yield to any that conflicts

    def delegation(self, host: int) -> Table:
        """Returns the entries of a node's delegation; none if its row has the locks themselves."""
        part = self.parts.get(host, ())
        return part if part and is_delegation(part[0]) else ()

    @property
    def is_untidy(self) -> bool:
        """Whether a row is void, or has a parked lock that is no longer kept."""
        parked_count = len(self.lapsed) + sum(lock.host == PARKED for lock in self.table)
        return self.records.keys() != self.parts.keys() or parked_count != len(self.parts.get(PARKED, ()))

    def compares(self) -> list[Compare]:
        """Returns compares that hold while the file has exactly these lock rows."""
        start, end = lock_prefix(self.ino), prefix_end(lock_prefix(self.ino))
        compares = []
        for host, record in self.records.items():
            key = lock_key(self.ino, host)
            compares += [range_empty(start, key), compare_mod_revision(key, EQUAL, record.mod_revision)]
            start = key + b"\0"
        return [*compares, range_empty(start, end)]

    def operations(self, table: Table, own: int, session: int) -> list[Operation]:
        """Returns the operations that store `table`, a changed copy of `self.table`. The row of node `own`
        gets `session`, and void rows are deleted. Raises NoLocks if that row would be one too many.
        """
        after = {host: [lock for lock in table if lock.host == host] for host in {own, PARKED, *self.records}}
        after[PARKED].sort()
        if after[own] and own not in self.parts and len(self.parts) >= LOCK_HOSTS_MAX:
            raise errors.NoLocks(
                f"too many hosts have locks on inode {self.ino}: the limit is {LOCK_HOSTS_MAX}"
            )
        operations = []
        for host, locks in after.items():
            if host in self.parts and (host not in self.counted or tuple(locks) == self.parts[host]):
                continue
            key = lock_key(self.ino, host)
            if locks:
                its_session = session if host == own else self.sessions.get(host, 0)
                operations.append(put(key, pack(its_session, locks)))
            elif host in self.records:
                operations.append(delete(key))
        return operations


def read(volume: LockHost, ino: int, *, alone: bool = False) -> LockRows:
    """Reads the locks of a file. With `alone`, only this node's locks count."""
    prefix = lock_prefix(ino)
    records = {
        int.from_bytes(key[11:19], "big"): record
        for key, record in volume.store.range(prefix, prefix_end(prefix))
    }
    sessions = dict[int, int]()
    parts = dict[int, Table]()
    left: Table = ()  # absent hosts have left these locks
    for host, record in records.items():
        session, table = unpack(host, record.value)
        if is_live(volume, host, session):
            sessions[host] = session
            parts[host] = table
        else:
            left += table if host == PARKED else parked(table, volume.now())
    node_id = volume.store.node_id
    counted = frozenset(host for host in parts if host == node_id or not alone)
    table = tuple(lock for host, part in parts.items() if host in counted for lock in part)
    if not left:
        return LockRows(ino, records, sessions, parts, counted, table)
    if PARKED in records:
        parts[PARKED] = unpack(PARKED, records[PARKED].value)[1]
    grace_ns = lock_timeout_ms(volume.store) * 1_000_000
    in_grace, lapsed = by_age(left, volume.now(), grace_ns, volume.quorum.age_ns())
    return LockRows(ino, records, sessions, parts, counted | {PARKED}, table + in_grace, lapsed)


def is_live(volume: LockHost, host: int, session: int) -> bool:
    """Whether a node's session still exists in the local state. An ended session never resumes."""
    row = volume.store.get(session_key(host))
    return row is not None and row.create_revision == session and volume.is_member(host)


def files(volume: LockHost, *, waited_for: bool = False) -> Iterator[int]:
    """Yields the inodes that have lock rows; with `waited_for`, only those with a waiting request."""
    last = 0
    for key, record in volume.store.scan(LOCK_PREFIX, prefix_end(LOCK_PREFIX)):
        ino = int.from_bytes(key[3:11], "big")
        has_waiters = record.value[1]  # this is the second field of _HEAD
        if ino != last and (has_waiters or not waited_for):
            last = ino
            yield ino


def files_with_tag(volume: LockHost, tag: int) -> set[int]:
    """Returns the inodes with a lock or request of one tag. It decodes only the rows that may have one."""
    pid = struct.pack("<I", pid_of(tag))
    return {
        int.from_bytes(key[3:11], "big")
        for key, record in volume.store.scan(LOCK_PREFIX, prefix_end(LOCK_PREFIX))
        if pid in record.value and tag in map(tag_of, unpack(0, record.value)[1])
    }


# --- hosts whose locks are not in rows: `f/k` node ---

BY_KERNEL: Final = b""  # its kernel keeps them; an earlier release stores this for a mount of 0.4.0


def in_memory(session: int) -> bytes:
    """Returns the `f/k` value of a node that keeps its locks in memory until other nodes join."""
    return I64(session)


def nodes_with_private_locks(volume: LockHost) -> Iterator[tuple[int, bool]]:
    """Yields each other node whose locks are not in rows, and whether that is permanent because its kernel
    keeps them.
    """
    for key, record in volume.store.range(KEPT_LOCKS_PREFIX, prefix_end(KEPT_LOCKS_PREFIX)):
        host = int.from_bytes(key[3:11], "big")
        value = record.value
        if host != volume.store.node_id and volume.is_member(host):
            if value == BY_KERNEL:
                yield host, True
            elif is_live(volume, host, int.from_bytes(value[:8], "little")):
                yield host, False
