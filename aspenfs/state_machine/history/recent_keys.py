"""Finds the users' keys that have changed since some time, for `aspen changes`.

No index has the times, so this reads the heads of the present keys, of the tombstones and of the spared
values. It does so in that order, in which a key moves, and so misses none that is deleted or compacted
meanwhile. Nothing here is part of the log's format.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history, spared
from aspenfs.state_machine.history.attribution import PERMISSIONS_BY, stamp_of, time_in
from aspenfs.state_machine.history.endings import changed_ns, version_at
from aspenfs.state_machine.state import Listable, State
from aspenfs.state_machine.types import Record, prefix_end

_PAGE_ROWS: Final = 256  # some 2 ms


def last_change_ns(record: Record) -> int:
    """Returns the time of the last change that a record or tombstone shows, or 0."""
    return time_in(stamp_of(record, PERMISSIONS_BY) or stamp_of(record)) or changed_ns(record)


def recent_keys(state: Callable[[], Listable], prefix: bytes, since_ns: int) -> Iterator[dict[bytes, int]]:
    """Yields, in pages, the store's keys with this prefix that have changed, each with the time of that.

    A key can be on several pages. Other tasks may run between two pages.
    """
    for page in _pages(state, prefix):
        yield {key: time_ns for key, row in page if (time_ns := last_change_ns(row)) >= since_ns}
    # Without the two bytes that end a key, this prefix also covers the versions of all longer keys.
    for page in _last_versions(state, keys.versions_prefix(prefix)[:-2]):
        tombstones = ((row_key, last_change_ns(row)) for row_key, row in page if not row.version)
        yield {
            keys.split_version_key(row_key)[0]: time_ns
            for row_key, time_ns in tombstones
            if time_ns >= since_ns
        }
    for page in _spared_since(state, since_ns):
        deleted = ((spared.key_of(row_key), spared.deleted_ns(row)) for row_key, row in page)
        yield {key: time_ns for key, time_ns in deleted if time_ns >= since_ns and key.startswith(prefix)}


def _pages(state: Callable[[], Listable], prefix: bytes) -> Iterator[list[tuple[bytes, Record]]]:
    start = prefix
    while page := list(islice(state().heads(start, prefix_end(prefix)), _PAGE_ROWS)):
        yield page
        start = page[-1][0] + b"\0"


def _last_versions(state: Callable[[], Listable], prefix: bytes) -> Iterator[list[tuple[bytes, Record]]]:
    """Yields pages of versions that include the last one of each key. It leaps over those of a busy key."""
    end = prefix_end(prefix)
    while page := list(islice(state().heads(prefix, end, reverse=True), _PAGE_ROWS)):
        yield page[::-1]
        last_key, _ = keys.split_version_key(page[-1][0])
        end = keys.versions_prefix(last_key)


def _spared_since(state: Callable[[], Listable], since_ns: int) -> Iterator[list[tuple[bytes, Record]]]:
    """Yields pages from the young end of each queue, until its values had ended before that time."""
    for queue in spared.QUEUE_PREFIXES:
        end = prefix_end(queue)
        while page := list(islice(state().heads(queue, end, reverse=True), _PAGE_ROWS)):
            yield page
            end = page[-1][0]
            if spared.spared_ns(end) < since_ns:
                break


def complete_since_ns(state: State) -> int | None:
    """Returns a time from which the history has every change: 0 if it was never compacted, and None if no
    such time is known.
    """
    if not (oldest := history.compacted(state)):
        return 0
    for _, row in islice(state.items(keys.changed_key(oldest), history.CHANGED_END), _PAGE_ROWS):
        if time_ns := last_change_ns(row):  # from feature level 9 on
            return time_ns
        key = history.changes(row)[0].key
        if key.startswith(keys.KEYS) and (version := version_at(state, key, row.mod_revision)):
            return max(last_change_ns(version), changed_ns(version)) or None
    return None
