"""Reads the rows of the journal from this node's state. No function awaits, so each is atomic.

A *leap* is a range of revisions that a restore or a recovery has skipped.
"""

from itertools import groupby
from typing import Final

from aspenfs.state_machine import journal
from aspenfs.state_machine.journal import JournalEntry
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, prefix_end, put

LEAPS: Final = b"j/l"  # a row for each leap: its last revision follows in the key, and its first is the value
_PAGE_CHANGES: Final = 256  # a few milliseconds of decoding


def oldest(store: Store) -> int:
    """Returns the revision from which on the journal is complete."""
    head = store.get(journal.HEAD)
    if head is None:
        return store.revision + 1
    floor: int = journal.HEAD_FIELDS.unpack(head.value)[0]
    return max(floor, head.create_revision + 1)


def leap_row(first: int, last: int) -> Operation:
    """Returns the operation that records a leap: the revisions [first, last] of a lost cluster, whose events
    are unknown.
    """
    return put(LEAPS + pack_u64(last), pack_u64(first))


def next_leap(store: Store, revision: int) -> range | None:
    """Returns the revisions of the first leap that ends at or after `revision`, or None."""
    for key, row in store.range(LEAPS + pack_u64(revision), prefix_end(LEAPS), limit=1):
        return range(int.from_bytes(row.value), int.from_bytes(key[len(LEAPS) :]) + 1)
    return None


def known_from(store: Store, revision: int) -> int:
    """Returns `revision` if the journal covers it, otherwise the first revision after the gap that it lies
    in.
    """
    revision = max(revision, oldest(store))
    leap = next_leap(store, revision)
    return leap.stop if leap is not None and revision in leap else revision


def size_bytes(store: Store) -> int:
    head = store.get(journal.HEAD)
    return journal.HEAD_FIELDS.unpack(head.value)[1] if head else 0  # the fields: floor, bytes


def time_ns(store: Store, revision: int) -> int | None:
    """Returns the time of the first journal entry at or after `revision`, or None if there is none."""
    rows = store.range(journal.row_key(revision), prefix_end(journal.ROWS), limit=1)
    return journal.unpack(rows[0][1]).time_ns if rows else None


def page(store: Store, first: int, last: int) -> list[JournalEntry]:
    """Returns the earliest journal entries of the revisions [first, last]: a bounded number, each of them
    whole.
    """
    entries: list[JournalEntry] = []
    count = 0
    rows = store.scan(journal.row_key(first), journal.row_key(last + 1))
    # A large entry has several rows, with the same revision.
    for _, group in groupby(rows, key=lambda row: row[1].mod_revision):
        parts = [journal.unpack(record) for _, record in group]
        entries.append(parts[0]._replace(changes=[change for part in parts for change in part.changes]))
        count += len(entries[-1].changes)
        if count >= _PAGE_CHANGES:
            break
    return entries
