"""Stream: the committed events from a position on, and the followers for whom the journal runs.

A follower holds nothing but its position: all read from the journal in the state. A *registered* follower has
its position in a row. A *guest* (`aspen watch`, cluster/stream) keeps its own; while a node has guests, it
rewrites the row GUESTS now and then. Not here: trimming and stopping the journal (`upkeep.py`).
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from struct import Struct
from typing import Final, NamedTuple
from urllib.parse import quote

from aspenfs import errors
from aspenfs.events.stream import entries
from aspenfs.events.stream.decoder import Decoder
from aspenfs.events.stream.envelope import GAP, Event, Position
from aspenfs.events.stream.notices import VIEW, View
from aspenfs.events.stream.selection import Selection
from aspenfs.kv import journal
from aspenfs.kv.journal import HEAD, Entry
from aspenfs.kv.store import Store
from aspenfs.kv.types import Compare, Operation, absent, delete, exists, get, prefix_end, put
from aspenfs.lru import Lru
from aspenfs.seams import Clock

FOLLOWERS: Final = b"j/f"
GUESTS: Final = b"j/g"
RENEW_NS: Final = 600 * 10**9  # between two writes of GUESTS by one node
PAGE_EVENTS_MAX: Final = 256
_IDLE_NS: Final = 3600 * 10**9  # without a read: then the decoders give back their memory
_PAGE_NS: Final = 20 * 10**6  # then other tasks have their turn, however slow decoding is
_CACHED_EVENTS_MAX: Final = 2_048
_CURSOR: Final = Struct("<QQ")
_JOURNALED: Final = b"f/", b"s0"  # every entry of the journal changes a key in this range


class Page(NamedTuple):
    """`following` is where to read on. It advances over unwanted events too, so `events` may be empty."""

    events: Sequence[Event]
    following: Position


class Stream:
    """`cluster` names the source of the events. `view` is what this node sees of the cluster."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        cluster: str,
        decoders: Sequence[Decoder],
        yield_to_loop: Callable[[], Awaitable[None]],
        view: Callable[[], View] = lambda: View(0, 0, {}),
    ) -> None:
        self.store, self.clock, self.view = store, clock, view
        self.source = f"/aspenfs/{quote(cluster)}"
        self.guest_count = 0
        self._decoders, self._yield_to_loop = decoders, yield_to_loop
        self._renewed_ns: int | None = None
        self._read_ns = clock.monotonic_ns()
        self._decoded = Lru[int, list[Event]](_CACHED_EVENTS_MAX)  # by revision: followers share the work

    # --- reading ---

    async def read(self, position: Position, selection: Selection, *, gaps: bool = False) -> Page:
        """The next committed events; does not wait for any.

        If the journal does not reach back to `position`: Compacted, or with `gaps` one event of type GAP.
        Revisions that a restore has left out are Compacted too. With `gaps` they are passed over: that is for
        registered followers, whose cursors were restored with the state, so they have missed nothing."""
        await self._yield_to_loop()
        self._read_ns = self.clock.monotonic_ns()
        if position.revision == entries.known_from(self.store, position.revision):
            page = await self._read(position, selection)
            if position.revision >= entries.oldest(self.store):  # decoders depend on that too
                return page
        oldest = entries.known_from(self.store, position.revision)
        if not gaps:
            raise errors.Compacted(oldest)
        if position.revision >= entries.oldest(self.store):
            return Page([], Position(oldest))
        lost = {"from_revision": position.revision, "to_revision": oldest - 1}
        gap = Event(GAP, "cluster/stream", lost, oldest - 1, 0, self.clock.time_ns(), self.source, True)
        return Page([gap], gap.following)

    async def _read(self, position: Position, selection: Selection) -> Page:
        rows = tuple(prefix for decoder in self._needed(selection) for prefix in decoder.rows)
        found: list[Event] = []
        end_ns = self.clock.monotonic_ns() + _PAGE_NS
        committed, leap = await self._committed(), entries.next_leap(self.store, position.revision)
        page = entries.page(self.store, position.revision, leap.start - 1 if leap else committed)
        if leap and not page:
            return Page(found, Position(leap.start))
        for entry in page:
            if any(change.key.startswith(rows) for change in entry.changes):
                first = position.ordinal if entry.revision == position.revision else 0
                for event in filter(selection.matches, (await self._events(entry))[first:]):
                    found.append(event)
                    if len(found) == PAGE_EVENTS_MAX:
                        return Page(found, event.following)
            position = Position(entry.revision + 1)
            if self.clock.monotonic_ns() > end_ns:
                break
        return Page(found, position)

    async def _events(self, entry: Entry) -> list[Event]:
        """Those of all decoders: ordinals must not depend on a selection."""
        if (cached := self._decoded.get(entry.revision)) is not None:
            return cached
        found: list[Event] = []
        for decoder in self._decoders:
            if changes := [change for change in entry.changes if change.key.startswith(decoder.rows)]:
                found += await decoder.decode(entry._replace(changes=changes))
        events = [
            replace(event, revision=entry.revision, ordinal=ordinal, time_ns=entry.time_ns,
                    source=self.source, is_last=ordinal == len(found) - 1)
            for ordinal, event in enumerate(found)
        ]  # fmt: skip
        # A revision with more events than the cache holds is read in many pages, so it is kept all the same.
        return self._decoded.keep(entry.revision, events, min(len(events) or 1, _CACHED_EVENTS_MAX))

    async def wait(self, position: Position) -> None:
        """Returns when `read` would get beyond `position`, or would find it trimmed."""
        while True:
            changes = self.store.watch(*_JOURNALED)  # before the look; dropping it ends it
            if self.has_more(position, await self._committed()):
                return
            with suppress(errors.Lagged):
                await anext(changes)

    def has_more(self, position: Position, revision: int) -> bool:
        """Whether the journal has an entry from `position` up to `revision`, or a gap from it on."""
        rows = journal.row_key(position.revision), journal.row_key(revision + 1)
        if position.revision < entries.oldest(self.store) or self.store.range(*rows, limit=1):
            return True
        return entries.next_leap(self.store, position.revision) is not None

    def areas(self, selection: Selection) -> list[str]:
        """The beginnings of the types that must be decoded for it."""
        return [area for decoder in self._needed(selection) for area in decoder.types]

    def _needed(self, selection: Selection) -> list[Decoder]:
        return [one for one in self._decoders if selection.may_match(one.types, one.subjects)]

    async def _committed(self) -> int:
        """The committed revision. Waiting for a later one would force a sync for each write."""
        return await self.store.committed(0)

    # --- registered followers ---

    async def register(
        self,
        name: str,
        start: Position | None = None,
        compares: Sequence[Compare] = (),
        operations: Sequence[Operation] = (),
    ) -> Position | None:
        """Commits a cursor at `start`, by default now, together with `operations`, and returns it.

        None, and nothing is done, if one of `compares` fails. UpgradeNeeded, NoQuorum."""
        cursor = put(FOLLOWERS + name.encode(), _CURSOR.pack(*start) if start else b"")
        revision = await self._start([cursor, *operations], compares)
        return None if revision is None else start or Position(revision + 1)

    async def unregister(self, name: str) -> None:
        result = await self.store.txn([], [delete(FOLLOWERS + name.encode())])
        await self.store.committed(result.revision)

    def has_followers(self) -> bool:
        return bool(self.store.range(FOLLOWERS, prefix_end(FOLLOWERS), limit=1))

    def cursor(self, name: str) -> Position | None:
        """As this node's state has it; None if no such follower is registered."""
        row = self.store.get(FOLLOWERS + name.encode())
        if row is None:
            return None
        return Position(*_CURSOR.unpack(row.value)) if row.value else Position(row.mod_revision + 1)

    async def acknowledge(
        self,
        name: str,
        position: Position,
        compares: Sequence[Compare] = (),
        operations: Sequence[Operation] = (),
    ) -> bool:
        """Commits the cursor, which may also go back, together with `operations`. False, and nothing is
        done, if one of `compares` fails or the follower is not registered."""
        key = FOLLOWERS + name.encode()
        moved = put(key, _CURSOR.pack(*position))
        result = await self.store.txn([exists(key), *compares], [moved, *operations])
        await self.store.committed(result.revision)
        return result.succeeded

    async def _start(self, operations: Sequence[Operation], compares: Sequence[Compare] = ()) -> int | None:
        """Commits `operations`, and starts the journal with them unless it runs.

        Returns the revision, or None if one of `compares` fails."""
        await self.store.require_level(journal.LEVEL)
        begin = [put(HEAD, journal.HEAD_FIELDS.pack(0, 0)), put(VIEW, self.view().pack())]
        runs = self.store.get(HEAD) is not None
        while True:
            guess, first = (exists(HEAD), []) if runs else (absent(HEAD), begin)
            result = await self.store.txn([guess, *compares], [*first, *operations], [get(HEAD)])
            await self.store.committed(result.revision)
            if result.succeeded:
                return result.revision
            if runs == (result.responses[0] is not None):
                return None
            runs = not runs

    # --- guests ---

    async def join(self) -> Position:
        """The position of now. The journal runs until some time after `leave`. UpgradeNeeded, NoQuorum."""
        await self.store.barrier()
        await self._renew()
        position = Position(await self.store.committed() + 1)
        self.guest_count += 1
        return position

    def leave(self) -> None:
        self.guest_count -= 1

    async def _renew(self) -> None:
        now_ns = self.clock.monotonic_ns()
        if self._renewed_ns is None or now_ns - self._renewed_ns >= RENEW_NS or not self.store.get(HEAD):
            await self._start([put(GUESTS, b"")])
            self._renewed_ns = now_ns

    async def tend(self) -> None:
        """On every node, now and then: keeps the journal running for guests, and frees unused memory."""
        if self.has_followers() and not self.store.get(HEAD):
            await self._start([])  # `aspen check --repair` has dropped the row
        if self.guest_count:
            await self._renew()
        elif self._decoded and self.clock.monotonic_ns() - self._read_ns > _IDLE_NS:
            self._decoded.clear()
            for decoder in self._decoders:
                decoder.forget()
