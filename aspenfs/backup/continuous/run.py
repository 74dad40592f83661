"""The runs of the working member, as its child process carries them out against the bucket.

All that they need of the cluster comes from a `WorkingMember`, which is the daemon (`member.py`). What they
remember from run to run only saves work: a new process lists the bucket and reads all rows.
"""

import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import trio

from aspenfs import errors
from aspenfs.backup.continuous import expiry, target
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.continuous.blocks import KnownBlocks
from aspenfs.backup.continuous.expiry import StoredPoint
from aspenfs.backup.continuous.format import PointName
from aspenfs.backup.continuous.rows import BackupSettings, RunRecord
from aspenfs.backup.continuous.writer import PointPlan, PointSource, PointWriter, parallel_requests
from aspenfs.backup.format import BackupHeader
from aspenfs.chunks.bucket.port import Bucket, ListedObject
from aspenfs.crypto.age.keys import read_recipients

_REREAD_S: Final = 86_400  # between two readings of all rows, so that an overlooked change does not last
_DELETIONS_A_TURN: Final = 256  # between two checks that this member is still the working one
_STORE_CLOCKS_NS: Final = 60 * 10**9  # the clocks of one store's servers differ by less


class BegunRun(NamedTuple):
    header: BackupHeader
    level: int
    generation: int
    written_keys: Sequence[bytes] | None  # since the last run; None: any


class WorkingMember(PointSource, Protocol):
    """The daemon's side of a run. `begin` and `record` raise Stale if another member has taken over."""

    async def begin(self, stored_generation: int) -> BegunRun:
        """Records a generation above `stored_generation`, and opens the read view."""

    async def record(self, changes: dict[str, Any]) -> RunRecord:
        """Commits these fields, and returns the record. Without any, it checks that this member works."""


