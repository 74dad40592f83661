"""Reads from the history which state each key and folder had before any revision.

From feature level 9 on, a revision lists the keys and the folders' markers that it has replaced, with its
writer and time. So a row's state before a revision is what its next change has replaced, or else its present
state. Nothing here checks rights: `rewind_rights.py` decides what a user may see of the results.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core.fields import show_time
from aspenfs.features.kv.service.history.past_keys import had_keys
from aspenfs.state_machine import keys
from aspenfs.state_machine.history import history, reach
from aspenfs.state_machine.history.attribution import Writer, stamp_of, writer_in
from aspenfs.state_machine.history.lazy_values import LazyValues
from aspenfs.state_machine.history.recent_keys import last_change_ns
from aspenfs.state_machine.key_files.swap_files import is_swap_file
from aspenfs.state_machine.keys import FOLDERS, KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Record

LEAD_NS: Final = 3_600 * 10**9  # by which a timeline precedes its period, for long bursts and wrong clocks
_CHANGES_A_TURN: Final = 256  # that are read before other tasks run
_ROWS_A_TURN: Final = 16  # that a caller examines before other tasks run; each may have a value of 1 MiB


class Step(NamedTuple):
    """One revision's change of one row. `replaced` is the row's revision before, or 0 if it was absent."""

    revision: int
    row: bytes
    replaced: int
    is_deletion: bool
    time_ns: int
    writer: Writer | None


class Difference(NamedTuple):
    """A row's states before and after some steps, the first of which has `revision`. None means absent."""

    revision: int
    before: Record | None
    after: Record | None


def oldest_revision(store: Store) -> int:
    """Returns the first revision from which on the history has all changes."""
    return reach.oldest_revision(store.all_rows())


def revision_after(store: Store, time_ns: int) -> int:
    """Returns the first revision after a time as far as clocks agree, but none below `oldest_revision`."""
    return max(history.first_after(store.all_rows(), time_ns, store.revision), oldest_revision(store))


def reach_text(store: Store) -> str:
    """Says from when an exact undo is possible, in a form that --before takes. It is empty below level 9."""
    present_reach = reach.reach_of(store.all_rows(), now_ns=0)
    if present_reach is None:
        return ""
    since = show_time(present_reach.since_s * 10**9) or "now"
    return f"an exact undo is possible from {since} on, which is from revision {present_reach.revision} on"


def out_of_reach(store: Store) -> errors.NotFound:
    return errors.NotFound(
        f"the history does not reach back that far: {reach_text(store)}. To go further back, restore a "
        "snapshot, or use --to or --revision for the values that `aspen kv history` still lists"
    )


def name_of(row: bytes) -> bytes:
    """Returns the name of a key, or that of a folder with its final slash."""
    return row[len(KEYS) :]


def is_folder(row: bytes) -> bool:
    return row.startswith(FOLDERS)


def is_in(name: bytes, row: bytes) -> bool:
    """Whether a row is the key `name`, or lies at or below the folder `name`."""
    folder = name.removesuffix(b"/") + b"/" if name else b""
    return row == KEYS + name or row.startswith((KEYS + folder, FOLDERS + folder))


def is_same(one: Record | None, other: Record | None) -> bool:
    """Whether two states of a row differ at most in their times and writers."""
    if one is None or other is None:
        return one is other
    has_same_value = one.value == other.value and one.lease == other.lease
    return has_same_value and history.lasting(one) == history.lasting(other)


def is_transient(row: bytes, *states: Record | None) -> bool:
    """Whether a key belongs to a running program in one of these states, by a lease or as a swap file."""
    return any(state.lease or is_swap_file(row, state.attributes) for state in states if state is not None)


