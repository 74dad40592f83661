"""Gives root's lines of `aspen changes` the commands that undo their bursts (`bursts.py`).

A *line* is one `Change` of that list, and a *step* one change of a row in the history. A *series* is a line
that stands for several edits of one key, and a *heartbeat* a long and fast series, as by a daemon.

- A burst that has no line gets one, such as a chmod(2) of a folder.
- A series keeps its own command. A heartbeat is also left out of all bursts, which it would otherwise divide.
- A series that has changed together with other names, as in deployments, gets the command of its last burst.
  Its own command would take back only one of those names, and so mix two deployments.
"""

from bisect import bisect_left
from collections import defaultdict
from itertools import groupby
from typing import Final

import trio

from aspenfs.features.kv.service.history.bursts import take_last_burst
from aspenfs.features.kv.service.history.timeline import (
    LEAD_NS,
    Step,
    Timeline,
    is_folder,
    is_in,
    is_same,
    is_transient,
    name_of,
    revision_after,
)
from aspenfs.features.kv.tree.attributes import directory_ownership, file_ownership, rights_text
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.state_machine.history.attribution import Writer
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import NO_ATTRIBUTES
from aspenfs.stored.changes import CHANGED, CREATED, DELETED, KEY, PERMISSIONS, Burst, Change, Findings
from aspenfs.stored.undo_commands import rewind_command

# A series is a heartbeat if it is longer and faster than a person's attempts.
_HEARTBEAT_CHANGES_MIN: Final = 10
_HEARTBEAT_PERIOD_NS_MAX: Final = 90 * 10**9
_STEPS_A_TURN: Final = 10_000  # that are sorted before other tasks run; days of heartbeats have 500,000
_DEPLOYMENTS_LISTED_MAX: Final = 20  # of one series; a timer's hourly job would otherwise fill a day's list


async def with_bursts(tree: KVTree, found: Findings, lines: list[Change]) -> list[Change]:
    """Returns the `lines`, which are in order of time, with their bursts, and then the added lines.

    Raises NotFound if the history is compacted meanwhile.
    """
    store = tree.space.store
    query = found.query
    timeline = Timeline(store, query.name, revision_after(store, query.since_ns - LEAD_NS))
    await timeline.catch_up()
    writers = defaultdict[Writer | None, _WritersBursts](lambda: _WritersBursts(tree.space, timeline))
    for count, step in enumerate(timeline.steps, 1):
        await _pace(timeline, count)
        if query.since_ns <= step.time_ns <= query.until_ns and query.has_writer(step.writer):
            writers[step.writer].steps.append(step)
    wanted = [line for line in lines if query.has_writer(line.writer)]
    for line in wanted:
        if line.kind == KEY:
            writers[line.writer].lines.append(line)
    shown_since_ns = found.complete_after_ns
    if len(wanted) > query.lines_max:
        shown_since_ns = max(shown_since_ns, wanted[-query.lines_max].time_ns)
    added: list[Change] = []
    for bursts in writers.values():
        added += await bursts.find(shown_since_ns)
    return [line._replace(burst=writers[line.writer].burst_of(line)) for line in wanted] + added


async def _pace(timeline: Timeline, count: int) -> None:
    """Like `Timeline.pace`, for a loop that reads no rows, and has passed `count` steps."""
    if count % _STEPS_A_TURN == 0:
        await trio.lowlevel.checkpoint()
        await timeline.catch_up()


