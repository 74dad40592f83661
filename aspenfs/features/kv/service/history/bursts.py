"""Divides one writer's steps into *bursts*, such as a save or a deployment.

A burst has no pause of two seconds, and never both writes a value and loses it. No other writer changes a
name between two of its steps on that name. These rules only choose revisions: after a poor choice, a rollback
still gives each name a state that it has really had.
"""

from collections.abc import Sequence
from typing import NamedTuple

from aspenfs.features.kv.service.history.timeline import Step, Timeline, is_folder, is_transient
from aspenfs.state_machine.history.attribution import stamp_of, time_in
from aspenfs.state_machine.history.endings import is_backup, is_step
from aspenfs.stored.changes import SAVE_NS, SLOW_SAVE_NS


class _LostValue(NamedTuple):
    written_ns: int
    is_replaced: bool  # otherwise its key is gone at the end of the burst


async def take_last_burst(timeline: Timeline, steps: list[Step]) -> list[Step]:
    """Removes the last burst from one writer's steps, and returns it. Both have the oldest step first."""
    burst = _GrowingBurst(timeline)
    while steps:
        start = len(steps) - 1
        while start and steps[start - 1].revision == steps[-1].revision:
            start -= 1
        transaction = steps[start:]
        if not burst.can_begin_with(transaction):
            break
        await burst.prepend(transaction)
        del steps[start:]
    return burst.steps[::-1]


async def start_of_burst(timeline: Timeline, steps: list[Step]) -> int:
    """Returns the first revision of the burst that ends with the last of one writer's steps."""
    burst = await take_last_burst(timeline, list(steps))
    return burst[0].revision


class _GrowingBurst:
    """A burst that grows from its last transaction towards the past."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self.steps: list[Step] = []  # the newest first
        self._first_steps: dict[bytes, Step] = {}  # by row, its oldest step so far
        self._lost: dict[bytes, _LostValue] = {}  # by key, the value that the burst overwrites or deletes
        self._open: set[bytes] = set()  # keys whose oldest step so far continues the writes of an open file

    def can_begin_with(self, transaction: Sequence[Step]) -> bool:
        """Whether the writer's transaction just before the burst belongs to that burst too."""
        if not self.steps:
            return True
        if self._writes_lost_value(transaction) or any(map(self._is_overtaken, transaction)):
            return False
        pause_ns = self.steps[-1].time_ns - transaction[0].time_ns
        return pause_ns < (SLOW_SAVE_NS if self._is_unfinished(transaction) else SAVE_NS)

    def _is_overtaken(self, step: Step) -> bool:
        """Whether another writer has changed the row between this step and the burst's."""
        own_next = self._first_steps.get(step.row)
        return own_next is not None and own_next != self._timeline.next_step(step.row, step.revision + 1)

    def _writes_lost_value(self, transaction: Sequence[Step]) -> bool:
        """Whether a transaction has written a value that the burst overwrites or deletes."""
        is_rename = _is_rename(transaction)
        for step in transaction:
            lost = self._lost.get(step.row)
            if lost is None or step.is_deletion:
                continue
            # A chmod(2) belongs to the write only if it follows at once.
            is_part_of_write = step.time_ns - lost.written_ns < SAVE_NS
            # Vim renames the old value to a backup and deletes that, and so does a swap of folders.
            is_set_aside = is_rename and not lost.is_replaced
            if is_part_of_write and not is_set_aside:
                return True
        return False

    def _is_unfinished(self, transaction: Sequence[Step]) -> bool:
        """Whether the transaction has left a save half done, which the burst completes."""
        step = transaction[0]
        if step.row in self._open:
            return True
        if len(transaction) != 2 or not _is_rename(transaction):
            return False
        target, source = sorted(transaction, key=lambda part: part.is_deletion)
        return is_backup(source.row, target.row) and source.row in self._first_steps

    async def prepend(self, transaction: Sequence[Step]) -> None:
        is_rename = _is_rename(transaction)
        for step in reversed(transaction):
            await self._timeline.pace()
            self.steps.append(step)
            self._first_steps[step.row] = step
            if not is_folder(step.row):
                self._note_replaced_value(step, is_rename=is_rename)

    def _note_replaced_value(self, step: Step, *, is_rename: bool) -> None:
        """Updates `_open` and `_lost` for the key of a step that has just become its oldest one."""
        old = self._timeline.head_before(step.row, step.revision)
        new = self._timeline.head_before(step.row, step.revision + 1)
        self._open.discard(step.row)
        if old is None or is_transient(step.row, old):
            return
        if new is not None and is_step(old, new):
            self._open.add(step.row)
            return
        if not old.value:
            return  # many programs create a file empty, and fill it then
        successor = new or self._timeline.head_before(step.row, self.steps[0].revision + 1)
        is_kept = is_rename if successor is None else successor.value == old.value
        if not is_kept:
            self._lost[step.row] = _LostValue(time_in(stamp_of(old)), is_replaced=successor is not None)


def _is_rename(transaction: Sequence[Step]) -> bool:
    """Whether a transaction both deletes and writes keys."""
    return len({step.is_deletion for step in transaction if not is_folder(step.row)}) == 2
