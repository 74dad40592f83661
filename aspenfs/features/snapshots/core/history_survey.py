"""Counts the bytes that only the history of files keeps, and chooses what it loses when they are too many.

Both read the lists of kept rows once or twice, in short steps. When to do so, and how many bytes are too
many, is decided in `history_space.py`.
"""

import heapq
import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate
from typing import Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.chunks.core.locations import location_in
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX, EXTENT_PREFIX
from aspenfs.features.snapshots.core.history_forgetting import Forgetting, KeptRow
from aspenfs.features.snapshots.core.space import kept_between
from aspenfs.state_machine.history.snapshots import FORGETTABLE, Kept, is_held, is_in_moments, kept_key
from aspenfs.state_machine.types import Record

_ENTRIES_A_STEP: Final = 256
_INODES_CACHED: Final = 4096
_CANDIDATES_MAX: Final = 30_000  # versions of one user; sorting them takes some 20 ms
_NAMES: Final = -1  # in place of a uid: holds the rows that go only with their moments, such as names


class Names(Protocol):
    def has_name(self, ino: int) -> bool: ...
    def has_name_between(self, ino: int, first: int, last: int) -> bool: ...


class HistorySize(NamedTuple):
    """The bytes that only moments keep.

    The two *counted* figures leave out the moment that keeps most, and the saved ones of `Grace`.
    `counted_bytes` also leaves out the young rows.
    """

    total_bytes: int = 0
    counted_bytes: int = 0
    counted_row_bytes: int = 0  # what lies in the state database, and not in chunks
    grace_bytes: int = 0  # young or saved, and so yet to be counted


class Grace(NamedTuple):
    """What the budget spares for a while, by the indexes of moments."""

    first_young: int  # a row is *young* unless it had died before an earlier moment than this
    saved: Sequence[int]  # ascending: the states that rollbacks have saved for their undo


class Version(NamedTuple):
    """The extents of a file that were replaced between two moments. Without them, the moments with the
    indexes in [first, end) cannot read that file.
    """

    rank: float  # the highest goes first
    ino: int
    first: int
    end: int
    size: int
    owner: int


class Choice(NamedTuple):
    """What the history is to lose. `versions` are not those of exempt directories."""

    exempt_versions: list[Version]
    versions: list[Version]
    moments: list[int]  # their indexes: the oldest, unless they are spared
    size: int  # about


class _Row(NamedTuple):
    """A kept row that the moments with the indexes in [first, end) have, and no snapshot."""

    entry: Kept
    death: int
    first: int
    end: int


class _Tally:
    """Adds up the bytes of rows, in all and for each moment."""

    def __init__(self, moment_count: int) -> None:
        self._total_bytes = 0
        self._steps = [0] * (moment_count + 1)  # how many more bytes each moment keeps than the one before it

    def add(self, row: _Row, size: int) -> None:
        self._total_bytes += size
        self._steps[row.first] += size
        self._steps[row.end] -= size

    def largest(self) -> int:
        """Returns the index of the moment that keeps most."""
        return max((size, index) for index, size in enumerate(accumulate(self._steps)))[1]

    def without(self, index: int) -> int:
        """Returns the bytes that the moment with this index does not keep."""
        return self._total_bytes - sum(self._steps[: index + 1])


def _inode_of(entry: Kept) -> int:
    return int.from_bytes(entry.key[3:11], "big")


def chunk_length(chunks: RefcountedChunks, digest: bytes, row: Record | None) -> int:
    if (location := location_in(row)) is not None:
        return location.length
    with suppress(errors.NotFound, errors.Corrupt):  # this node has yet to fetch it
        return chunks.local.length(digest)
    return 0


