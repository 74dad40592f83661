"""Keeps the history of files within its budget, and has it give way to live data on this member's disk.

Each member looks after its own disk, so none needs the figures of another. Members that act at once choose
the same versions. Counting reads all that the history keeps, so between two surveys a member only adds up
what has come since, and surveys again when that could exceed a limit.

    v/l    msgpack of the last `Cut`
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple, Protocol

import msgpack

from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.rows import CHUNK_PREFIX, EXTENT_PREFIX
from aspenfs.features.snapshots.core.history import FileHistory, second_of
from aspenfs.features.snapshots.core.history_forgetting import Forgetting
from aspenfs.features.snapshots.core.history_survey import (
    Choice,
    HistorySize,
    HistorySurvey,
    Version,
    chunk_length,
)
from aspenfs.features.snapshots.core.space import kept_between
from aspenfs.limits import CHUNK_SEGMENT_BYTES, MIB
from aspenfs.state_machine.as_of import Snapshot
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.snapshots import HISTORY_CUT, KEPT_AT, list_key
from aspenfs.state_machine.types import prefix_end, put

BUDGET_BYTES_MAX: Final = 4096 * MIB  # of the default budget
BUDGET_PARTS: Final = 8  # the default budget is at most an eighth of the free space
ROW_PARTS: Final = 8  # rows may take an eighth of the budget, since each joining member copies them
FREE_PARTS: Final = 4  # a quarter of the disk is to stay free; the trash expires early below a fifth
_SHORT_DISK_PARTS: Final = 100  # a hundredth of the disk is not what fills it, and stays on a short one
_FULL_DISK_PARTS: Final = 1000  # and this part on a full one, up to _FULL_BYTES_MAX
_FULL_BYTES_MAX: Final = 16 * MIB
_CACHE_DISK_PARTS: Final = 16  # rows may take this part of a disk that has a bucket's cache
_MARGIN_PARTS: Final = 16  # a disk is full when bulk data has less room than this part, or than a segment
_KEPT_SHARE: Final = 7 / 8  # of a limit, after a cut; so the next one is not due at once
# Garbage collection normally frees the bytes of a cut within these times. Writers wait on a full disk.
RETURN_NS: Final = 30 * 10**9
_FULL_RETURN_NS: Final = 4 * 10**9
# A survey is followed by a pause so many times as long: before one that the budget may need, and before one
# that only renews the status.
_REST_FACTOR: Final = 20
_STATUS_REST_FACTOR: Final = 2000
_STATUS_REST_NS_MIN: Final = 10 * 10**9


class Disk(NamedTuple):
    """A member's disk. `room_bytes` is what files may still take, which leaves out the headroom."""

    total_bytes: int
    free_bytes: int
    room_bytes: int

    @property
    def margin_bytes(self) -> int:
        return min(CHUNK_SEGMENT_BYTES, self.total_bytes // _MARGIN_PARTS)

    @property
    def is_full(self) -> bool:
        return self.room_bytes < self.margin_bytes

    @property
    def least_history_bytes(self) -> int:
        """The size of a history that stays even when the disk is full."""
        return min(_FULL_BYTES_MAX, self.total_bytes // _FULL_DISK_PARTS)


class Cause(StrEnum):
    BUDGET = "budget"
    DISK = "disk"


class Cut(NamedTuple):
    """What the history has lost before its time. Versions in exempt directories count only in `bytes`."""

    bytes: int = 0  # that the last cut has freed
    until_s: int = 0  # the history is complete from this time on
    revision: int = 0  # of the survey that has set `until_s`
    cause: str = ""
    owner: int | None = None  # who has lost most then; None if only moments went


class FormerFiles(Protocol):
    def owner_at(self, ino: int, revision: int) -> int: ...
    def exempt(self) -> Awaitable[Collection[int]]: ...


class _Measure(Enum):
    TOTAL = auto()
    COUNTED = auto()
    COUNTED_ROWS = auto()

    def of(self, size: HistorySize) -> int:
        if self is _Measure.TOTAL:
            return size.total_bytes
        return size.counted_bytes if self is _Measure.COUNTED else size.counted_row_bytes


class _Limit(NamedTuple):
    cause: Cause
    measure: _Measure
    bytes: int


class _Surveyed(NamedTuple):
    survey: HistorySurvey
    moments: list[Snapshot]
    size: HistorySize


class HistorySpace:
    """The space of the history on one member. Call `take_turn` about each second.

    `disk` returns None while a bucket has the chunks: a full cache is no reason to lose versions.
    `disk_bytes` returns the size of the disk in any case.
    """

    def __init__(
        self,
        history: FileHistory,
        chunks: RefcountedChunks,
        files: FormerFiles,
        disk: Callable[[], Disk | None],
        disk_bytes: Callable[[], int],
        on_cut: Callable[[Cause, Choice], None],
    ) -> None:
        self._disk_bytes = disk_bytes
        self._on_cut = on_cut
        self.history = history
        self._store = history.store
        self._now = history.catalog.clock.monotonic_ns
        self._chunks = chunks
        self._files = files
        self._disk = disk
        self.size: HistorySize | None = None  # at the last survey
        self._at_most = HistorySize()  # that size, with all that was kept up to `_added_revision`
        self._added_revision = 0
        self._surveyed_revision = 0
        self._surveyed_ns = self._now()
        self._survey_took_ns = 0
        self._cut_revision: int | None = None  # of the row of the last cut, by any member
        self._cut_noticed_ns = -RETURN_NS

    # --- limits ---

    def budget_bytes(self) -> int:
        if chosen_bytes := self.history.settings().budget_bytes:
            return chosen_bytes
        disk = self._disk()
        if disk is None:
            return BUDGET_BYTES_MAX
        own_bytes = self.size.total_bytes if self.size else 0
        # Below a quarter of free space the disk's own limit takes over, and spares a small history.
        spare_bytes = max(disk.free_bytes + own_bytes, disk.total_bytes // FREE_PARTS)
        return min(BUDGET_BYTES_MAX, spare_bytes // BUDGET_PARTS)

    def _row_bytes_max(self, budget_bytes: int) -> int:
        row_bytes_max = budget_bytes // ROW_PARTS
        if self._disk() is None:  # no free space limits the rows, which lie beside the cache
            return min(row_bytes_max, self._disk_bytes() // _CACHE_DISK_PARTS)
        return row_bytes_max

    def _disk_limit_bytes(self, total_bytes: int) -> int | None:
        """Returns the size to which the disk needs a history of `total_bytes` to shrink, if to any."""
        disk = self._disk()
        if disk is None:
            return None
        lacking_bytes = 0 if self.history.is_paused else disk.total_bytes // FREE_PARTS - disk.free_bytes
        least_bytes = disk.total_bytes // _SHORT_DISK_PARTS
        if disk.is_full:
            lacking_bytes = max(lacking_bytes, disk.margin_bytes - disk.room_bytes)
            least_bytes = disk.least_history_bytes
        if lacking_bytes <= 0:
            return None
        spare_bytes = CHUNK_SEGMENT_BYTES  # space returns in whole segments
        return max(least_bytes, total_bytes - lacking_bytes - spare_bytes)

    def _exceeded_limit(self, size: HistorySize) -> _Limit | None:
        limits = []
        disk_limit_bytes = self._disk_limit_bytes(size.total_bytes)
        if disk_limit_bytes is not None and not self._is_space_on_its_way():
            limits.append(_Limit(Cause.DISK, _Measure.TOTAL, disk_limit_bytes))
        if not self.history.is_paused:
            budget_bytes = self.budget_bytes()
            limits.append(_Limit(Cause.BUDGET, _Measure.COUNTED, budget_bytes))
            limits.append(_Limit(Cause.BUDGET, _Measure.COUNTED_ROWS, self._row_bytes_max(budget_bytes)))
        return next((limit for limit in limits if limit.measure.of(size) > limit.bytes), None)

    # --- what others wait for ---

    def last_cut(self) -> Cut:
        row = self._store.get(HISTORY_CUT)
        return Cut() if row is None else Cut(*msgpack.unpackb(row.value)[: len(Cut._fields)])

    def _since_cut_ns(self) -> int:
        """Returns the time since this member has noticed the last cut."""
        row = self._store.get(HISTORY_CUT)
        revision = 0 if row is None else row.mod_revision
        if row is not None and self._cut_revision not in (None, revision):
            self._cut_noticed_ns = self._now()
        self._cut_revision = revision
        return self._now() - self._cut_noticed_ns

    def _is_space_on_its_way(self) -> bool:
        return self._since_cut_ns() < (_FULL_RETURN_NS if self._is_disk_full() else RETURN_NS)

    def _is_disk_full(self) -> bool:
        disk = self._disk()
        return disk is not None and disk.is_full

    def can_free(self) -> bool:
        """Whether a full disk will get space from the history, so that a writer should wait."""
        disk = self._disk()
        if disk is None:
            return False
        if self._since_cut_ns() < RETURN_NS:
            return True
        if self.history.oldest() is None:
            return False
        if self.size is None:
            return True
        has_grown = self._store.range(list_key(self._added_revision + 1), prefix_end(KEPT_AT), limit=1)
        return bool(has_grown) or self._at_most.total_bytes > disk.least_history_bytes

    def yielding_bytes(self) -> int:
        """Returns the space that a short disk will get from the history, which the trash need not free."""
        returning_bytes = self.last_cut().bytes if self._since_cut_ns() < RETURN_NS else 0
        total_bytes = self._at_most.total_bytes
        limit_bytes = self._disk_limit_bytes(total_bytes)
        return returning_bytes + (0 if limit_bytes is None else max(0, total_bytes - limit_bytes))

    # --- counting ---

    async def take_turn(self) -> None:
        self._since_cut_ns()
        if self.history.oldest() is None:
            self.size = self._at_most = HistorySize()
            self._added_revision = self._store.revision
            return
        if self.size is not None:
            await self._add_growth()
        if self._is_survey_due():
            await self.enforce()

    async def _add_growth(self) -> None:
        """Adds the rows that were kept since the last turn, each with the whole of its chunks."""
        store = self._store
        revision = store.revision
        row_bytes = 0
        chunk_bytes = 0
        async for _, entries in kept_between(
            store, self._added_revision, revision, self._chunks.yield_to_loop
        ):
            for entry in entries:
                row_bytes += entry.size
                for digest in entry.digests:
                    chunk_bytes += chunk_length(self._chunks, digest, store.get(CHUNK_PREFIX + digest))
        total_bytes, counted_bytes, counted_row_bytes = self._at_most
        self._at_most = HistorySize(
            total_bytes + row_bytes + chunk_bytes,
            counted_bytes + row_bytes + chunk_bytes,
            counted_row_bytes + row_bytes,
        )
        self._added_revision = max(self._added_revision, revision)

    def _is_survey_due(self) -> bool:
        rested_ns = self._now() - self._surveyed_ns
        if self.size is None:
            # The first one leaves the start to the users, unless the disk cannot wait.
            return rested_ns >= _STATUS_REST_NS_MIN or self._is_disk_full()
        if self._exceeded_limit(self._at_most) is not None:
            return self._is_disk_full() or rested_ns >= _REST_FACTOR * self._survey_took_ns
        has_changed = self._store.revision != self._surveyed_revision
        return has_changed and rested_ns >= max(
            _STATUS_REST_NS_MIN, _STATUS_REST_FACTOR * self._survey_took_ns
        )

    async def _survey(self) -> _Surveyed:
        began_ns = self._now()
        revision = self._store.revision  # first, so that `moments` has all that hold a row of the survey
        moments = list[Snapshot]()
        while page := self.history.page(moments[-1] if moments else None, 256):
            moments += page
            await self._chunks.yield_to_loop()
        moments.sort()
        snapshots = [snapshot.revision for snapshot in self.history.catalog.all()]
        survey = HistorySurvey(self._chunks, revision, [moment.revision for moment in moments], snapshots)
        size = await survey.measure()
        self.size = self._at_most = size
        self._added_revision = self._surveyed_revision = revision
        self._surveyed_ns = self._now()
        self._survey_took_ns = self._surveyed_ns - began_ns
        return _Surveyed(survey, moments, size)

    # --- cutting ---

    async def enforce(self) -> HistorySize:
        """Counts the history, and cuts it down to each limit that it exceeds. Returns its size then."""
        surveyed = await self._survey()
        while (limit := self._exceeded_limit(surveyed.size)) is not None:
            await self._store.barrier()  # a member that lags may not know of a pause, or of another's cut
            if self._exceeded_limit(surveyed.size) is None:
                break
            goal_bytes = int(limit.bytes * _KEPT_SHARE)
            first_total_bytes = surveyed.size.total_bytes
            # One round may fall short, since a chunk is freed only with the last version that names it.
            while (wanted_bytes := limit.measure.of(surveyed.size) - goal_bytes) > 0:
                total_bytes = surveyed.size.total_bytes
                await self._cut(surveyed, limit, wanted_bytes, first_total_bytes - total_bytes)
                surveyed = await self._survey()
                is_stopped = self.history.is_paused and limit.cause is Cause.BUDGET
                if is_stopped or surveyed.size.total_bytes >= total_bytes:
                    return surveyed.size  # the next turn goes on, if it should
        return surveyed.size

    async def _cut(self, surveyed: _Surveyed, limit: _Limit, wanted_bytes: int, earlier_bytes: int) -> None:
        """Frees about `wanted_bytes`. `earlier_bytes` is what the former rounds for this limit have freed."""
        survey, moments, _ = surveyed
        choice = await survey.choose(
            wanted_bytes,
            await self._files.exempt(),
            self._files.owner_at,
            spares_largest=limit.cause is Cause.BUDGET,
            counts_only_rows=limit.measure is _Measure.COUNTED_ROWS,
        )
        if not any(choice):
            return
        cut = self._described(choice, surveyed, limit.cause)._replace(bytes=earlier_bytes + wanted_bytes)
        await self._store.txn([], [put(HISTORY_CUT, msgpack.packb(cut))])
        self._since_cut_ns()
        await self._forget([*choice.exempt_versions, *choice.versions], survey)
        await self.history.delete(moments[: choice.moment_count], self._chunks.yield_to_loop)
        while await self.history.catalog.drop_some():
            await self._chunks.yield_to_loop()
        self._on_cut(limit.cause, choice)

    def _described(self, choice: Choice, surveyed: _Surveyed, cause: Cause) -> Cut:
        last_cut = self.last_cut()
        first_whole = max([choice.moment_count, *(version.end for version in choice.versions)])
        if not first_whole:
            return last_cut
        moments = surveyed.moments
        until_s = second_of(moments[first_whole]) if first_whole < len(moments) else self.history.now_s()
        lost_bytes = defaultdict[int, int](int)  # by owner
        for version in choice.versions:
            lost_bytes[version.owner] += version.size
        owner = max(lost_bytes, key=lost_bytes.__getitem__, default=None)
        return Cut(0, max(until_s, last_cut.until_s), surveyed.survey.revision, cause.value, owner)

    async def _forget(self, versions: Collection[Version], survey: HistorySurvey) -> None:
        """Forgets the extents of these versions, and those of their files that no moment can use then."""
        by_inode = defaultdict[int, list[Version]](list)
        for version in versions:
            by_inode[version.ino].append(version)
        forgetting = Forgetting(self._store, self._chunks.yield_to_loop)
        moments = survey.moments
        for ino, of_inode in by_inode.items():
            is_lost = bytearray(len(moments))  # by the index of a moment
            for version in of_inode:
                is_lost[version.first : version.end] = b"\1" * (version.end - version.first)
            async for row in forgetting.kept_rows([EXTENT_PREFIX + pack_u64(ino)]):
                first = bisect_left(moments, row.birth)
                end = bisect_left(moments, row.death)
                if first < end and row.death <= survey.revision and is_lost.find(0, first, end) < 0:
                    await forgetting.add(row)
        await forgetting.flush()
