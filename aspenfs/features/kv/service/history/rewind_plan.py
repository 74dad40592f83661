"""Decides what `aspen kv rollback --before` changes, what it leaves, and why it needs --force.

It compares states of the timeline, and never asks which program has made them. `rewind.py` writes the plan.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs.features.kv.service.history.timeline import (
    Step,
    Timeline,
    is_folder,
    is_in,
    is_same,
    is_transient,
    name_of,
)
from aspenfs.features.kv.tree.attributes import DIRECTORY_MODE, MODE, file_ownership, int_attribute
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.features.kv.tree.rights import directories_of
from aspenfs.state_machine.history.attribution import Writer, label_of
from aspenfs.state_machine.history.endings import ELSEWHERE
from aspenfs.state_machine.history.history import is_erased
from aspenfs.state_machine.keys import FOLDERS, KEYS
from aspenfs.state_machine.types import Record
from aspenfs.vfs.values.paths import place_of

_OPEN_TO_ALL: Final = 0o055


class Reset(NamedTuple):
    """The change that gives one row, a key or a marker, the state that it had just before `revision`."""

    row: bytes
    revision: int
    now: Record | None  # its present record, without the value
    then: Record | None  # the record that it gets back
    deletes_name: bool  # False also for a folder that only loses its marker, since it existed without one


class RewindPlan:
    """The resets that take a key or folder back to the start of a timeline.

    The *first writer* is that of the first step that it undoes, or that has been undone already. With
    `through`, it takes back only what the writer of the timeline's first step has changed up to that
    revision.
    """

    def __init__(
        self, space: KeySpace, timeline: Timeline, through: int | None, kept: Sequence[bytes]
    ) -> None:
        self._space = space
        self._store = space.store
        self.timeline = timeline
        self._through = through
        self._kept = kept
        self.revision = 0  # the plan has seen all changes up to this one
        self.changed_rows: set[bytes] = set()  # those that have steps, even if they are as before
        # `make` fills these three, by row.
        self.resets: dict[bytes, Reset] = {}
        self.staying: dict[bytes, str] = {}  # why a row that has changed stays as it is
        self.objections: dict[bytes, str] = {}  # why the plan needs --force
        self._reverted_rows: set[bytes] = set()  # those that the plan would reset, but that are as before

    async def make(self) -> None:
        """Fills `resets`, `staying` and `objections`. Raises NotFound if the history is too short."""
        timeline = self.timeline
        await timeline.catch_up()
        self.revision = self._store.revision
        self.changed_rows = timeline.changed_rows()
        for row in self.changed_rows:
            await timeline.pace()
            await self._plan_row(row)
        if self.resets:
            first_writer = self._first_writer()
            for reset in self.resets.values():
                await timeline.pace()
                self._object_to_other_writers(reset, first_writer)
        await self._keep_folders()
        for reset in list(self.resets.values()):
            await timeline.pace()
            if reset.then is not None:
                await self._plan_folders_of(reset)
                if self._was_withdrawn(reset, reset.then):
                    self.objections[reset.row] = "its value was moved to a place that may have fewer readers"

    def erased_rows(self) -> list[bytes]:
        """Returns the keys that would get back an erased value. With any, the plan must not be written."""
        return sorted(row for row, reset in self.resets.items() if reset.then and is_erased(reset.then))

    async def _plan_row(self, row: bytes) -> None:
        """Decides whether a changed row is reset or stays, and objects if a later change would be lost."""
        timeline = self.timeline
        steps = timeline.steps_of(row)
        present = self._store.get(row)
        undone = self._undone(steps)
        change = timeline.difference(undone or steps)
        is_kept = any(is_in(name, row) for name in self._kept)
        if is_same(present, change.before):
            if not is_kept and not self._was_temporary(steps[0]):
                self._reverted_rows.add(row)
            return  # also after an interrupted rollback, which can therefore be repeated
        if is_kept:
            self.staying[row] = "--keep names it"
            return
        if is_transient(row, present, change.before):
            self.staying[row] = "it belongs to a lease or to an editor"
            return
        if not undone or is_same(change.before, change.after):
            self.staying[row] = _changed_by(steps[-1])
            return
        await self._reset(row, change.revision)
        if not is_same(present, change.after):
            self.objections[row] = _changed_by(steps[-1])

    def _was_temporary(self, step: Step) -> bool:
        """Whether a step has written a leased key, a swap file, or a new name that was later renamed."""
        change = self.timeline.difference([step])
        if is_transient(step.row, change.before, change.after):
            return True
        if change.before is not None or is_folder(step.row):
            return False
        departure = self._store.departure(step.row, step.revision)
        if departure is None:
            return False
        _, ending = departure
        return bool(ending.moved_to)

    def _first_writer(self) -> Writer | None:
        steps = self.timeline.steps
        if self._through is not None:
            return steps[0].writer
        # After a chosen time, the very first step is often that of a lease, or of a heartbeat that is kept.
        # A reverted row counts, or a repeated rollback would take the next writer's work for the mistake.
        rows = self.resets.keys() | self._reverted_rows
        return next(step.writer for step in steps if step.row in rows)

    def _object_to_other_writers(self, reset: Reset, first_writer: Writer | None) -> None:
        steps = self.timeline.steps_of(reset.row)
        last = self._undone(steps)[-1].revision
        between = (step for step in steps if reset.revision <= step.revision <= last)
        by_others = [step for step in between if step.writer != first_writer]
        if by_others:
            self.objections[reset.row] = _changed_by(by_others[-1])

    def _undone(self, steps: Sequence[Step]) -> Sequence[Step]:
        """Returns the steps of a row that the caller has asked to take back."""
        if self._through is None:
            return steps
        first_writer = self.timeline.steps[0].writer
        return [step for step in steps if step.revision <= self._through and step.writer == first_writer]

    async def _reset(self, row: bytes, revision: int) -> None:
        present = self._store.get(row)
        if present is not None:
            present = present._replace(value=b"")  # the plan holds all its rows in memory
        former = self.timeline.before(row, revision)
        deletes_name = former is None and not await self.timeline.existed(row, revision)
        self.resets[row] = Reset(row, revision, present, former, deletes_name)
        self.staying.pop(row, None)

    async def _plan_folders_of(self, reset: Reset) -> None:
        """Brings back the folders that a restored name needs, and objects if one would not protect it."""
        for folder in folders_above(reset.row):
            namesake = KEYS + name_of(folder).removesuffix(b"/")
            keeps_namesake = namesake not in self.resets and self._space.head(namesake) is not None
            if keeps_namesake and not self._space.is_stored(name_of(folder)):
                self.objections[namesake] = "it is a key now, which the restored folder would hide"
            folder_reset = self.resets.get(folder)
            if folder_reset and self._has_lain_in(reset, folder_reset):
                continue
            planned = folder_reset.then if folder_reset else self._store.get(folder)
            former = self.timeline.before(folder, reset.revision)
            if former is not None and planned is None and not folder_reset:
                await self._reset(folder, reset.revision)
            elif is_closed(former) and not is_same(planned, former):
                when = "after the rollback" if folder_reset else "now"
                self.objections[folder] = f"it was closed at that time, and may have other readers {when}"

    def _has_lain_in(self, reset: Reset, folder_reset: Reset) -> bool:
        """Whether a restored value was in its folder already while that had the restored mode and owner."""
        if folder_reset.revision > reset.revision:
            return False
        return not self._gets_newer_value(reset.row, folder_reset.revision)

    async def _keep_folders(self) -> None:
        """Keeps the folders of newer values, and objects if one would no longer protect such a value."""
        timeline = self.timeline
        staying = {row for row in self.staying if self._store.get(row) is not None}
        # A key with the folder's name lies inside it, although a path that ends with a slash leaves it out.
        namesake = KEYS + timeline.name.removesuffix(b"/")
        record = None if is_in(timeline.name, namesake) else self._space.head(namesake)
        if record is not None and record.mod_revision >= timeline.first:
            staying.add(namesake)
        for row in staying | self.changed_rows:
            await timeline.pace()
            for folder in folders_above(row):
                reset = self.resets.get(folder)
                if reset and (row in staying or self._gets_newer_value(row, reset.revision)):
                    self._keep_folder(reset)

    def _keep_folder(self, reset: Reset) -> None:
        if reset.deletes_name:
            del self.resets[reset.row]
            self.objections.pop(reset.row, None)
            self.staying[reset.row] = "a newer name stays in it"
        elif is_closed(reset.now):
            self.objections[reset.row] = "it is closed now, and a newer value stays in it"

    def _gets_newer_value(self, row: bytes, revision: int) -> bool:
        """Whether the plan leaves a row with a state that another writer has given it after a revision."""
        if self._through is None:
            return False
        undone = self._undone(self.timeline.steps_of(row))
        if undone and undone[0].revision <= revision:
            return False
        planned = self.resets[row].then if row in self.resets else self._store.get(row)
        return planned is not None and not is_same(planned, self.timeline.before(row, revision))

    def _was_withdrawn(self, reset: Reset, former: Record) -> bool:
        """Whether renames that stay in force have taken a key's value out of its readers' reach."""
        if is_folder(reset.row):
            return False
        departure = self._store.departure(reset.row, reset.revision - 1)
        if departure is None:
            return False
        record, ending = departure
        if ending.revision > (self._through or self._store.revision):
            return False  # a later rename counts as a later change
        # It follows the renames to the place where the value is now, or where it was deleted.
        place = reset.row
        while departure is not None and ending.moved_to:
            if ending.moved_to == ELSEWHERE:
                return True
            place = ending.moved_to
            departure = self._store.departure(place, ending.revision)
            if departure is not None:
                record, ending = departure
        was_deleted = departure is not None
        was_deleted_inside = was_deleted and is_in(self.timeline.name, place)
        last = record if was_deleted else self._store.get(place)
        if last is None or was_deleted_inside or place in self.resets:
            return False
        defaults = self._space.uid, self._space.gid
        if file_ownership(former.attributes, *defaults) != file_ownership(last.attributes, *defaults):
            return True
        other_folders = folders_above(place) - folders_above(reset.row)
        return any(is_closed(self._store.get(folder)) for folder in other_folders)


def is_closed(marker: Record | None) -> bool:
    """Whether a folder keeps some users from listing or entering it."""
    if marker is None:
        return False
    return int_attribute(marker.attributes, MODE, DIRECTORY_MODE) & _OPEN_TO_ALL != _OPEN_TO_ALL


def _changed_by(step: Step) -> str:
    return f"{label_of(step.writer)} has changed it in revision {step.revision}"


def folders_above(row: bytes) -> set[bytes]:
    """Returns the markers' rows on the way to a name. A key that is also a folder lies inside that folder."""
    name = name_of(row)
    prefixes = directories_of(name) if is_folder(row) else [*directories_of(place_of(name)[0]), name + b"/"]
    return {FOLDERS + prefix for prefix in prefixes}
