"""Runs the schedule, finishes interrupted deletions, and reports on both for `aspen status`."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.core.references import count_in, digest_of
from aspenfs.features.files import api as files
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core import schedule
from aspenfs.features.snapshots.core.catalog import SNAPSHOTS_MAX
from aspenfs.features.snapshots.service.history_schedule import TURN_S, HistorySchedule
from aspenfs.features.snapshots.service.history_status import HistoryStatus
from aspenfs.features.snapshots.tree.tree import SnapshotsTree
from aspenfs.host.disk import is_nearly_full
from aspenfs.host.loop import recurring
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.state_machine.history.snapshots import KEYSPACE
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.types import Event, Record

SCHEDULE_S: Final = 2.0
DROP_S: Final = 1.0
DROP_AGAIN_S: Final = 0.01  # between two steps of a deletion, which leaves half the time to users
_UNREADABLE: Final = errors.Corrupt, errors.Diverged  # the status reports those


def _paused(row: Record) -> conditions.Finding:
    reason = "by `aspen pruning pause`" if row.value else "since this cluster was restored from a backup"
    return conditions.PRUNING_PAUSED(
        f"pruning is paused, {reason}: old snapshots, "
        "expired trash and old versions of files are not deleted",
        "take what you need from them, and then run `aspen pruning resume`",
    )


class SnapshotsMonitor:
    """The `Monitor` of snapshots, and their background work, which one node does for all."""

    def __init__(self, resources: Resources, tree: SnapshotsTree) -> None:
        self._resources = resources
        self._catalog = tree.catalog
        assert tree.history_space is not None
        self._history_space = tree.history_space
        self._history_status = HistoryStatus(tree.history_space)

    async def run(self) -> None:
        self._resources.store.observe(self._note_garbage, (KEYSPACE,))
        space = self._history_space
        self._resources.chunks.headroom.wait_while(space.can_free)
        self._resources.chunks.headroom.count_reclaimable(space.reclaimable_bytes)
        files.count_as_free_for_trash(self._resources, space.bytes_at_most)
        self._resources.status_figures.append(self._history_status.figures)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recurring.SNAPSHOTS.repeat, SCHEDULE_S, self._run_schedule)
            nursery.start_soon(recurring.SNAPSHOTS.repeat, DROP_S, self._drop)
            schedule_of_history = HistorySchedule(self._resources, space.history)
            nursery.start_soon(recurring.FILE_HISTORY.repeat, TURN_S, schedule_of_history.take_turn)
            nursery.start_soon(recurring.FILE_HISTORY.repeat, TURN_S, space.take_turn)

    def _note_garbage(self, revision: int, events: Sequence[Event], origin: object) -> None:
        """Reports to the chunk store the chunks that these events leave without a reference."""
        digests = (digest_of(key) for key, row, _ in events if not count_in(row))
        self._resources.chunks.unreference(filter(None, digests))

    async def _run_schedule(self) -> None:
        if schedule.read(self._catalog.store).keep and files.runs_maintenance(self._resources):
            try:
                await schedule.run(self._catalog)
            except errors.OutOfRange as error:  # there are too many snapshots
                recurring.SNAPSHOTS.failed(error, has_condition=True)

    async def _drop(self) -> float | None:
        """Runs one step of a deletion, if any is due here. Returns the pause after a step, and otherwise
        None.
        """
        return (
            DROP_AGAIN_S
            if files.runs_maintenance(self._resources) and await self._catalog.drop_some()
            else None
        )

    def warnings(self) -> Sequence[ClusterProblem]:
        try:
            count = len(self._catalog.all())
            now_s = self._catalog.clock.time_ns() // 10**9
            missed = sorted(schedule.read(self._catalog.store).missed(now_s), key=lambda overdue: overdue[1])
            pause_row = self._catalog.store.get(PRUNING_PAUSED_KEY)
            findings = self._history_status.warnings()
        except _UNREADABLE:
            return ()
        if pause_row is not None:
            findings.append(_paused(pause_row))
        if missed:
            period, due_s = missed[0]
            advice = (
                "snapshots need a quorum, free disk space and correct clocks; try `aspen snapshot create`"
            )
            if count >= SNAPSHOTS_MAX:
                advice = f"the limit of {count:,} snapshots is reached: delete some"
            due = f"{datetime.fromtimestamp(due_s, UTC):%Y-%m-%d %H:%M} UTC"
            findings.append(
                conditions.SNAPSHOT_OVERDUE(
                    f"the {period} snapshot that was due at {due} has not been taken", advice
                )
            )
        usage = (self._resources.bulk_usage or self._resources.usage)()
        if count and is_nearly_full(usage.blocks, usage.blocks_free):
            keep = "1 snapshot keeps" if count == 1 else f"{count:,} snapshots keep"
            findings.append(
                conditions.SNAPSHOTS_HOLD_SPACE(
                    f"{keep} removed and overwritten data on the disk, so removing files may free nothing",
                    "`aspen snapshot list` shows their space; `aspen snapshot delete` works on a full disk",
                )
            )
        return findings

    def series(self) -> dict[str, float]:
        try:
            snapshots = self._catalog.all()
            timetable = schedule.read(self._catalog.store)
        except _UNREADABLE:
            return {}
        now_ns = self._catalog.clock.time_ns()
        series: dict[str, float] = {
            "kept": len(snapshots),
            "overdue": len(list(timetable.missed(now_ns // 10**9))),
        }
        if snapshots:
            series["newest_age_seconds"] = max(0, now_ns - snapshots[-1].time_ns) / 10**9
        return series
