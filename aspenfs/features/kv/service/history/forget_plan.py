"""Finds the versions that `aspen kv forget` erases, and the places that keep such a value all the same.

It begins with all versions of the key and of its editors' scratch files, and follows renames both ways:

    a file that was renamed to one of these names   all its versions under the former name
    a value that was renamed to another key         the versions of that key for as long as it had the value

Empty values stay, and so do those with the key's present bytes: erasing them would hide nothing, and end the
undo to the time before the mistake.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from itertools import islice, takewhile
from operator import attrgetter
from typing import Final, NamedTuple

import trio
from blake3 import blake3

from aspenfs.formats.editor_names import is_scratch_of
from aspenfs.formats.text import common_prefix
from aspenfs.state_machine import journal, keys
from aspenfs.state_machine.history import history, spared
from aspenfs.state_machine.history.as_of import AsOf
from aspenfs.state_machine.history.endings import ELSEWHERE, Endings, renamed_to
from aspenfs.state_machine.history.forgetting import Forgotten
from aspenfs.state_machine.history.snapshots import NAMED
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Record, prefix_end

_PAGE_ROWS: Final = 32  # that are read before other tasks run; each may have a value of 1 MiB
_STAYS: Final = 0  # the number of a value that is not erased
_REVISION: Final = attrgetter("revision")


class _Version(NamedTuple):
    revision: int
    ended: int  # 0 for the present version
    number: int  # of its bytes
    size: int  # 0 if it shares the value of a later version
    moved_to: bytes
    is_erased: bool


class _Arrival(NamedTuple):
    """The rename by which a key has got the file that `source` had since the revision `created`."""

    revision: int
    source: bytes
    created: int
    written: int  # the revision of that file's last version under its former name


class _Span(NamedTuple):
    """The versions of a key that the revisions from `first` to `last` have written."""

    key: bytes
    first: int
    last: int


class Erasure(NamedTuple):
    version: Forgotten
    size: int


class ForgetPlan:
    """The erasure of one key's earlier values. All keys here are the store's, with their keyspace."""

    def __init__(self, store: Store, key: bytes) -> None:
        self._store = store
        self._key = key
        self._newest = store.revision
        present = store.get(key)
        self._present_value = present.value if present else b""
        self._numbers: dict[bytes, int] = {}  # by the digest of each value that was read
        # By key, once it is read: its versions, the renames to it, and its spans. Each has the oldest first.
        self._versions: dict[bytes, list[_Version]] = {}
        self._arrivals = defaultdict[bytes, list[_Arrival]](list)
        self._spans = defaultdict[bytes, list[_Span]](list)
        self._visited: set[tuple[bytes, int]] = set()  # the key and revision of each version in a span
        # `make` fills these.
        self.erasures: dict[tuple[bytes, int], Erasure] = {}  # by key and revision
        self.present_copies: set[bytes] = set()  # other keys whose present value may have erased bytes
        self.has_left_keys = False  # mv(1) has taken an erased value to another tree
        self.snapshots: list[str] = []  # those that have a value which is erased from the history

    @property
    def is_known(self) -> bool:
        """Whether the key exists, or anything is left of it."""
        return bool(self._versions[self._key] or self.erasures or self.snapshots)

    async def make(self) -> None:
        # Compaction moves values from the history to the spared ones, so they are read in that order.
        await self._read(self._key)
        await self._read_spared_arrivals()
        pending = [_Span(key, 0, self._newest) async for key in self._scratch_files()]
        pending.append(_Span(self._key, 0, self._newest))
        while pending:
            pending += await self._take(pending.pop())
        for spans in self._spans.values():
            spans[:] = _merged(spans)
        await self._search_journal()
        await self._search_snapshots()

    async def _scratch_files(self) -> AsyncIterator[bytes]:
        """Yields the names of the key's swap files and backups, such as .conf.swp and conf~."""
        folder, slash, name = self._key.rpartition(b"/")
        for lead in (b"", b".", b"#"):
            start = folder + slash + lead + name
            end = prefix_end(start)
            while (key := self._first_name(start, end)) is not None:
                if is_scratch_of(key[len(folder + slash) :], name):
                    yield key
                    if self._store.get(key) is not None:
                        self.present_copies.add(key)
                inner_folder, is_inner, _ = key[len(folder + slash) :].partition(b"/")
                start = prefix_end(folder + slash + inner_folder + b"/") if is_inner else key + b"\0"
                await trio.lowlevel.checkpoint()

    def _first_name(self, start: bytes, end: bytes) -> bytes | None:
        """Returns the first key of a range that exists or has a history."""
        with_history = self._store.first_with_history(start, end)
        present = self._store.range(start, with_history or end, limit=1, keys_only=True)
        return present[0][0] if present else with_history

    async def _take(self, span: _Span) -> list[_Span]:
        """Plans the erasure of a span. Returns the spans to which its renames lead."""
        key, first, last = span
        await self._read(key)
        self._spans[key].append(span)
        linked = []
        for count, version in enumerate(_between(self._versions[key], first, last)):
            if count % _PAGE_ROWS == 0:
                await trio.lowlevel.checkpoint()
            is_new = (key, version.revision) not in self._visited
            self._visited.add((key, version.revision))
            if not is_new or not version.ended or version.number == _STAYS:
                continue
            if version.size and not version.is_erased:
                forgotten = Forgotten(key, version.revision, version.number, version.moved_to)
                self.erasures[key, version.revision] = Erasure(forgotten, version.size)
            if version.moved_to == ELSEWHERE:
                self.has_left_keys = True
            elif version.moved_to:
                linked.append(await self._span_at_target(version))
        arrivals = self._arrivals[key]
        start = bisect_left(arrivals, first, key=_REVISION)
        for arrival in arrivals[start : bisect_right(arrivals, last, key=_REVISION)]:
            is_known_file = (arrival.source, arrival.written) in self._visited
            if not is_known_file:
                linked.append(_Span(arrival.source, arrival.created, arrival.revision - 1))
        return linked

    async def _span_at_target(self, moved: _Version) -> _Span:
        """Returns the span during which the key to which a version was renamed has had its bytes."""
        await self._read(moved.moved_to)
        last = moved.ended
        later = _between(self._versions[moved.moved_to], moved.ended, self._newest)
        for version in later:
            # An erased version has lost its number, if the target has kept the value as its present one.
            is_same = version.number == moved.number or (moved.is_erased and version.revision == moved.ended)
            if not is_same:
                break
            moved = moved._replace(number=version.number)
            last = version.revision
            if not version.ended:
                self.present_copies.add(moved.moved_to)
        return _Span(moved.moved_to, moved.ended, last)

    async def _read(self, key: bytes) -> None:
        """Reads the versions of a key and the renames to it, unless that is done already."""
        if key in self._versions:
            return
        versions = []
        successor = self._store.all_rows().get(key)
        if successor is not None:
            versions.append(self._version(successor, 0, b""))
            self._note_arrivals(key, successor)
        start = keys.versions_prefix(key)
        end = keys.version_key(key, self._store.revision + 1)
        while page := list(islice(self._store.all_rows().items(start, end, reverse=True), _PAGE_ROWS)):
            endings = Endings(self._store.all_rows())
            for _, stored in page:
                record = stored
                if stored.version and successor is not None:
                    record = history.with_shared_value(stored, successor)
                    ending = endings.of(key, stored, successor)
                    version = self._version(record, ending.revision, ending.moved_to or b"")
                    versions.append(version._replace(size=len(stored.value)))
                    self._note_arrivals(key, record)
                successor = record
            end, _ = page[-1]
            await trio.lowlevel.checkpoint()
        for record, ending in spared.values_of(self._store.all_rows(), key, successor):
            versions.append(self._version(record, ending.revision, ending.moved_to or b""))
        self._versions[key] = sorted(set(versions))
        self._arrivals[key].sort()

    def _version(self, record: Record, ended: int, moved_to: bytes) -> _Version:
        number = _STAYS
        if not self._stays(record.value):
            number = self._numbers.setdefault(blake3(record.value).digest(16), len(self._numbers) + 1)
        size = len(record.value)
        return _Version(record.mod_revision, ended, number, size, moved_to, history.is_erased(record))

    def _stays(self, value: bytes) -> bool:
        return value in (b"", self._present_value)

    def _note_arrivals(self, key: bytes, record: Record) -> None:
        for source, moved in renamed_to(self._store.all_rows(), key, record.mod_revision):
            arrival = _Arrival(record.mod_revision, source, moved.create_revision, moved.mod_revision)
            self._arrivals[key].append(arrival)

    async def _read_spared_arrivals(self) -> None:
        """Reads the renames whose revisions are compacted. Only the spared value of the source names them."""
        async for row_key, row in self._rows(keys.SPARED):
            if rename := spared.rename_of(row_key, row):
                revision, target = rename
                arrival = _Arrival(revision, spared.key_of(row_key), row.create_revision, row.mod_revision)
                self._arrivals[target].append(arrival)
        self._arrivals[self._key].sort()

    async def _rows(self, prefix: bytes) -> AsyncIterator[tuple[bytes, Record]]:
        start = prefix
        while page := list(islice(self._store.all_rows().items(start, prefix_end(prefix)), _PAGE_ROWS)):
            for row in page:
                yield row
            start = page[-1][0] + b"\0"
            await trio.lowlevel.checkpoint()

    def _covers(self, key: bytes, revision: int) -> bool:
        """Whether a revision has written an earlier version of a key within one of the spans."""
        spans = self._spans.get(key, [])
        place = bisect_right(spans, revision, key=attrgetter("first"))
        if not place or spans[place - 1].last < revision:
            return False
        return all(version.ended or revision < version.revision for version in self._versions[key][-1:])

    async def _search_journal(self) -> None:
        """Adds the writes that only the journal of events has, which may reach further than the history."""
        common_start = common_prefix(self._spans) or keys.KEYS
        present_start = self._present_value[: journal.KEY_VALUE_BYTES]
        async for _, row in self._rows(journal.ROWS):
            if common_start not in row.value:
                continue  # most rows are about other names, and decoding them would take seconds
            revision = row.mod_revision
            for change in journal.unpack(row).changes:
                if change.new and change.new != present_start and self._covers(change.key, revision):
                    forgotten = Forgotten(change.key, revision, _STAYS, b"")
                    self.erasures.setdefault((change.key, revision), Erasure(forgotten, 0))

    async def _search_snapshots(self) -> None:
        for row_key, row in self._store.range(NAMED, prefix_end(NAMED)):
            name = row_key[len(NAMED) :]
            if await self._is_in_snapshot(name, row.create_revision):
                self.snapshots.append(name.decode())

    async def _is_in_snapshot(self, name: bytes, revision: int) -> bool:
        for key in self._spans:
            await trio.lowlevel.checkpoint()
            if self._store.get(NAMED + name) is None:
                return False  # it was deleted meanwhile
            record = AsOf(self._store, name, revision).get(key)
            if record is not None and not self._stays(record.value):
                is_present_copy = key in self.present_copies and record == self._store.get(key)
                if is_present_copy or self._covers(key, record.mod_revision):
                    return True
        return False


def _between(versions: list[_Version], first: int, last: int) -> Iterator[_Version]:
    """Yields those of a key's versions that the revisions from `first` to `last` have written."""
    places = range(bisect_left(versions, first, key=_REVISION), len(versions))
    return takewhile(lambda version: version.revision <= last, map(versions.__getitem__, places))


def _merged(spans: list[_Span]) -> list[_Span]:
    """Returns the spans of one key in their order, with those that overlap joined."""
    merged: list[_Span] = []
    for span in sorted(spans):
        if merged and span.first <= merged[-1].last:
            merged[-1] = merged[-1]._replace(last=max(span.last, merged[-1].last))
        else:
            merged.append(span)
    return merged