class Timeline:
    """The changes of the key or folder `name`, and of the folders above it, from the revision `first` on.

    Its answers are right only while it has caught up. So await nothing but its own methods between
    them.
    """

    def __init__(self, store: Store, name: bytes, first: int) -> None:
        self.store = store
        self.name = name
        self.first = first
        self.steps: list[Step] = []  # the oldest first, without those of the folders above
        self._steps_by_row: dict[bytes, list[Step]] = {}  # with those of the folders above
        self._key_prefix = KEYS + name.removesuffix(b"/")  # begins the row of each key that is inside
        self._position = keys.changed_key(first)
        self._paced_count = 0

    async def catch_up(self) -> None:
        """Reads up to the present. Raises NotFound if the history does not reach back to `first`."""
        while self._read_some():
            await trio.lowlevel.checkpoint()

    def begin_at(self, first: int) -> None:
        """Forgets the steps before a later revision."""
        self.first = first
        for steps in (self.steps, *self._steps_by_row.values()):
            del steps[: bisect_left(steps, first, key=lambda step: step.revision)]

    async def pace(self) -> None:
        """Lets other tasks run now and then. A loop awaits it for each row. Raises like `catch_up`."""
        self._paced_count += 1
        if self._paced_count % _ROWS_A_TURN == 0:
            await trio.lowlevel.checkpoint()
            await self.catch_up()

    def _read_some(self) -> bool:
        """Reads about `_CHANGES_A_TURN` further changes. Returns whether more may be left."""
        oldest = oldest_revision(self.store)
        if self.first < oldest:
            raise out_of_reach(self.store)
        count = 0
        for position, revision_row in self.store.all_rows().items(self._position, history.CHANGED_END):
            self._position = position + b"\0"
            count += self._add(revision_row)
            if count >= _CHANGES_A_TURN:
                return True
        return False

    def _add(self, revision_row: Record) -> int:
        """Adds a revision's steps that concern this name. Returns the work done, as a number of changes."""
        if self._key_prefix not in revision_row.value and FOLDERS not in revision_row.value:
            return 1  # most of a long history is about other keys, and decoding it would take seconds
        time_ns = last_change_ns(revision_row)
        writer = writer_in(stamp_of(revision_row))
        changes = history.changes(revision_row)
        for row, replaced, is_deletion in changes:
            is_inside = is_in(self.name, row)
            is_above = (FOLDERS + self.name).startswith(row)
            if is_inside or is_above:
                step = Step(revision_row.mod_revision, row, replaced, is_deletion, time_ns, writer)
                self._steps_by_row.setdefault(row, []).append(step)
                if is_inside:
                    self.steps.append(step)
        return len(changes)

    def changed_rows(self) -> set[bytes]:
        """Returns the rows of `steps`."""
        return {step.row for step in self.steps}

    def steps_of(self, row: bytes) -> Sequence[Step]:
        return self._steps_by_row.get(row, ())

    def next_step(self, row: bytes, revision: int) -> Step | None:
        """Returns a row's first step at or after a revision."""
        steps = self.steps_of(row)
        at = bisect_left(steps, revision, key=lambda step: step.revision)
        return steps[at] if at < len(steps) else None

    def before(self, row: bytes, revision: int) -> Record | None:
        """Returns a row's state just before a revision. That may be an erased version."""
        step = self.next_step(row, revision)
        if step is None:
            return self.store.get(row)
        return history.replaced_version(self.store.all_rows(), row, step.replaced)

    def head_before(self, row: bytes, revision: int) -> Record | None:
        """Like `before`, but a large value is a `LazyValue`, which must not be kept over an await."""
        rows = LazyValues(self.store.all_rows())
        step = self.next_step(row, revision)
        return rows.get(row) if step is None else history.replaced_version(rows, row, step.replaced)

    def difference(self, steps: Sequence[Step]) -> Difference:
        """Returns the effect of some steps of one row, which are given with the oldest first."""
        first = steps[0]
        before = self.before(first.row, first.revision)
        after = self.before(first.row, steps[-1].revision + 1)
        return Difference(first.revision, before, after)

    async def existed(self, row: bytes, revision: int) -> bool:
        """Whether a name existed just before a revision. A folder that has keys needs no marker for that."""
        if self.before(row, revision) is not None or row == FOLDERS:
            return True
        if not is_folder(row):
            return False
        try:
            has_existed = await had_keys(self.store, name_of(row), revision - 1)
        except errors.Compacted:
            raise out_of_reach(self.store) from None
        await self.catch_up()
        return has_existed
