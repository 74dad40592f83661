"""What diff and restore share for all trees: their arguments, their report, and reading rows in pairs."""

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import trio

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.formats.text import shell_word
from aspenfs.state_machine.history.as_of import PAGE_ROWS, AsOf, Rows, Snapshot, Span
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Record, prefix_end
from aspenfs.stored.actions import UNCHANGED

_TURN_S: Final = 0.005  # of work, before other tasks run
_BEAT_S: Final = 0.25  # between two items, which also keep the client from timing out
_ENTRIES_MAX: Final = 256  # of one item


class Report:
    """Sends a long call's entries and progress to its client. Of the entries with an action in `quiet` it
    sends only the counts. A restore's result has the `warnings`.
    """

    def __init__(self, call: Call, quiet: Sequence[str] = ()) -> None:
        self._call = call
        self._quiet = quiet
        self.counts = Counter[str]()
        self.bytes = 0
        self.warnings: list[str] = []
        self._staged: Report | None = None
        self._entries: list[dict[str, Any]] = []
        self._turn_at = self._beat_at = trio.current_time()

    async def note(self, action: str, path: bytes, **details: Any) -> None:
        self.counts[action] += 1
        if action not in self._quiet:
            self._entries.append({"action": action, "path": path, **details})
        await self.pause()

    async def pause(self) -> None:
        """Lets other tasks run if it is their turn. Call it in every loop."""
        now = trio.current_time()
        if now >= self._beat_at + _BEAT_S or len(self._entries) >= _ENTRIES_MAX:
            await self.flush()
        if now >= self._turn_at + _TURN_S:
            await trio.lowlevel.checkpoint()
            self._turn_at = trio.current_time()

    async def flush(self) -> None:
        entries = self._entries
        self._entries = []
        self._beat_at = trio.current_time()
        parts = [self, self._staged] if self._staged else [self]
        done = sum(part.counts.total() for part in parts)
        size = sum(part.bytes for part in parts)
        await self._call.item({"entries": entries, "done": done, "bytes": size})

    def show_staged(self, staged: Report | None) -> None:
        """Includes work that has not taken effect yet in the progress, until the next call."""
        self.bytes += self._staged.bytes if self._staged else 0
        self._staged = staged


class HeldReport(Report):
    """Keeps the entries of work that has not taken effect yet, and may never."""

    def __init__(self, pause: Callable[[], Awaitable[None]]) -> None:
        self._pause = pause
        self._quiet = (UNCHANGED,)
        self._entries = []
        self.counts = Counter[str]()
        self.bytes = 0

    async def pause(self) -> None:
        await self._pause()

    async def pass_to(self, report: Report) -> None:
        report.counts[UNCHANGED] += self.counts[UNCHANGED]
        for entry in self._entries:
            await report.note(**entry)


class PagedRows(Protocol):
    def get(self, key: bytes) -> Record | None: ...
    def page(self, span: Span, limit: int = PAGE_ROWS) -> tuple[Rows, Span | None]: ...


class PresentRows:
    """Reads the live rows as `AsOf` reads those of a snapshot."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def get(self, key: bytes) -> Record | None:
        return self._store.get(key)

    def page(self, span: Span, limit: int = PAGE_ROWS) -> tuple[Rows, Span | None]:
        rows = self._store.range(*span, limit=limit)
        return rows, (rows[-1][0] + b"\0", span[1]) if len(rows) == limit else None


@dataclass(frozen=True, slots=True)
class Diff:
    """A comparison of the path `names` within a tree. `later` is the snapshot of `new`, or None for the
    present. `changed` has the keys of `old` whose rows were replaced or deleted in between.
    """

    earlier: Snapshot
    later: Snapshot | None
    old: AsOf
    new: PagedRows
    changed: set[bytes]
    names: Sequence[bytes]
    report: Report


@dataclass(frozen=True, slots=True)
class Restore:
    """A restore of the path `names` within a tree to the path `to`, which may be the same.

    It creates what is missing. With `overwrites` it also replaces what differs, and with `deletes` it removes
    what the snapshot lacks.
    """

    snapshot: Snapshot
    old: AsOf
    names: Sequence[bytes]
    to: Sequence[bytes]
    overwrites: bool
    deletes: bool
    is_dry_run: bool
    report: Report

    def not_found(self, tree: bytes, advice: str = "") -> errors.NotFound:
        """Returns the error for a path that the snapshot lacks. Without `advice`, it says how to find a
        snapshot that has the path.
        """
        path = shown(tree, self.names)
        if not advice:
            search = f"ls -d .snapshots/*/{shell_word(b'/'.join((tree, *self.names)))}"
            advice = f": at the top of the mount, `{search}` lists the snapshots that contain it"
        return errors.NotFound(f"the snapshot {self.snapshot.name} has no {path}{advice}")


def shown(tree: bytes, names: Sequence[bytes]) -> str:
    return b"/".join((tree, *names)).decode(errors="backslashreplace")


async def rows_below(
    rows: PagedRows, prefix: bytes, report: Report, limit: int = PAGE_ROWS
) -> AsyncGenerator[tuple[bytes, Record]]:
    """Yields the rows whose keys begin with `prefix`, each with the rest of its key."""
    span: Span | None = prefix, prefix_end(prefix)
    while span is not None:
        page, span = rows.page(span, limit)
        for key, row in page:
            yield key[len(prefix) :], row
        await report.pause()


async def paired(
    left: AsyncIterator[tuple[bytes, Record]], right: AsyncIterator[tuple[bytes, Record]]
) -> AsyncIterator[tuple[bytes, Record | None, Record | None]]:
    """Joins two results of `rows_below`. A row is None on the side that lacks its key."""
    left_row = await anext(left, None)
    right_row = await anext(right, None)
    while both := [item[0] for item in (left_row, right_row) if item is not None]:
        key = min(both)
        rows = [item[1] if item is not None and item[0] == key else None for item in (left_row, right_row)]
        yield key, rows[0], rows[1]
        left_row = left_row if rows[0] is None else await anext(left, None)
        right_row = right_row if rows[1] is None else await anext(right, None)
