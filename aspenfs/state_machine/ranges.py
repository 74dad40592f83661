"""Reads and counts long ranges in steps that are bounded by rows and by bytes, so that other tasks can run
between them. Only the values that the caller asks for are loaded.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, NamedTuple

from aspenfs.limits import CONTROL_PAGE_BYTES, MIB
from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history
from aspenfs.state_machine.key_files.swap_files import has_swap_name, is_swap_file
from aspenfs.state_machine.state import Listable, Unloaded, size_of
from aspenfs.state_machine.types import Record

_SCANNED_BYTES_MAX: Final = 16 * MIB  # of the values that a page leaves out: py-lmdb touches their pages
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


class _LazyValues:
    """A view of a state in which large values may be `Unloaded`, as in `Listable.heads`.

    The functions of `history` read a `State`. Through this view they load no values of versions they skip.
    """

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
    for key, record in history.names_at(_LazyValues(state), start, end, revision, reverse=reverse):
        if not keys_only:
            history.check_value(record)
        needs_loading = not keys_only and record is not None and type(record.value) is Unloaded
        if needs_loading:
            yield key, history.get_at(state, key, revision) or record
        else:
            yield key, record


def page(items: Iterable[tuple[bytes, Record | None]], limit: int, *, keys_only: bool) -> RangePage:
    """Takes one page from `items`. See `Store.page`."""
    rows: list[tuple[bytes, Record, int]] = []
    page_bytes = 0
    scanned_bytes = 0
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
        scanned_bytes += size
        if len(rows) == limit or page_bytes >= CONTROL_PAGE_BYTES or scanned_bytes >= _SCANNED_BYTES_MAX:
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

    It counts the present keys, which needs none of their records, and then subtracts the keys that were
    created after `revision`, and adds those that were deleted. The state changes between two steps, so each
    step has counted its part of the range at a revision of its own. If a step ran at revision 12, a key that
    was created in its part at revision 11 is subtracted, and one that was created at 13 was never counted.

    Without `swap_files`, it reads the few keys with such names to leave those out.
    """
    total = 0
    swap_names = set[bytes]()
    # Step i has counted the keys before step_ends[i], at step_revisions[i].
    step_ends = list[bytes]()
    step_revisions = list[int]()
    position = start
    while position < end:
        step_revision = await pause()
        history.check_readable(state, revision, step_revision)
        step_keys, position = state.keys(position, end, _COUNTED_KEYS_MAX)
        total += len(step_keys)
        swap_names.update(filter(has_swap_name, step_keys))
        step_ends.append(position)
        step_revisions.append(step_revision)

    # The history has one row for each revision, which lists the keys that it has changed.
    position = keys.changed_key(revision + 1)
    history_end = keys.changed_key(max(step_revisions, default=0) + 1)
    while position < history_end:
        history.check_readable(state, revision, await pause())
        rows = state.items(position, history_end)
        position = history_end  # unless this step stops early
        change_count = 0
        for row_key, row in rows:
            for key, replaced, is_deleted in history.changes(row):
                change_count += 1
                if not start <= key < end:
                    continue
                step = bisect_right(step_ends, key)
                if row.mod_revision > step_revisions[step]:
                    continue  # the key was counted before this change
                if is_deleted:
                    total += 1
                if not replaced:  # the change has created the key
                    total -= 1
                if has_swap_name(key):
                    swap_names.add(key)
            if change_count >= _CHANGES_MAX:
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
