"""Reads and counts long ranges in steps that are bounded by rows and by bytes, so that other tasks can run
between them. Only the values that the caller asks for are loaded.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, NamedTuple

from aspenfs.limits import CONTROL_PAGE_BYTES, MIB
from aspenfs.state_machine import history, keys
from aspenfs.state_machine.state import Listable, Unloaded, size_of
from aspenfs.state_machine.swap_files import has_swap_name, is_swap_file
from aspenfs.state_machine.types import Record

_PASSED_BYTES_MAX: Final = 16 * MIB  # of the values that a page leaves out: py-lmdb touches their pages
ABSENT_KEYS_MAX: Final = 1_024  # that a page at an old revision passes: some 10 ms
_COUNTED_KEYS_MAX: Final = 4_096  # in one step: about a millisecond
_CHANGES_MAX: Final = 512  # that one step reads from the history

Items = Iterator[tuple[bytes, Record]]
Names = Iterator[tuple[bytes, Record | None]]  # None for a key that was absent at the revision


class RangePage(NamedTuple):
    """The first rows of a range, each with the size of its value. `rest` is the start of the next page, which
    may be empty, or None if the range has ended. A page of the past may have no rows, and yet a `rest`.
    """

    rows: list[tuple[bytes, Record, int]]
    rest: bytes | None


class _Heads:
    """Shows the heads of a state as a `State`, for the readers of the history."""

    def __init__(self, state: Listable) -> None:
        self.items = state.heads

    def get(self, key: bytes) -> Record | None:
        _, record = next(self.items(key, key + b"\0"), (key, None))
        return record


def items_at(
    state: Listable, start: bytes, end: bytes, revision: int, *, keys_only: bool, reverse: bool
) -> Items:
    """Iterates like `history.items_at`, without loading the versions that it skips."""
    names = names_at(state, start, end, revision, keys_only=keys_only, reverse=reverse)
    return ((key, record) for key, record in names if record is not None)


def names_at(
    state: Listable, start: bytes, end: bytes, revision: int, *, keys_only: bool, reverse: bool = False
) -> Names:
    """Iterates like `history.names_at`, without loading the versions that it skips.

    Unless `keys_only`, it raises Compacted at an erased version.
    """
    for key, record in history.names_at(_Heads(state), start, end, revision, reverse=reverse):
        if not keys_only:
            history.check_value(record)
        is_wanted = not keys_only and record is not None and type(record.value) is Unloaded
        yield key, (is_wanted and history.get_at(state, key, revision)) or record


def page(items: Iterable[tuple[bytes, Record | None]], limit: int, *, keys_only: bool) -> RangePage:
    """Takes one page from `items`. See `Store.page`."""
    rows: list[tuple[bytes, Record, int]] = []
    page_bytes = 0
    passed_bytes = 0
    absent_count = 0
    for key, record in items:
        if record is None:
            absent_count += 1
            if absent_count == ABSENT_KEYS_MAX:
                return RangePage(rows, key + b"\0")
            continue
        size = size_of(record.value)
        rows.append((key, Record(b"", *record[1:]) if keys_only else record, size))
        page_bytes += len(key) if keys_only else len(key) + size
        passed_bytes += size
        if len(rows) == limit or page_bytes >= CONTROL_PAGE_BYTES or passed_bytes >= _PASSED_BYTES_MAX:
            return RangePage(rows, key + b"\0")
    return RangePage(rows, None)


async def count(
    state: Listable,
    start: bytes,
    end: bytes,
    revision: int,
    pause: Callable[[], Awaitable[int]],
    *,
    swap_files: bool = True,
) -> int:
    """Returns how many keys a range in a keyspace with history had at `revision`. Raises Compacted or
    FutureRevision. `pause` is awaited before each step, and returns the state's revision.

    It counts the present keys, which needs none of their records, and then undoes the creations and deletions
    that each step has seen. Without `swap_files`, it reads the few keys with such names to leave those out.
    """
    total = 0
    position = start
    stops = list[bytes]()  # where each step has ended
    seen = list[int]()  # at which revision each step ran
    swap_names = set[bytes]()
    while position < end:
        seen.append(await pause())
        history.check_readable(state, revision, seen[-1])
        step_keys, position = state.keys(position, end, _COUNTED_KEYS_MAX)
        total += len(step_keys)
        swap_names.update(filter(has_swap_name, step_keys))
        stops.append(position)
    # The history after `revision` is read next. A change is undone only if it came before the step that
    # counted its key.
    position = keys.changed_key(revision + 1)
    last = keys.changed_key(max(seen, default=0) + 1)
    while position < last:
        history.check_readable(state, revision, await pause())
        rows = state.items(position, last)
        position = last
        read = 0
        for row_key, row in rows:
            for key, replaced, is_deleted in history.changes(row):
                read += 1
                if start <= key < end and row.mod_revision <= seen[bisect_right(stops, key)]:
                    if is_deleted:
                        total += 1
                    if not replaced:  # the change has created the key
                        total -= 1
                    if has_swap_name(key):
                        swap_names.add(key)
            if read >= _CHANGES_MAX:
                position = row_key + b"\0"
                break
    if not swap_files:
        total -= await _count_swap_files(state, swap_names, revision, pause)
    return total


async def _count_swap_files(
    state: Listable, candidates: Iterable[bytes], revision: int, pause: Callable[[], Awaitable[int]]
) -> int:
    total = 0
    for key in candidates:
        history.check_readable(state, revision, await pause())
        record = history.version_as_of(state, key, revision)
        if record is not None and is_swap_file(key, record.attributes):
            total += 1
    return total