class _WritersBursts:
    """Matches the `steps` and the `lines` of one writer. A line has the exact time of one of the steps."""

    def __init__(self, space: KeySpace, timeline: Timeline) -> None:
        self._space = space
        self._timeline = timeline
        self.steps: list[Step] = []
        self.lines: list[Change] = []
        self._bursts: dict[int, Burst] = {}  # by the time of each of their steps; `find` fills it
        self._deployed: set[bytes] = set()  # the rows of series that share a burst with another row
        self._beats: list[Step] = []  # the steps that are in no burst, the oldest first

    def burst_of(self, line: Change) -> Burst | None:
        """Returns the burst whose command a line should show, or None if the line keeps its own."""
        if line.kind != KEY or line.is_leased:
            return None
        burst = self._bursts.get(line.time_ns)
        is_in_one_burst = burst is self._bursts.get(line.began_ns or line.time_ns)
        return burst if is_in_one_burst or KEYS + line.name in self._deployed else None

    async def find(self, since_ns: int) -> list[Change]:
        """Finds the bursts that end at this time or later. Returns a line for each that has none."""
        steps = await self._set_heartbeats_aside()
        series = {KEYS + line.name: line for line in self.lines if line.times > 1}
        candidates: list[tuple[Change, set[bytes]]] = []  # a line for each burst, and its rows
        while steps and steps[-1].time_ns >= since_ns:
            burst_steps = await take_last_burst(self._timeline, steps)
            changed = await self._changed_rows(burst_steps)
            if not changed:
                continue
            name = self._common_name(list(changed))
            burst = await self._burst(name, burst_steps, changed)
            self._bursts.update((step.time_ns, burst) for step in burst_steps)
            if len(changed) > 1:
                self._deployed.update(row for row in changed if _overlaps(series.get(row), changed[row]))
            line = await self._line(name, burst_steps[-1], changed)
            candidates.append((line._replace(burst=burst), set(changed)))
        return self._unlisted(candidates, series)

    async def _set_heartbeats_aside(self) -> list[Step]:
        """Puts the steps of heartbeats into `_beats`, and returns the others."""
        left_out = await self._heartbeat_rows()
        steps = []
        for count, step in enumerate(self.steps, 1):
            await _pace(self._timeline, count)
            if step.row not in left_out:
                steps.append(step)
            else:
                self._beats.append(step)
        return steps

    def _unlisted(
        self, candidates: list[tuple[Change, set[bytes]]], series: dict[bytes, Change]
    ) -> list[Change]:
        """Returns the lines of those bursts that no existing line stands for.

        A series stands for the bursts of its key, except that each of a few deployments gets its own line.
        """
        few_deployments = {row for row in self._deployed if series[row].times <= _DEPLOYMENTS_LISTED_MAX}
        covered_rows = series.keys() - few_deployments
        uncovered = [line for line, rows in candidates if not rows <= covered_rows]
        listed_commands = {burst.command for burst in map(self.burst_of, self.lines) if burst}
        return [line for line in uncovered if line.burst and line.burst.command not in listed_commands]

    async def _heartbeat_rows(self) -> set[bytes]:
        """Returns the rows of heartbeats and of their temporary files."""
        heartbeats = {KEYS + line.name for line in self.lines if _is_heartbeat(line)}
        left_out = set(heartbeats)
        transactions = groupby(self.steps, lambda step: step.revision)
        for count, (_, transaction) in enumerate(transactions, 1):
            await _pace(self._timeline, count)
            first, *others = sorted(transaction, key=lambda step: step.is_deletion)
            is_beat_by_rename = first.row in heartbeats and not first.is_deletion and len(others) == 1
            if is_beat_by_rename and others[0].is_deletion:
                left_out.add(others[0].row)
        return left_out

    async def _changed_rows(self, steps: list[Step]) -> dict[bytes, list[Step]]:
        """Returns the rows that a rollback of these steps would reset, each with its steps."""
        by_row = defaultdict(list)
        for step in steps:
            by_row[step.row].append(step)
        changed = {}
        for row, row_steps in by_row.items():
            await self._timeline.pace()
            _, before, after = self._timeline.difference(row_steps)
            if not is_same(before, after) and not is_transient(row, before, after):
                changed[row] = row_steps
        return changed

    def _common_name(self, rows: list[bytes]) -> bytes:
        """Returns the narrowest key or folder that has these rows. It is never above the listed path."""
        name = min(map(name_of, rows), key=len)
        while not all(is_in(name, row) for row in rows):
            name = name[: name.rfind(b"/", 0, -1) + 1]
        return max(name, self._timeline.name, key=len)

    async def _burst(self, name: bytes, steps: list[Step], changed: dict[bytes, list[Step]]) -> Burst:
        revisions = [step.revision for step in steps if is_in(name, step.row)]
        created = []
        for row, row_steps in sorted(changed.items()):
            await self._timeline.pace()
            if not await self._timeline.existed(row, row_steps[0].revision):
                created.append(name_of(row))
        heartbeats = await self._heartbeats_within(name, revisions[0], revisions[-1])
        command = rewind_command(name, revisions[0], revisions[-1], heartbeats)
        return Burst(command, len(changed), tuple(created))

    async def _heartbeats_within(self, name: bytes, first: int, last: int) -> list[bytes]:
        """Returns the heartbeats that a rollback of these revisions would take back, or be refused for."""
        start = bisect_left(self._beats, first, key=lambda step: step.revision)
        end = bisect_left(self._beats, last + 1, key=lambda step: step.revision)
        beats = [step for step in self._beats[start:end] if is_in(name, step.row)]
        return sorted(map(name_of, await self._changed_rows(beats)))

    async def _line(self, name: bytes, last: Step, changed: dict[bytes, list[Step]]) -> Change:
        """Returns the line that describes a burst: the number of its names, or the change of its only one."""
        line = Change(KEY, name, CHANGED, last.time_ns, last.writer)
        if len(changed) > 1:
            kind = "folders" if all(map(is_folder, changed)) else "names"
            return line._replace(detail=f"{len(changed)} {kind}")
        ((row, steps),) = changed.items()
        revision, before, after = self._timeline.difference(steps)
        if after is None:
            is_gone = not await self._timeline.existed(row, steps[-1].revision + 1)
            return line._replace(action=DELETED if is_gone else PERMISSIONS)
        if not await self._timeline.existed(row, revision):
            return line._replace(action=CREATED)
        if before is not None and before.value != after.value:
            return line
        ownership = directory_ownership if is_folder(row) else file_ownership
        defaults = self._space.uid, self._space.gid
        rights = ownership(after.attributes, *defaults)
        if rights == ownership(before.attributes if before else NO_ATTRIBUTES, *defaults):
            return line._replace(detail="attributes")
        return line._replace(action=PERMISSIONS, detail=rights_text(rights))


def _overlaps(series: Change | None, steps: list[Step]) -> bool:
    """Whether one of the steps falls into the time of a series."""
    return series is not None and any(series.began_ns <= step.time_ns <= series.time_ns for step in steps)


def _is_heartbeat(line: Change) -> bool:
    is_fast = line.time_ns - line.began_ns < line.times * _HEARTBEAT_PERIOD_NS_MAX
    return line.times >= _HEARTBEAT_CHANGES_MIN and is_fast
