"""Reads the rows of a store as they were at a snapshot (`snapshots.py`).

A snapshot has the live row of a key if that has not changed since, and otherwise the first kept row that died
after the snapshot, if it was born by then. Speculative writes are passed over, since they have kept no rows.
"""

from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final, NamedTuple, cast

from aspenfs import errors
from aspenfs.lru import Lru
from aspenfs.state_machine.history.snapshots import (
    MOMENT_MARK,
    kept_bound,
    kept_span,
    row_key,
    split_kept_key,
)
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Record

Rows = list[tuple[bytes, Record]]
Span = tuple[bytes, bytes]

PAGE_ROWS: Final = 256
# Kept rows in one page. A key can have one for each snapshot, and a larger page would read them all in vain.
_KEPT_ROWS: Final = 8
_FIRST_ROWS: Final = 4  # of a scan's first page: most scans end early
_EMPTY_PAGES_MAX: Final = 32  # in a row: some 20 ms
_GAPS_MAX: Final = 1024


class Unfinished(Exception):
    """A scan has passed many rows that the snapshot lacks.

    Let other tasks run, and repeat the call: it then goes on where it has stopped.
    """


class AsOf:
    """The reading half of the Store port, at the snapshot `name` that was taken at `revision`.

    Each read raises Stale once the snapshot is deleted. With `pauses`, scans may raise Unfinished.
    """

    alone = True

    def __init__(self, live: Store, name: bytes, revision: int, *, pauses: bool = False) -> None:
        self.live = live
        self.revision = revision
        self._key = row_key(name)
        self.node_id = live.node_id
        self.level = live.level
        self._checked_at = 0
        # A span at which a scan has raised Unfinished -> its rest, after the part that had no rows.
        self._gaps = Lru[Span, Span](_GAPS_MAX) if pauses else None

    @property
    def as_store(self) -> Store:
        """This reader, for code that takes a whole store but only reads."""
        return cast(Store, self)

    def check(self) -> int:
        """Returns the live store's revision. Raises Stale if the snapshot is deleted."""
        live_revision = self.live.revision
        if live_revision != self._checked_at:
            row = self.live.get(self._key)
            if row is None or row.create_revision != self.revision:
                raise errors.Stale("this snapshot was deleted")
            self._checked_at = live_revision
        return live_revision

    async def barrier(self, inodes: Collection[int] | None = None) -> int:
        return self.revision

    def get(self, key: bytes) -> Record | None:
        row = self.live.get(key, revision=self.check())
        if row is not None and row.mod_revision <= self.revision:
            return row
        return self._kept(key)

    def _kept(self, key: bytes) -> Record | None:
        """Returns the first kept row of `key` that died after the snapshot, if it was born by then."""
        rows = self.live.range(*kept_span(key, self.revision), limit=1)
        if not rows:
            return None
        _, row = rows[0]
        return row if row.mod_revision <= self.revision else None

    def page(self, span: Span, limit: int = PAGE_ROWS, *, reverse: bool = False) -> tuple[Rows, Span | None]:
        """Reads a bounded part of the keys in `span`, which must have an end.

        Returns its rows, which may be none, and the span that is left.

        It reads the kept rows, and then the live ones. Each read that reaches its limit narrows the page to
        the keys that it has covered. The result has the kept rows that were alive at the snapshot, and the
        live rows that have not changed since.
        """
        live_revision = self.check()
        revision = self.revision
        span_start, span_end = span
        if span_start >= span_end:
            return [], None
        start, end = span  # of this page
        former_rows: dict[bytes, Record] = {}  # the snapshot's rows of keys that have changed since
        kept_rows = self.live.range(kept_bound(start), kept_bound(end), limit=_KEPT_ROWS, reverse=reverse)
        for stored, row in kept_rows:
            key, death = split_kept_key(stored)
            if row.mod_revision <= revision < death:
                former_rows[key] = row
        if len(kept_rows) == _KEPT_ROWS:
            last_key = key
            # The limit may have cut off that row of the last key which this snapshot needs.
            if last_key not in former_rows and (cut_off := self._kept(last_key)) is not None:
                former_rows[last_key] = cut_off
            start, end = _up_to((start, end), last_key, reverse)
        if reverse or not start.startswith(KEYS):
            live = self.live.range(start, end, limit=limit, revision=live_revision, reverse=reverse)
            is_full = len(live) == limit
        else:  # users' keys may be large, so their pages are bounded by bytes too
            page = self.live.page(start, end, limit, revision=live_revision)
            live = [(key, record) for key, record, _ in page.rows]
            is_full = page.rest is not None
        if is_full:
            last_key, _ = live[-1]
            start, end = _up_to((start, end), last_key, reverse)
        page_rows = [(key, record) for key, record in live if record.mod_revision <= revision]
        if former_rows:
            page_rows += [(key, record) for key, record in former_rows.items() if start <= key < end]
            page_rows.sort(key=_key_of, reverse=reverse)
        rest_start, rest_end = (span_start, start) if reverse else (end, span_end)
        return page_rows, (rest_start, rest_end) if rest_start < rest_end else None

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, first_rows: int = _FIRST_ROWS
    ) -> Iterator[tuple[bytes, Record]]:
        """Yields the rows in [start, end), from pages that grow. With `pauses` it may raise Unfinished."""
        span: Span | None = start, end
        limit = first_rows
        gaps = self._gaps
        while span is not None:
            rows = Rows()
            first_span = span  # where the search for the next row begins
            pages = 0
            if gaps is not None:
                span = gaps.get(first_span) or first_span  # a repeated scan skips what it has found empty
            while span is not None and not rows:
                if gaps is not None and pages == _EMPTY_PAGES_MAX:
                    gaps.keep(first_span, span)
                    raise Unfinished
                rows, span = self.page(span, limit, reverse=reverse)
                limit = min(PAGE_ROWS, 4 * limit)
                pages += 1
            if rows and span is not None:
                # Go on right after the last row, not where the page has ended. A repeated scan, whose pages
                # may end elsewhere, then looks up the same span in `gaps`.
                last_key, _ = rows[-1]
                span = (start, last_key) if reverse else (last_key + b"\0", end)
            yield from rows

    heads = scan

    def range(
        self, start: bytes, end: bytes, *, limit: int = 0, keys_only: bool = False, reverse: bool = False
    ) -> Rows:
        """Returns the rows in [start, end). Unlike in the live store, an empty `end` gives none."""
        rows = self.scan(start, end, reverse=reverse, first_rows=min(limit or PAGE_ROWS, PAGE_ROWS))
        return list(islice(rows, limit or None))


def _up_to(span: Span, key: bytes, reverse: bool) -> Span:
    """Returns the part of `span` that a walk has covered when it has read `key`."""
    start, end = span
    return (key, end) if reverse else (start, key + b"\0")


def _key_of(item: tuple[bytes, Record]) -> bytes:
    return item[0]


class Snapshot(NamedTuple):
    revision: int
    name: str
    time_ns: int
    period: str
    saved_ns: int = 0  # of a moment: when a rollback has last taken it as the state for its undo

    @property
    def is_moment(self) -> bool:
        """Whether it belongs to the history of files, and so has only files/."""
        return self.name.startswith(MOMENT_MARK)

    def reader(self, store: Store, *, pauses: bool = False) -> AsOf:
        return AsOf(store, self.name.encode(), self.revision, pauses=pauses)
