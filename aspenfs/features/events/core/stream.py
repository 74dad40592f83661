"""Reads committed events from a position on, and tracks the followers that keep the journal running.

A follower holds nothing but its position, because all followers read from the journal in the state. A
*registered* follower has its position in a row. A *guest* (`aspen watch`, cluster/stream) keeps its own; a
node that has guests rewrites the row GUESTS periodically. `maintenance.py` trims and stops the journal.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from struct import Struct
from typing import Final, NamedTuple
from urllib.parse import quote

from aspenfs import errors
from aspenfs.features.events.core import journal_reader
from aspenfs.features.events.core.cluster_events import VIEW, ObservedCluster
from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import GAP, StreamEvent, StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.host.local_user import LocalUser
from aspenfs.lru import Lru
from aspenfs.monitoring.conditions import Condition
from aspenfs.seams import Clock
from aspenfs.state_machine import journal
from aspenfs.state_machine.journal import HEAD, JournalEntry
from aspenfs.state_machine.store import REVISION, Store
from aspenfs.state_machine.types import Compare, Operation, absent, delete, exists, get, prefix_end, put

FOLLOWERS: Final = b"j/f"
GUESTS: Final = b"j/g"
RENEW_NS: Final = 600 * 10**9  # between two writes of GUESTS by one node
PAGE_EVENTS_MAX: Final = 256
_IDLE_NS: Final = 3600 * 10**9  # without a read: then the decoders give back their memory
_PAGE_NS: Final = 20 * 10**6  # then other tasks have their turn, however slow decoding is
_CACHED_EVENTS_MAX: Final = 2_048
_CURSOR: Final = Struct("<QQ")
_JOURNALED: Final = b"f/", b"s0"  # every entry of the journal changes a key in this range


class EventPage(NamedTuple):
    """The events of one read, and in `following` the position for the next read.

    The position advances over unselected events too, so `events` may be empty.
    """

    events: Sequence[StreamEvent]
    following: StreamPosition


class EventStream:
    """The event stream as one node reads it.

    `cluster` is the name in each event's source. `view` returns the leader and members as this node observes
    them.
    """

    def __init__(
        self,
        store: Store,
        clock: Clock,
        cluster: str,
        decoders: Sequence[EventDecoder],
        yield_to_loop: Callable[[], Awaitable[None]],
        view: Callable[[], ObservedCluster] = lambda: ObservedCluster(0, 0, {}),
        conditions: Callable[[], Sequence[Condition]] = lambda: (),
    ) -> None:
        self.conditions = conditions
        self.store = store
        self.clock = clock
        self.view = view
        self.source = f"/aspenfs/{quote(cluster)}"
        self.guest_count = 0
        self._decoders = decoders
        self._yield_to_loop = yield_to_loop
        self._renewed_ns: int | None = None
        self._read_ns = clock.monotonic_ns()
        # By revision: followers share the work.
        self._decoded = Lru[int, tuple[JournalEntry, list[StreamEvent]]](_CACHED_EVENTS_MAX)

    # --- reading ---

    async def read(
        self, position: StreamPosition, selection: EventSelection, *, gaps: bool = False
    ) -> EventPage:
        """Returns the next committed events, without waiting for new ones.

        If the journal does not reach back to `position`, it raises Compacted, or with `gaps` returns one
        event of type GAP. Revisions that a restore has skipped raise Compacted too. With `gaps` they are
        passed over silently: the cursors of registered followers were restored with the state, so those have
        missed nothing.
        """
        await self._yield_to_loop()
        self._read_ns = self.clock.monotonic_ns()
        if position.revision == journal_reader.known_from(self.store, position.revision):
            page = await self._read(position, selection)
            # The journal may have been trimmed during the read, and the decoders depend on it too.
            if position.revision >= journal_reader.oldest(self.store):
                return page
        oldest = journal_reader.known_from(self.store, position.revision)
        if not gaps:
            raise errors.Compacted(oldest)
        is_skipped_by_restore = position.revision >= journal_reader.oldest(self.store)
        if is_skipped_by_restore:
            return EventPage([], StreamPosition(oldest))
        lost = {"from_revision": position.revision, "to_revision": oldest - 1}
        gap = StreamEvent(GAP, "cluster/stream", lost, oldest - 1, 0, self.clock.time_ns(), self.source, True)
        return EventPage([gap], gap.following)

    async def _read(self, position: StreamPosition, selection: EventSelection) -> EventPage:
        rows = tuple(prefix for decoder in self._needed(selection) for prefix in decoder.rows)
        selected: list[StreamEvent] = []
        end_ns = self.clock.monotonic_ns() + _PAGE_NS
        committed = await self._committed()
        # A page ends before a *leap*, the revisions that a restore has skipped, so that `read` notices it.
        leap = journal_reader.next_leap(self.store, position.revision)
        page = journal_reader.page(self.store, position.revision, leap.start - 1 if leap else committed)
        if leap and not page:
            return EventPage(selected, StreamPosition(leap.start))
        for entry in page:
            if any(change.key.startswith(rows) for change in entry.changes):
                first = position.ordinal if entry.revision == position.revision else 0
                for event in filter(selection.matches, (await self._events(entry))[first:]):
                    selected.append(event)
                    if len(selected) == PAGE_EVENTS_MAX:
                        return EventPage(selected, event.following)
            position = StreamPosition(entry.revision + 1)
            if self.clock.monotonic_ns() > end_ns:
                break
        return EventPage(selected, position)

    async def _events(self, entry: JournalEntry) -> list[StreamEvent]:
        """Decodes and caches an entry. It uses all decoders, so that no selection changes the ordinals."""
        cached_entry, cached_events = self._decoded.get(entry.revision) or (None, [])
        if cached_entry == entry:  # it differs once a key's value is erased
            return cached_events
        decoded: list[StreamEvent] = []
        for decoder in self._decoders:
            if changes := [change for change in entry.changes if change.key.startswith(decoder.rows)]:
                decoded += await decoder.decode(entry._replace(changes=changes))
        events = [
            replace(
                event,
                revision=entry.revision,
                ordinal=ordinal,
                time_ns=entry.time_ns,
                source=self.source,
                is_last=ordinal == len(decoded) - 1,
            )
            for ordinal, event in enumerate(decoded)
        ]
        # A revision with more events than the cache holds is read in many pages, so it is kept all the same.
        self._decoded.keep(entry.revision, (entry, events), min(len(events) or 1, _CACHED_EVENTS_MAX))
        return events

    async def wait(self, position: StreamPosition) -> None:
        """Waits until `read` would advance beyond `position`, or would find that position trimmed."""
        while True:
            # The watch begins before the check, so that it misses no change. It ends when it is dropped.
            changes = self.store.watch(*_JOURNALED)
            if self.has_more(position, await self._committed()):
                return
            with suppress(errors.Lagged):
                await anext(changes)

    def has_more(self, position: StreamPosition, revision: int) -> bool:
        """Whether the journal has an entry from `position` up to `revision`, or a gap from `position` on."""
        rows = journal.row_key(position.revision), journal.row_key(revision + 1)
        if position.revision < journal_reader.oldest(self.store) or self.store.range(*rows, limit=1):
            return True
        return journal_reader.next_leap(self.store, position.revision) is not None

    def areas(self, selection: EventSelection) -> list[str]:
        """Returns the type prefixes, such as "kv.", of the decoders that `selection` needs."""
        return [area for decoder in self._needed(selection) for area in decoder.types]

    def has_events_for_users(self, selection: EventSelection) -> bool:
        return any(decoder.shows for decoder in self._needed(selection))

    def shows(self, user: LocalUser, selection: EventSelection, event: StreamEvent) -> bool:
        """Returns whether a local user may see an event of `selection`. Raises Compacted."""
        return any(
            decoder.shows
            and event.type.startswith(decoder.types)
            and decoder.shows(user, selection.prefix, event)
            for decoder in self._decoders
        )

    async def check_user_start(self, user: LocalUser, selection: EventSelection, revision: int) -> None:
        """Raises Compacted if a local user cannot follow `selection` from `revision` on."""
        for decoder in self._needed(selection):
            if decoder.check_start is not None:
                await decoder.check_start(user, selection.prefix, revision)

    def _needed(self, selection: EventSelection) -> list[EventDecoder]:
        return [decoder for decoder in self._decoders if selection.may_match(decoder.types, decoder.subjects)]

    async def _committed(self) -> int:
        """Returns the revision that is committed already. Waiting for more would force a sync per write."""
        return await self.store.committed(0)

    # --- registered followers ---

    async def register(
        self,
        name: str,
        start: StreamPosition | None = None,
        compares: Sequence[Compare] = (),
        operations: Sequence[Operation] = (),
    ) -> StreamPosition | None:
        """Registers a follower: commits its cursor at `start` (by default now) together with `operations`.

        Returns the cursor, or None without a change if one of `compares` fails. Raises UpgradeNeeded or
        NoQuorum.
        """
        cursor = put(FOLLOWERS + name.encode(), _CURSOR.pack(*start) if start else b"")
        revision = await self._start([cursor, *operations], compares)
        if revision is None:
            return None
        return start or StreamPosition(revision + 1)

    async def unregister(self, name: str) -> None:
        result = await self.store.txn([], [delete(FOLLOWERS + name.encode())])
        await self.store.committed(result.revision)

    def has_followers(self) -> bool:
        return bool(self.store.range(FOLLOWERS, prefix_end(FOLLOWERS), limit=1))

    def cursor(self, name: str) -> StreamPosition | None:
        """Returns a follower's position from this node's state, or None if no such follower is registered."""
        row = self.store.get(FOLLOWERS + name.encode())
        if row is None:
            return None
        if not row.value:  # it was registered without a start, and so begins after that revision
            return StreamPosition(row.mod_revision + 1)
        return StreamPosition(*_CURSOR.unpack(row.value))

    async def acknowledge(
        self,
        name: str,
        position: StreamPosition,
        compares: Sequence[Compare] = (),
        operations: Sequence[Operation] = (),
    ) -> bool:
        """Moves a follower's cursor, ahead or back, and commits that together with `operations`.

        Returns False without a change if one of `compares` fails or the follower is not registered.
        """
        key = FOLLOWERS + name.encode()
        moved = put(key, _CURSOR.pack(*position))
        result = await self.store.txn([exists(key), *compares], [moved, *operations])
        await self.store.committed(result.revision)
        return result.succeeded

    async def _start(self, operations: Sequence[Operation], compares: Sequence[Compare] = ()) -> int | None:
        """Commits `operations`, and starts the journal in the same transaction unless it is running.

        Returns the revision, or None if one of `compares` fails.
        """
        await self.store.require_level(journal.LEVEL)
        begin = [put(HEAD, journal.HEAD_FIELDS.pack(0, 0)), put(VIEW, self.view().pack())]
        # This node's state may be stale, so the transaction checks whether the journal really runs.
        is_running = self.store.get(HEAD) is not None
        while True:
            assumption = exists(HEAD) if is_running else absent(HEAD)
            first = [] if is_running else begin
            result = await self.store.txn([assumption, *compares], [*first, *operations], [get(HEAD)])
            await self.store.committed(result.revision)
            if result.succeeded:
                return result.revision
            was_running = result.responses[0] is not None
            if was_running == is_running:
                return None  # the assumption has held, so one of `compares` has failed
            is_running = was_running

    # --- guests ---

    async def join(self) -> StreamPosition:
        """Adds a guest and returns the current position. The journal then runs until some time after `leave`.

        Raises UpgradeNeeded or NoQuorum.
        """
        await self.store.barrier(REVISION)
        await self._renew()
        position = StreamPosition(await self.store.committed() + 1)
        self.guest_count += 1
        return position

    def inherit_guest(self) -> None:
        """Adds a guest of the previous daemon, for which the journal still runs."""
        self.guest_count += 1

    def check_start(self, position: StreamPosition, now: StreamPosition) -> None:
        """Raises Compacted or FutureRevision unless a guest that joined at `now` can begin at `position`."""
        if position.revision < (oldest := journal_reader.oldest(self.store)):
            raise errors.Compacted(oldest)
        if position.revision > now.revision:
            raise errors.FutureRevision(
                f"revision {position.revision} is in the future; the newest is {now.revision - 1}"
            )

    def leave(self) -> None:
        self.guest_count -= 1

    async def _renew(self) -> None:
        now_ns = self.clock.monotonic_ns()
        if self._renewed_ns is None or now_ns - self._renewed_ns >= RENEW_NS or not self.store.get(HEAD):
            await self._start([put(GUESTS, b"")])
            self._renewed_ns = now_ns

    async def tend(self) -> None:
        """Keeps the journal running for followers, and frees unused caches. Every node calls it regularly."""
        if self.has_followers() and not self.store.get(HEAD):
            await self._start([])  # `aspen check --repair` has dropped the row
        if self.guest_count:
            await self._renew()
        elif self._decoded and self.clock.monotonic_ns() - self._read_ns > _IDLE_NS:
            self._decoded.clear()
            for decoder in self._decoders:
                decoder.forget()