class HistorySurvey:
    """Looks at the history as it is at `revision`. Call `prepare`, `measure` and `choose` in this order.

    `moments` and `snapshots` are ascending revisions.
    """

    def __init__(
        self,
        chunks: RefcountedChunks,
        revision: int,
        moments: Sequence[int],
        snapshots: Sequence[int],
        grace: Grace,
    ) -> None:
        self._grace = grace
        self._chunks = chunks
        self._store = chunks.store
        self.revision = revision
        self.moments = moments
        self._snapshots = snapshots
        # Maps each chunk with several references to the number of those that only moments keep.
        self._references = Counter[bytes]()
        self._largest = 0  # the index of the moment that keeps most

    async def prepare(self, files: Names) -> None:
        """Forgets the contents to which no name of any moment leads, such as those of expired trash.

        Of the others it notes the shared chunks.
        """
        has_name = lru_cache(_INODES_CACHED)(files.has_name)
        had_name = lru_cache(_INODES_CACHED)(files.has_name_between)  # the rows of a file mostly die together
        forgetting = Forgetting(self._store, self._chunks.yield_to_loop)
        async for entry, death, first, end in self._rows():
            is_removed = entry.key.startswith(FORGETTABLE) and not has_name(_inode_of(entry))
            if is_removed and not had_name(_inode_of(entry), self.moments[first], self.moments[end - 1]):
                await forgetting.add(KeptRow(kept_key(entry.key, death), entry.birth, death))
                continue
            for digest in entry.digests:
                if count_in(self._store.get(CHUNK_PREFIX + digest)) > 1:
                    self._references[digest] += 1
        await forgetting.flush()

    async def measure(self) -> HistorySize:
        first_young, saved = self._grace
        total_bytes = 0
        grace_bytes = 0
        unsaved = _Tally(len(self.moments))
        counted = _Tally(len(self.moments))
        counted_rows = _Tally(len(self.moments))
        async for row in self._rows():
            size = self._size_of(row.entry)
            total_bytes += size
            if saved and is_held(saved, row.first, row.end):
                grace_bytes += size
                continue
            unsaved.add(row, size)
            counted_rows.add(row, row.entry.size)
            if row.end < first_young:
                counted.add(row, size)
            else:
                grace_bytes += size
        largest = self._largest = unsaved.largest()
        return HistorySize(total_bytes, counted.without(largest), counted_rows.without(largest), grace_bytes)

    async def _rows(self) -> AsyncIterator[_Row]:
        """Yields the rows in the order of their deaths."""
        moments = self.moments
        pause = self._chunks.yield_to_loop
        count = 0
        async for death, entries in kept_between(
            self._store, moments[0] if moments else self.revision, self.revision, pause
        ):
            end = bisect_left(moments, death)
            for entry in entries:
                is_in_snapshot = is_held(self._snapshots, entry.birth, death)
                if not is_in_snapshot and is_in_moments(entry.key, moments, entry.birth, death):
                    yield _Row(entry, death, bisect_left(moments, entry.birth), end)
            count += len(entries)
            if count >= _ENTRIES_A_STEP:
                count = 0
                await pause()

    def _size_of(self, entry: Kept) -> int:
        """Returns the bytes of a row, with its share of each chunk that no live row and no snapshot names."""
        size = entry.size
        for digest in entry.digests:
            row = self._store.get(CHUNK_PREFIX + digest)
            references = self._references.get(digest, 1)
            if references >= count_in(row):
                size += chunk_length(self._chunks, digest, row) // references
        return size

    # --- choosing ---

    async def choose(
        self,
        wanted_bytes: int,
        exempt_inodes: Collection[int],
        owner_at: Callable[[int, int], int],
        *,
        is_for_budget: bool,
        counts_only_rows: bool,
    ) -> Choice:
        """Returns what frees about so many bytes. `owner_at` gives an inode's owner at a revision.

        The versions of exempt directories go first. Then the user who holds most loses a version, again and
        again. The names and attributes of all users count as one more holder, which loses the oldest moment.
        """
        candidates = _Candidates(len(self.moments))
        pending: dict[int, Version] = {}  # by inode: the versions that end at the same moment as this row
        end = 0
        spares_young = is_for_budget and not counts_only_rows
        saved = self._grace.saved if is_for_budget else ()
        async for row in self._rows():
            if spares_young and row.end >= self._grace.first_young:
                continue
            is_in_largest = row.first <= self._largest < row.end
            if (is_for_budget and is_in_largest) or is_held(saved, row.first, row.end):
                continue
            if row.end != end:
                await self._add_all(candidates, pending, exempt_inodes)
                end = row.end
            size = row.entry.size if counts_only_rows else self._size_of(row.entry)
            candidates.ending_bytes[end] += size
            if not row.entry.key.startswith(EXTENT_PREFIX):
                candidates.ending_name_bytes[end] += size
                candidates.held_bytes[_NAMES] += size
                continue
            ino = _inode_of(row.entry)
            # A deleted file's extents can outlive its last kept inode, so a moment has to name the owner.
            last_moment = self.moments[end - 1]
            version = pending.get(ino) or Version(0, ino, row.first, end, 0, owner_at(ino, last_moment))
            pending[ino] = version._replace(first=min(version.first, row.first), size=version.size + size)
        await self._add_all(candidates, pending, exempt_inodes)
        if spares_young:
            moment_count_max = self._grace.first_young - 1  # the next one has the oldest young rows
        elif is_for_budget:
            moment_count_max = len(self.moments) - 1  # the last moment that is left is the largest
        else:
            moment_count_max = len(self.moments)
        choice = await self._take(candidates, wanted_bytes, moment_count_max)
        return choice._replace(moments=sorted(set(choice.moments).difference(saved)))

    async def _add_all(
        self, candidates: _Candidates, pending: dict[int, Version], exempt_inodes: Collection[int]
    ) -> None:
        while pending:
            ino, version = pending.popitem()
            candidates.add(version, is_exempt=ino in exempt_inodes)
            if pending and not len(pending) % _ENTRIES_A_STEP:
                await self._chunks.yield_to_loop()

    async def _take(self, candidates: _Candidates, wanted_bytes: int, moment_count_max: int) -> Choice:
        exempt_versions = []
        size = 0
        for version in sorted(candidates.exempt, reverse=True):
            if size < wanted_bytes:
                exempt_versions.append(version)
                size += version.size
        if len(exempt_versions) == _CANDIDATES_MAX:
            return Choice(exempt_versions, [], [], size)  # there may be more of them, for the next survey
        for heap in candidates.by_owner.values():
            heap.sort()
            await self._chunks.yield_to_loop()
        versions = list[Version]()
        moment_count = 0
        held_bytes = candidates.held_bytes
        while size < wanted_bytes and held_bytes:
            holder = max(held_bytes, key=held_bytes.__getitem__)
            if holder == _NAMES and moment_count < moment_count_max and held_bytes[holder] > 0:
                moment_count += 1
                held_bytes[holder] -= candidates.ending_name_bytes[moment_count]
                size += candidates.ending_bytes[moment_count]
            elif candidates.by_owner[holder]:
                version = candidates.by_owner[holder].pop()
                versions.append(version)
                held_bytes[holder] -= version.size
                size += version.size
            else:
                break  # the holder's other versions are left to the next survey
            if not (len(versions) + moment_count) % _ENTRIES_A_STEP:
                await self._chunks.yield_to_loop()
        return Choice(exempt_versions, versions, list(range(moment_count)), size)


class _Candidates:
    """What a survey may choose from."""

    def __init__(self, moment_count: int) -> None:
        self._moment_count = moment_count
        self.held_bytes = Counter[int]()  # by uid, or _NAMES
        self.by_owner = defaultdict[int, list[Version]](list)  # heaps of the highest ranks
        self.exempt = list[Version]()  # likewise
        # At index n: the bytes that go with the n-th oldest moment, and the part of them that is no extent.
        self.ending_bytes = [0] * (moment_count + 1)
        self.ending_name_bytes = [0] * (moment_count + 1)

    def add(self, version: Version, *, is_exempt: bool) -> None:
        """Ranks a version by its bytes for each moment that it serves, so a dump goes before a document.

        The age counts less than the size: a document of last week outlasts a dump of the last minute.
        """
        age = self._moment_count - version.end + 1
        ranked = version._replace(rank=version.size / (version.end - version.first) * math.sqrt(age))
        heap = self.exempt if is_exempt else self.by_owner[version.owner]
        if len(heap) < _CANDIDATES_MAX:
            heapq.heappush(heap, ranked)
        else:
            heapq.heappushpop(heap, ranked)
        if not is_exempt:
            self.held_bytes[version.owner] += version.size
