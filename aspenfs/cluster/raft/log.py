"""RaftLog: the entries that a node has in memory, and how far they are written, durable, committed, applied.

Belongs here: matching and truncating (Raft §5.3), the progress indices, counting bytes. Not here: files (the
owner writes what `Ready` hands it), terms and votes, the commit rule.

    compacted <= applied <= applying <= committed <= last        persisted <= written <= last

Entries up to `compacted` are gone from memory, and of these only the last one's term is known. An entry is
handed out for applying only when it is both committed and durable on this node.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.limits import RAFT_APPEND_ENTRIES_MAX

ENTRY_OVERHEAD_BYTES: Final = 64  # added to the size of each entry, since an empty one takes memory too

# The advice in an EntriesLost.
LOST_HERE: Final = (
    "This node has lost entries that it had acknowledged: it was started from an old copy of its state "
    "directory, or its disk lost synced data. It must not rejoin under its old id: remove the old member "
    "(`aspen member remove`), empty the directory, and join again with a new ticket (`aspen join`)"
)
LOST_ELSEWHERE: Final = (
    "Probably a node was started from an old copy of its state directory, or a disk lost synced data. Stop "
    "all nodes and keep their state directories. Then run `aspen recover --force-new-cluster` on the node "
    "with the most recent data, or restore a backup, and let the others join again with empty directories"
)

_term = attrgetter("term")
_CONFIGURATION: Final = int(EntryKind.CONFIGURATION)


class RaftLog:
    """The Raft log in memory, from `compacted` on, and how far it is durable, committed and applied."""

    __slots__ = (
        "_ends",
        "_entries",
        "_start",
        "_truncated_in",
        "_truncated_to",
        "applied",
        "applying",
        "committed",
        "compacted",
        "compacted_term",
        "last_index",
        "persisted",
        "written",
    )

    def __init__(self, compacted: int, compacted_term: int, entries: Sequence[Entry], applied: int) -> None:
        """`entries` follow `compacted` and are durable; `applied` is one of them, or `compacted`."""
        last = compacted + len(entries)
        for position, entry in enumerate(entries, compacted + 1):
            assert entry.index == position, f"entry {entry.index} where {position} should be"
        assert compacted <= applied <= last, f"applied {applied} of a log from {compacted} to {last}"
        self._entries = list(entries)
        # Running totals of the entries' sizes, so that the size of any range is a difference.
        self._start = 0  # up to `compacted`
        self._ends: list[int] = []  # up to each of `_entries`
        self._count(entries)
        self.compacted = compacted
        self.compacted_term = compacted_term
        self.last_index = self.written = self.persisted = last
        self.committed = self.applying = self.applied = applied
        self._truncated_to: int | None = None  # the owner must drop its entries above this index
        self._truncated_in = 0  # the node's term at the last truncation

    # --- queries ---

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.compacted_term

    def term_at(self, index: int) -> int | None:
        """Returns the term of entry `index`, or None if it is compacted or beyond the end."""
        position = index - self.compacted - 1
        if 0 <= position < len(self._entries):
            return self._entries[position].term
        return self.compacted_term if position == -1 else None

    def matches(self, index: int, term: int) -> bool:
        return self.term_at(index) == term

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a log that ends with (index, term) is at least as up to date as this one (Raft §5.4.1)."""
        own_term = self.last_term
        return term > own_term or (term == own_term and index >= self.last_index)

    def slice(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Returns entries low..high, as many as fit into `bytes_max` but at least one.

        Entry `low` must not be compacted.
        """
        first = low - self.compacted - 1
        assert first >= 0, f"entry {low} is compacted"
        stop = min(high - self.compacted, len(self._entries), first + RAFT_APPEND_ENTRIES_MAX)
        if first >= stop:
            return []
        before = self._ends[first - 1] if first else self._start
        if self._ends[stop - 1] - before > bytes_max:
            stop = max(bisect_right(self._ends, before + bytes_max, first, stop), first + 1)
        return self._entries[first:stop]

    def bytes_between(self, after: int, last: int) -> int:
        """Returns the size of the entries above `after` and up to `last`, not counting compacted ones."""
        ends = self._ends
        compacted = self.compacted
        if last <= compacted:
            return 0
        end = ends[last - compacted - 1]
        return end - (ends[after - compacted - 1] if after > compacted else self._start)

    @property
    def bytes(self) -> int:
        """The size of all entries in memory."""
        return self._ends[-1] - self._start if self._ends else 0

    @property
    def unapplied_bytes(self) -> int:
        """The size of the committed, durable entries that the owner has not applied."""
        return self.bytes_between(self.applied, max(self.applied, min(self.committed, self.persisted)))

    def index_of_tail(self, size: int) -> int:
        """Returns the index after which the log has at most `size` bytes."""
        if self.bytes <= size:
            return self.compacted
        return self.compacted + 1 + bisect_left(self._ends, self._ends[-1] - size)

    def configurations_between(self, after: int, last: int) -> list[int]:
        """Returns the indices of the CONFIGURATION entries above `after` and up to `last`."""
        entries = self._entries[max(after, self.compacted) - self.compacted : max(last - self.compacted, 0)]
        return [entry.index for entry in entries if entry.kind == _CONFIGURATION]

    # --- growing and shrinking ---

    def append(self, entries: Sequence[Entry]) -> None:
        """Appends entries that directly follow the last one."""
        assert entries[0].index == self.last_index + 1, f"entry {entries[0].index} after {self.last_index}"
        self._entries += entries
        self._count(entries)
        self.last_index += len(entries)

    def append_written(self, entry: Entry) -> None:
        """Appends one entry that the owner has already written to its log, like all earlier ones."""
        last = self.last_index
        assert self.written == last, "entries have not been handed to the owner"
        assert entry.index == last + 1
        self._entries.append(entry)
        ends = self._ends
        ends.append((ends[-1] if ends else self._start) + len(entry.data) + ENTRY_OVERHEAD_BYTES)
        self.last_index = self.written = last + 1

    def _count(self, entries: Sequence[Entry]) -> None:
        """Extends `_ends`, the running totals of sizes, by `entries`."""
        ends = self._ends
        end = ends[-1] if ends else self._start
        for entry in entries:
            end += len(entry.data) + ENTRY_OVERHEAD_BYTES
            ends.append(end)

    def maybe_append(self, index: int, log_term: int, entries: Sequence[Entry], term: int) -> int | None:
        """Appends a leader's `entries`, which follow (index, log_term), and drops conflicting local ones.

        `term` is the leader's. Returns the index of the last of the entries, or None if this log lacks the
        entry that they follow.
        """
        if not self.matches(index, log_term):
            return None
        last = index + len(entries)
        if entries:
            if index == self.last_index:
                self.append(entries)
            else:
                conflict = self._find_conflict(index, entries)
                if conflict:
                    self.truncate(conflict - 1, term)
                    self.append(entries[conflict - index - 1 :])
        return last

    def _find_conflict(self, index: int, entries: Sequence[Entry]) -> int:
        """Returns the index of the first of `entries` that this log lacks or has with another term, or 0."""
        own_entries = self._entries
        position = index - self.compacted
        for entry in entries:
            if position >= len(own_entries) or own_entries[position].term != entry.term:
                return entry.index
            position += 1
        return 0

    def find_lost(self, index: int, log_term: int, entries: Sequence[Entry]) -> tuple[int, int] | None:
        """Returns (index, term) of the first entry of another log that contradicts a committed one, or None.

        In that log, `entries` follow (index, log_term). For compacted entries, the only test is that terms
        never fall along a log.
        """
        committed = self.committed
        compacted = self.compacted
        for position, term in ((index, log_term), *((entry.index, entry.term) for entry in entries)):
            if position > committed:
                break
            own_term = self.term_at(position) if position >= compacted else None
            contradicts = term > self.compacted_term if own_term is None else term != own_term
            if contradicts:
                return position, term
        return None

    def truncate(self, index: int, term: int) -> None:
        """Drops the entries after `index`, which conflict with the log of the leader of `term`."""
        if index >= self.last_index:
            return
        assert index >= self.committed, (
            f"{self.committed} are committed, the leader voids those above {index}"
        )
        keep = index - self.compacted
        del self._entries[keep:], self._ends[keep:]
        self.last_index = index
        if index < self.written:
            self.written = index
            self._truncated_to = index if self._truncated_to is None else min(self._truncated_to, index)
        self.persisted = min(self.persisted, index)
        self._truncated_in = term

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Returns (index, term) of the last entry up to `index` whose term is not above `term`.

        That is the last place where two logs may agree. Term 0 means unknown: the entry is compacted.
        """
        entries = self._entries
        compacted = self.compacted
        if index > self.last_index:
            return index, 0
        if index > compacted:
            count = bisect_right(entries, term, 0, index - compacted, key=_term)
            if count:
                entry = entries[count - 1]
                return entry.index, entry.term
        if index >= compacted and self.compacted_term <= term:
            return compacted, self.compacted_term
        return max(min(index, compacted - 1), 0), 0

    def compact(self, index: int) -> None:
        """Drops the applied entries up to `index` from memory. Does nothing if they are already gone."""
        count = index - self.compacted
        if count <= 0:
            return
        assert index <= self.applied, f"compaction to {index} with {self.applied} applied"
        self.compacted_term = self._entries[count - 1].term
        self._start = self._ends[count - 1]
        del self._entries[:count], self._ends[:count]
        self.compacted = index

    def reset(self, index: int, term: int) -> None:
        """Empties the log; it continues after a durable state at (index, term).

        Late reports of syncs do no harm: the dropped entries above `index` did not match that state, so none
        of them comes back.
        """
        self._entries = []
        self._ends = []
        self._start = 0
        self.compacted = index
        self.compacted_term = term
        self.last_index = self.written = self.persisted = index
        self.committed = self.applying = self.applied = index
        self._truncated_to = None

    # --- progress indices ---

    def take_truncation(self) -> int | None:
        """Hands out the index above which the owner must drop written entries, or None."""
        index = self._truncated_to
        self._truncated_to = None
        return index

    def take_unwritten(self) -> list[Entry]:
        """Hands out the entries that the owner must write."""
        if self.written == self.last_index:
            return []
        entries = self._entries[self.written - self.compacted :]
        self.written = self.last_index
        return entries

    def persisted_to(self, index: int, term: int) -> bool:
        """Records that the log is durable up to the entry (index, term). Returns False if that is outdated.

        A sync that began before a truncation may report the dropped entries. Their terms usually differ from
        those of their replacements, but an entry can come back under its old term. All dropped entries are
        older than the term of the truncation, so reports of older terms are ignored; entries of the leader's
        own term follow soon.
        """
        if index <= self.persisted or index > self.written or term < self._truncated_in:
            return False
        if self.term_at(index) != term:
            return False
        self.persisted = index
        return True

    def commit_to(self, index: int) -> bool:
        """Advances the commit index to `index`. Returns False if it is already that high."""
        if index <= self.committed:
            return False
        assert index <= self.last_index, (
            f"entry {index} is committed, and the log ends at {self.last_index}: it has lost entries"
        )
        self.committed = index
        return True

    @property
    def has_next_committed(self) -> bool:
        return self.applying < self.committed and self.applying < self.persisted

    def take_committed(self, bytes_max: int) -> list[Entry]:
        """Hands out the next entries to apply, up to `bytes_max`."""
        high = min(self.committed, self.persisted)
        if self.applying >= high:
            return []
        entries = self.slice(self.applying + 1, high, bytes_max)
        self.applying = entries[-1].index
        return entries

    def take_back(self, index: int) -> None:
        """Marks the entries up to `index` as applied; `take_committed` hands out later ones again."""
        self.applied_to(index)
        self.applying = index

    def applied_to(self, index: int) -> None:
        assert self.applied <= index <= self.committed, f"applied {index}, committed {self.committed}"
        self.applied = index
        self.applying = max(self.applying, index)