class ContinuousRuns:
    """Takes the points of one target for one set of recipients, while no other member works there."""

    def __init__(self, bucket: Bucket, settings: BackupSettings, recipients: Sequence[str]) -> None:
        self._bucket = bucket
        self._settings = settings
        self._recipients = read_recipients(",".join(recipients))
        self._name_key = fmt.name_key(settings.secret, recipients)
        self._day_s = expiry.day_s(settings.period_s)
        self._stored_parts: set[str] = set()
        self._damaged_parts: set[str] = set()  # that the last listing has shown as too short
        self._stored_points: set[PointName] = set()
        self._known_blocks = KnownBlocks()
        self._has_tried_condition = False
        self._listed_s = -math.inf
        self._expired_s = -math.inf
        self._reread_s = -math.inf
        self.writer: PointWriter | None = None  # of the run under way

    async def run(self, member: WorkingMember, last: RunRecord, *, is_requested: bool) -> None:
        """Takes a point, and then expires old data if that is due. `last` is the record before this run.

        The bucket is listed once a day and when an operator has asked for the run. In between, only this
        process adds and deletes parts.
        """
        self.writer = None
        marker = await target.confirm(self._bucket, self._settings)
        if is_requested:
            self._listed_s = -math.inf
            self._expired_s = -math.inf
        is_listing_due = trio.current_time() - self._listed_s >= self._day_s
        points = await self._list_points(after="" if is_listing_due else last.point)
        stored_generation = _greatest_generation(last, points)
        target.check_generation(self._bucket.url, last.generation, stored_generation)
        if not self._has_tried_condition:
            # A store without conditional writes then refuses the small marker, and no part is sent twice.
            with suppress(errors.BucketRefused):
                await target.add_marker(self._bucket, marker)
            self._has_tried_condition = True
        if is_listing_due:
            await self._list_parts(member, last, points)
        name = await self._take_point(member, stored_generation, last)
        if trio.current_time() - self._expired_s >= self._day_s:
            await self._expire(member, name, last.begun_s)
            self._expired_s = trio.current_time()

    async def _take_point(self, member: WorkingMember, stored_generation: int, last: RunRecord) -> PointName:
        begun = await member.begin(stored_generation)
        if begun.written_keys is None or trio.current_time() - self._reread_s >= _REREAD_S:
            self._known_blocks = KnownBlocks()
            self._reread_s = trio.current_time()
        else:
            self._known_blocks.forget(begun.written_keys)
        period_s = self._settings.period_s
        plan = PointPlan(begun.header, begun.level, self._recipients, self._name_key, period_s)
        self.writer = writer = PointWriter(
            self._bucket,
            plan,
            self._stored_parts,
            self._known_blocks,
            damaged_parts=self._damaged_parts,
            is_conditional=self._bucket.has_conditional_writes,
        )
        point = await writer.write_parts(member)
        # Raises Stale if another member has taken over: that one may have expired some of these parts.
        await member.record({})
        name = await writer.write_point(point, begun.generation)
        self._stored_points.add(name)
        await member.record(
            {
                "point": str(name),
                "point_s": name.time_s,
                "complete_s": name.time_s if name.is_complete else last.complete_s,
                "revision": begun.header.index,
                "stored_bytes": writer.stored_bytes,
                "lost_chunks": len(point.lost),
                "recent_parts": expiry.count_recent(self._stored_parts, name.time_s, period_s),
                "recent_points": expiry.count_recent_points(self._stored_points, name.time_s, period_s),
            }
        )
        return name

    # --- listing ---

    async def _list_points(self, after: str = "") -> list[StoredPoint]:
        return [
            StoredPoint(name, listed.modified_ns)
            async for listed in _listing(self._bucket, fmt.POINTS, after)
            if (name := fmt.parse_point_name(listed.name))
        ]

    async def _list_parts(
        self, member: WorkingMember, last: RunRecord, points: Sequence[StoredPoint]
    ) -> None:
        """Learns which parts the bucket has, and records how many objects it has lost since the last point.

        The run then uploads again those that the cluster still has.
        """
        last_stored_ns = next((point.stored_ns for point in points if str(point.name) == last.point), None)
        counted_until_ns = math.inf
        if last_stored_ns is not None and last.begun_s != last.point_s:
            # A run was interrupted after that point, and its uploads must not make up for a loss.
            counted_until_ns = last_stored_ns + _STORE_CLOCKS_NS
        stored_parts = set()
        damaged_parts = set()
        counted_parts = []
        async for listed in _listing(self._bucket, fmt.PARTS):
            if not fmt.is_part_name(listed.name):
                continue
            if listed.size < fmt.OBJECT_BYTES_MIN:
                damaged_parts.add(listed.name)
                continue
            stored_parts.add(listed.name)
            if listed.modified_ns <= counted_until_ns:
                counted_parts.append(listed.name)
        period_s = self._settings.period_s
        stored_points = {point.name for point in points}
        recent_parts = expiry.count_recent(counted_parts, last.point_s, period_s)
        recent_points = expiry.count_recent_points(stored_points, last.point_s, period_s)
        lost_points = max(0, last.recent_points - recent_points)
        changes: dict[str, Any] = {"recent_parts": recent_parts, "recent_points": recent_points}
        if last.point and last_stored_ns is None:
            lost_points = max(1, lost_points)
            changes["point"] = ""
        lost_objects = max(0, last.recent_parts - recent_parts) + lost_points
        if lost_objects:
            changes["lost_objects"] = last.lost_objects + lost_objects
            changes["lost_s"] = last.point_s
            await member.record(changes)
        self._stored_parts = stored_parts
        self._damaged_parts = damaged_parts
        self._stored_points = stored_points
        self._listed_s = trio.current_time()

    # --- expiry ---

    async def _expire(self, member: WorkingMember, newest: PointName, former_run_s: int) -> None:
        """Deletes the old points, and then the parts that no remaining point can need.

        `former_run_s` is the time of the run before. If its member was cut off, its point may still arrive.
        An object under a lock like R2's stays until a later expiry, and a point that stays keeps its parts.
        """
        period_s = self._settings.period_s
        points = await self._list_points()
        names = {point.name for point in points}
        target.check_generation(self._bucket.url, newest.generation, max(names, default=newest).generation)
        kept_names = expiry.kept_points(points, period_s) | {newest}
        needed_times_s = [former_run_s, *(name.time_s for name in kept_names)]
        old_parts = expiry.expired_parts(self._stored_parts | self._damaged_parts, needed_times_s, period_s)
        old_points = sorted(names - kept_names)
        record = await member.record({})
        if record.lost_objects and all(name.time_s > record.lost_s for name in kept_names):
            await member.record({"lost_objects": 0})  # no point is left that could lack them
        if not old_points and not old_parts:
            return
        recent_parts = expiry.count_recent(self._stored_parts - old_parts, newest.time_s, period_s)
        recent_points = expiry.count_recent_points(self._stored_points & kept_names, newest.time_s, period_s)
        await member.record({"recent_parts": recent_parts, "recent_points": recent_points})
        self._listed_s = -math.inf  # the next run lists anew, however far the deletions get
        try:
            locked_names = await self._delete(member, map(str, old_points))
            locked_times_s = [name.time_s for name in old_points if str(name) in locked_names]
            await self._delete(member, expiry.expired_parts(old_parts, locked_times_s, period_s))
        except errors.BucketRefused:  # these credentials may only add, and a rule of the bucket expires
            await member.record({"may_delete": False})
        else:
            await member.record({"may_delete": True})

    async def _delete(self, member: WorkingMember, names: Iterable[str]) -> set[str]:
        """Deletes objects, and returns the names of those that a lock has kept."""
        locked_names = set()

        async def delete(name: str) -> None:
            try:
                await self._bucket.delete(name)
            except errors.BucketRefused as refusal:
                if refusal.reason != errors.Reason.OBJECT_LOCKED:
                    raise
                locked_names.add(name)

        async with parallel_requests() as start_request:
            for count, name in enumerate(names, 1):
                await start_request(partial(delete, name))
                if count % _DELETIONS_A_TURN == 0:
                    await member.record({})
        return locked_names


def _greatest_generation(last: RunRecord, points: Iterable[StoredPoint]) -> int:
    """Returns the greatest generation among `points` and the last recorded point, which they may lack."""
    names = [fmt.parse_point_name(last.point), *(point.name for point in points)]
    return max((name.generation for name in names if name), default=0)


async def _listing(bucket: Bucket, prefix: str, after: str = "") -> AsyncIterator[ListedObject]:
    while page := await bucket.list(prefix, after):
        for listed in page:
            yield listed
        after = page[-1].name
