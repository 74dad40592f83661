"""Lists, finds, takes and deletes snapshots. Each is one row (`state_machine/history/snapshots.py`).

Row: v/n, name -> msgpack of its time in ns and the period of the schedule that has taken it, or "".
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from itertools import chain, count
from typing import Final

import msgpack

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.formats.times import parse_time_ns
from aspenfs.seams import Clock
from aspenfs.state_machine.clocks.cluster_time import agreed_clock
from aspenfs.state_machine.history.as_of import Snapshot
from aspenfs.state_machine.history.snapshots import DELETED, LEVEL, NAMED, list_key
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    absent,
    compare_create_revision,
    delete,
    exists,
    merge,
    prefix_end,
    put,
)

SNAPSHOTS_MAX: Final = 1_000  # each node reads all their rows when one comes or goes
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:+-]{0,127}")


def unpack(key: bytes, row: Record) -> Snapshot:
    return Snapshot(row.create_revision, key[len(NAMED) :].decode(), *msgpack.unpackb(row.value)[:3])


class Catalog:
    """The snapshots of a store. `settle` waits until every change that has returned on any node is
    committed.
    """

    def __init__(self, store: Store, clock: Clock, settle: Callable[[], Awaitable[None]]) -> None:
        self.store = store
        self.clock = agreed_clock(clock)
        self.settle = settle

    def all(self) -> list[Snapshot]:
        """Returns the snapshots, the oldest first."""
        return sorted(unpack(key, row) for key, row in self.store.range(NAMED, prefix_end(NAMED)))

    def find(self, name: str) -> Snapshot:
        """Returns the snapshot of this name, or for `@TIME` the latest one at or before that time. Raises
        NotFound.
        """
        if name.startswith("@"):
            time_ns = parse_time_ns(name[1:], self.clock.time_ns())
            if time_ns is None:
                raise errors.NotFound(
                    f"{name!r} is not a time like @yesterday, @14:30, '@2 hours ago' or '@2026-12-24 18:00'"
                )
            if earlier := [snapshot for snapshot in self.all() if snapshot.time_ns <= time_ns]:
                return earlier[-1]
            raise errors.NotFound(f"no snapshot is as old as {name}: `aspen snapshot list` shows their times")
        key = NAMED + name.encode(errors="replace")
        if not _NAME.fullmatch(name) or (row := self.store.get(key)) is None:
            is_time = parse_time_ns(name, self.clock.time_ns()) is not None
            advice = "a time must begin with @" if is_time else "`aspen snapshot list` shows them"
            raise errors.NotFound(f"there is no snapshot {name!r:.140}: {advice}")
        return unpack(key, row)

    async def create(self, name: str | None = None) -> Snapshot:
        """Takes a snapshot, named after the time by default. Raises AlreadyExists or UpgradeNeeded."""
        time_name = f"{datetime.fromtimestamp(self.clock.time_ns() // 10**9, UTC):%Y-%m-%dT%H%M%SZ}"
        numbered_names = (f"{time_name}-{number}" for number in count(2))
        for candidate in chain([time_name], numbered_names) if name is None else [name]:
            if (snapshot := await self.take(candidate)) is not None:
                return snapshot
        raise errors.AlreadyExists(f"there is a snapshot {name} already: choose another name").because(
            Reason.SNAPSHOT_EXISTS
        )

    async def take(
        self, name: str, period: str = "", compares: Sequence[Compare] = (), also: Sequence[Operation] = ()
    ) -> Snapshot | None:
        """Takes a snapshot in one transaction with `also`, and waits for its commit. Returns None if the name
        is in use or one of `compares` fails.
        """
        if not _NAME.fullmatch(name):
            raise errors.InvalidArgument(
                f"{name!r:.140} is not a valid snapshot name: use up to 128 letters, digits and . _ : + -, "
                "and begin with a letter or digit"
            )
        await self.store.require_level(LEVEL)
        await self.settle()
        if len(self.all()) >= SNAPSHOTS_MAX:
            raise errors.OutOfRange(f"the limit of {SNAPSHOTS_MAX:,} snapshots is reached: delete some")
        key = NAMED + name.encode()
        time_ns = self.clock.time_ns()
        row = put(key, msgpack.packb((time_ns, period)))
        result = await self.store.txn([absent(key), *compares], [row, *also])
        await self.store.committed(result.revision)
        return Snapshot(result.revision, name, time_ns, period) if result.succeeded else None

    async def delete(self, snapshot: Snapshot) -> None:
        """Deletes a snapshot at once, unless it is gone already. `drop_some` then frees its space."""
        key = NAMED + snapshot.name.encode()
        revision = snapshot.revision
        await self.store.txn(
            [compare_create_revision(key, EQUAL, revision)],
            [delete(key), put(DELETED + pack_u64(revision), list_key(revision + 1))],
        )

    async def drop_some(self) -> bool:
        """Drops some of the rows of deleted snapshots. Returns False if none are left. Any number of nodes
        may call it at once.
        """
        for key, _ in self.store.range(DELETED, prefix_end(DELETED), limit=1):
            await self.store.txn([exists(key)], [merge(key)])
            return True
        return False
