"""The reflog: who changed which ref of a repository and when, for its recent changes.

Each entry is appended to the row whose key has the change count that the writer saw. Concurrent entries
therefore share a row instead of overwriting each other, and the entries of one ref are in order regardless of
the hosts' clocks.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgpack

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import dates
from aspenfs.features.forge.core.repository import Repository
from aspenfs.state_machine.types import Operation, Record, add, append, delete, merge, prefix_end

CHANGES_KEPT: Final = 10_000  # whatever their age
CHANGES_MAX: Final = 1_000_000  # younger than `keep_unreachable_s`: garbage collection spares what they name
_STEP: Final = 50  # rows that are read between two yields to the loop


class ReflogEntry(NamedTuple):
    """One logged ref change. `token` is the accessor of the token that was used, never the token itself."""

    time_ns: int
    user: str
    uid: int
    host: str
    token: str
    change: RefChange


def record(
    repository: Repository, changes: Sequence[RefChange], who: Principal, now_ns: int
) -> list[Operation]:
    """Returns the operations that count and log one ref update, and drop expired entries."""
    counter = rows.CHANGES + repository.id
    start = rows.REFLOG + repository.id
    count = change_count(repository)
    entry = msgpack.packb((now_ns, who.name, who.uid, who.host, who.token, changes))
    counted = merge(counter, add(0, 1), *dates.of_deletions(repository, changes))
    operations = [counted, merge(start + count.to_bytes(8), append(entry))]
    # Each update adds at most one row and drops up to two, so expired rows do not pile up.
    if count >= CHANGES_KEPT:
        due_ns = now_ns - repository.settings.keep_unreachable_s * 1_000_000_000
        for key, row in repository.store.range(
            start, start + (count - CHANGES_KEPT + 1).to_bytes(8), limit=2
        ):
            if count - int.from_bytes(key[-8:]) >= CHANGES_MAX or _entries(row)[0].time_ns < due_ns:
                operations.append(delete(key))
    return operations


async def read(
    repository: Repository, refs: Sequence[bytes] = (), limit: int = 100, *, below: tuple[bytes, ...] = (b"",)
) -> list[ReflogEntry]:
    """Returns the latest entries for `refs`, or for all refs if it is empty, newest first.

    Only refs that begin with one of `below` count.
    """
    entries: list[ReflogEntry] = []
    for page in pages(repository):
        shown = (entry for entry in page if entry.change.name.startswith(below))
        entries += [entry for entry in shown if not refs or entry.change.name in refs]
        if len(entries) >= limit:
            break
        await repository.chunks.yield_to_loop()
    return entries[:limit]


def latest(repository: Repository, rows_max: int) -> list[ReflogEntry]:
    """Returns the entries of the last rows, newest first. A row has one update, or concurrent ones."""
    start = rows.REFLOG + repository.id
    page = repository.store.range(start, prefix_end(start), limit=rows_max, reverse=True)
    return [entry for _, row in page for entry in _entries(row)]


def change_count(repository: Repository) -> int:
    """Returns how many ref updates the repository has had."""
    return rows.counter(repository.store.get(rows.CHANGES + repository.id))


async def is_unchanged_since(repository: Repository, ref: bytes, count: int) -> bool:
    """Whether the reflog reaches back to this `change_count`, and has no later entry for the ref."""
    if count == change_count(repository):
        return True
    prefix = rows.REFLOG + repository.id
    start = prefix + count.to_bytes(8)
    if repository.store.get(start) is None:
        return False
    while page := repository.store.range(start, prefix_end(prefix), limit=_STEP):
        if any(entry.change.name == ref for _, row in page for entry in _entries(row)):
            return False
        start = page[-1][0] + b"\0"
        await repository.chunks.yield_to_loop()
    return True


def pages(repository: Repository) -> Iterator[list[ReflogEntry]]:
    """Yields all entries in pages, newest first. The caller lets other tasks run between pages."""
    start = rows.REFLOG + repository.id
    end = prefix_end(start)
    while page := repository.store.range(start, end, limit=_STEP, reverse=True):
        yield [entry for _, row in page for entry in _entries(row)]
        end = page[-1][0]


def _entries(row: Record) -> list[ReflogEntry]:
    """Decodes the entries of one reflog row, newest first."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(row.value))
    unpacker.feed(row.value)
    return [
        ReflogEntry._make([*head, RefChange(*change)]) for *head, changes in unpacker for change in changes
    ][::-1]
