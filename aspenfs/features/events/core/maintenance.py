"""The leader's periodic work on the journal: it logs cluster events, trims the journal, and stops it when it
has no followers.

Each step is a transaction with conditions, so two nodes that both believe that they lead do no harm.
"""

from typing import Final

from aspenfs.features.events.core import cluster_events, journal_reader
from aspenfs.features.events.core.condition_events import RAISED, ConditionLog
from aspenfs.features.events.core.stream import FOLLOWERS, GUESTS, RENEW_NS, EventStream
from aspenfs.limits import MIB
from aspenfs.state_machine import journal
from aspenfs.state_machine import types as kv
from aspenfs.state_machine.clocks.cluster_time import verdict_of
from aspenfs.state_machine.commands import GROUP, TXN
from aspenfs.state_machine.journal import HEAD, NOTICE, ROWS
from aspenfs.state_machine.types import prefix_end

AGE_MAX_NS: Final = 7 * 86_400 * 10**9  # outlasts a receiver that is down over a long weekend
BYTES_MAX: Final = 128 * MIB  # in the state of every node
LINGER_NS: Final = 3600 * 10**9 + RENEW_NS  # so a guest has an hour to come back
_STEP_ROWS: Final = 1_000  # deleted by one transaction
_STEP_BYTES: Final = MIB


class JournalMaintenance:
    def __init__(self, stream: EventStream, bytes_max: int = BYTES_MAX) -> None:
        self._stream = stream
        self._store = stream.store
        self._clock = stream.clock
        self._bytes_max = bytes_max
        self._conditions = ConditionLog(stream.store)
        self._guests = 0, 0  # the mod revision of GUESTS, and since when this node has seen it

    async def take_turn(self) -> bool:
        """Does one round of maintenance; every node calls it twice a second. Returns True if more rows may be
        due for deletion.
        """
        await self._stream.tend()
        if not self._store.range(HEAD, prefix_end(ROWS), limit=1):
            return False
        if self._stream.view().leader != self._store.node_id:
            self._conditions.reset()
            return False
        await self._stop_if_unused()
        has_deleted = await self._sweep() or await self._trim()
        await cluster_events.log_changes(self._store, seen := self._stream.view())
        await self._conditions.log_changes(self._stream.conditions(), seen, self._clock.monotonic_ns())
        return has_deleted

    async def _stop_if_unused(self) -> None:
        """Stops the journal if it has no follower, and no guest has renewed GUESTS for LINGER_NS."""
        store = self._store
        now_ns = self._clock.monotonic_ns()
        row = store.get(GUESTS)
        renewed = row.mod_revision if row else 0
        if renewed != self._guests[0]:
            self._guests = renewed, now_ns
        _, renewed_at_ns = self._guests
        followers = FOLLOWERS, prefix_end(FOLLOWERS)
        has_guests = renewed and now_ns - renewed_at_ns < LINGER_NS
        if store.get(HEAD) and not has_guests and not self._stream.has_followers():
            await store.txn(
                [kv.range_empty(*followers), kv.compare_mod_revision(GUESTS, kv.EQUAL, renewed)],
                [
                    *map(kv.delete, (HEAD, GUESTS, cluster_events.VIEW, RAISED)),
                    kv.delete_range(NOTICE, prefix_end(NOTICE)),
                ],
            )

    async def _sweep(self) -> bool:
        """Deletes some rows left from a stopped journal, which HEAD does not count. Returns whether there
        were any.
        """
        head = self._store.get(HEAD)
        end = journal.row_key(head.create_revision) if head else prefix_end(ROWS)
        rows = self._store.range(ROWS, end, limit=_STEP_ROWS, keys_only=True)
        if rows:
            last_key, _ = rows[-1]  # a zero byte after it makes the range include it
            await self._store.txn([], [kv.delete_range(ROWS, last_key + b"\0")])
        return bool(rows)

    async def _trim(self) -> bool:
        """Deletes the rows that `_due` names, and updates HEAD. Returns whether there were any."""
        head = self._store.get(HEAD)
        due = self._due() if head else []
        if head is None or not due:
            return False
        first_key, _ = due[0]
        last_key, last_row = due[-1]
        freed = kv.add(journal.BYTES_AT, -sum(journal.row_bytes(row) for _, row in due))
        floor = kv.max_(journal.FLOOR_AT, last_row.mod_revision + 1)
        await self._store.txn(
            [kv.exists(first_key), kv.compare_create_revision(HEAD, kv.EQUAL, head.create_revision)],
            [kv.delete_range(ROWS, last_key + b"\0"), kv.merge(HEAD, floor, freed)],
        )
        return True

    def _due(self) -> list[tuple[bytes, kv.Record]]:
        """Returns the oldest journal rows that exceed the size or age limit, as many as one transaction
        deletes.
        """
        excess = journal_reader.size_bytes(self._store) - self._bytes_max
        now_ns = verdict_of(self._clock).deletion_ns
        old_ns = 0 if now_ns is None else now_ns - AGE_MAX_NS
        rows: list[tuple[bytes, kv.Record]] = []
        size = count = 0
        for key, row in self._store.scan(ROWS, prefix_end(ROWS)):
            rows.append((key, row))
            if size < excess:
                count = len(rows)
            elif (entry := journal.unpack(row)).time_ns >= old_ns:
                break
            elif entry.kind in (TXN, GROUP):  # others carry log time, which stands still while no node runs
                count = len(rows)
            size += journal.row_bytes(row)
            if len(rows) == _STEP_ROWS or size >= _STEP_BYTES:
                break
        return rows[:count]
