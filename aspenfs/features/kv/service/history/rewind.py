"""The method `kv.rewind`, which puts a key or folder back as it was just before a revision, or at a time.

params  key, before or before_ns, through, keep, force, dry_run
items   {before} with the revision that a time stands for; {warning, command} if the revision lies within a
        burst; the fields of each `Outcome`, with `needs_root` if a user's rights have refused it, or
        `is_erased`; then {undo}

A *step* is one change of a row (`timeline.py`), and a *burst* the steps of one save or deployment
(`bursts.py`). A *reset* gives one row its former state.

It checks the whole plan first (`rewind_plan.py`), and for a local user also the rights (`rewind_rights.py`).
Then it writes the plan in as few transactions as possible, each on condition that its rows are still as
planned.
"""

from collections.abc import Iterator
from enum import IntEnum, auto
from itertools import takewhile
from typing import Any, Final

import msgpack
import trio

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.kv.service import rpc
from aspenfs.features.kv.service.history.bursts import start_of_burst
from aspenfs.features.kv.service.history.former_values import ERASED
from aspenfs.features.kv.service.history.rewind_plan import Reset, RewindPlan, is_closed
from aspenfs.features.kv.service.history.rewind_rights import RewindRights, require_path
from aspenfs.features.kv.service.history.rewind_time import first_revision_after, require_in_reach
from aspenfs.features.kv.service.history.timeline import (
    LEAD_NS,
    Step,
    Timeline,
    is_folder,
    is_in,
    name_of,
    revision_after,
)
from aspenfs.features.kv.tree.attributes import (
    LOCK,
    MTIME,
    OPENED,
    directory_ownership,
    file_ownership,
    is_symlink,
    rights_text,
)
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.features.kv.tree.mode_age import new_mode, record_removal, was_always_public
from aspenfs.features.kv.tree.rights import KeyRights
from aspenfs.limits import KEY_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX
from aspenfs.state_machine.history import history
from aspenfs.state_machine.history.attribution import stamp_of, time_in
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import REVISION
from aspenfs.state_machine.types import (
    EQUAL,
    LESS,
    MOD_REVISION,
    NO_ATTRIBUTES,
    Compare,
    Operation,
    compare_each,
    compare_mod_revision,
    delete,
    prefix_end,
    put,
)
from aspenfs.stored.actions import DELETED, RESTORED, SKIPPED, UNCHANGED
from aspenfs.stored.rollback import FAILED, Discarded, Outcome
from aspenfs.stored.undo_commands import rewind_command, shell_word

_PLANS_MAX: Final = 5  # a plan is made anew if another writer overtakes it
_USERS_KEPT_MAX: Final = 100  # names in a user's --keep; each is compared with every changed name
_STEPS_A_TURN: Final = 1_024  # that are compared with those names before other tasks run
_ITEM_BYTES: Final = 512  # the rough size of an outcome that waits to be sent


class _Phase(IntEnum):
    """The order of writing, so that an interruption leaves no value without its name or its closed folder."""

    MAKE_AND_CLOSE_FOLDERS = auto()
    RESTORE_KEYS = auto()
    DELETE_KEYS = auto()
    OPEN_AND_DELETE_FOLDERS = auto()


async def rewind(space: KeySpace, call: Call) -> Any:
    """Serves root and the daemon's user."""
    await _Rewind(space, call, None).run()
    return {}


class UserRewinds:
    """Serves local users, one at a time, since a rollback may hold a week of changes in memory."""

    def __init__(self, rights: KeyRights) -> None:
        self._rights = rights
        self._turn = trio.Lock()

    async def rewind(self, call: Call) -> Any:
        # The items wait until the end. A user who stops reading must not keep the turn, or a right.
        items: list[Any] = []

        async def collect(item: Any) -> None:
            items.append(item)
            await trio.lowlevel.checkpoint()

        await call.wait_room()
        try:
            async with self._turn:
                await _Rewind(self._rights.space, call.changed(call.params, collect), self._rights).run()
        finally:
            with call.holding(len(items) * _ITEM_BYTES):
                for item in items:
                    await call.item(item)
        return {}


class _Rewind:
    """One call. With `rights`, it does only what the calling user may."""

    def __init__(self, space: KeySpace, call: Call, rights: KeyRights | None) -> None:
        params = call.params
        if ("before" in params) == ("before_ns" in params):
            raise errors.InvalidArgument("specify either before or before_ns")
        self._space = space
        self._store = space.store
        self._call = call
        self._name: bytes = rpc.param(params, "key", bytes)
        self._time_ns = rpc.int_param(params, "before_ns") if "before_ns" in params else None
        self._before = rpc.int_param(params, "before", 0)  # `run` finds it for a time
        self._through = rpc.int_param(params, "through") if "through" in params else None
        self._kept: list[Any] = rpc.param(params, "keep", list, [])  # names, once `_check` has passed
        self._is_forced: bool = rpc.param(params, "force", bool, False)
        self._is_dry_run: bool = rpc.param(params, "dry_run", bool, False)
        self._rights = rights
        self._written: list[int] = []  # the revisions of its transactions
        self._top = self._name  # the path for the undo: this name, or the highest restored folder above it

    async def run(self) -> None:
        """Reads the history, finds the revision, and plans and writes, again if others interfere."""
        await self._store.barrier(REVISION)
        self._check()
        if self._rights:
            require_path(self._rights, self._call.user, self._name)
        timeline = await self._read_history()
        steps = await self._unkept_steps(timeline)
        if self._time_ns is not None:
            self._before = first_revision_after(timeline, steps, self._time_ns)
        judge = RewindRights(self._rights, self._call.user, timeline) if self._rights else None
        burst_start = await self._start_of_first_burst(timeline, steps, judge)
        timeline.begin_at(self._before)
        if judge:
            await judge.require_past_of(self._kept)
        if not timeline.steps and not self._exists(self._name):
            raise errors.NotFound("no such key or folder has existed since the given revision")
        await self._check_kept(timeline)
        if self._time_ns is not None:
            await self._call.item({"before": self._before})
        if burst_start < self._before:
            await self._warn_within_burst(burst_start)
        for _ in range(_PLANS_MAX):
            plan = RewindPlan(self._space, timeline, self._through, self._kept)
            await plan.make()
            if await self._carry_out(plan, judge):
                await self._send_undo()
                return
        await self._send_undo()
        raise errors.Conflict("these keys keep changing: stop their writer, and repeat this command")

    def _check(self) -> None:
        # An unset variable in a script must not take all keys back.
        lacks_name = not self._name and self._through is None
        if lacks_name or len(self._name) > KEY_BYTES_MAX:
            raise errors.InvalidArgument(
                f"the name of the key or folder must be 1 to {KEY_BYTES_MAX} bytes long"
            )
        if self._through is not None and self._time_ns is not None:
            raise errors.InvalidArgument("with --through, --before must be a revision, not a time")
        if self._through is not None and self._through < self._before:
            raise errors.InvalidArgument("--through must not be less than --before")
        newest_named = self._through or self._before - 1
        if newest_named > self._store.revision:
            raise errors.InvalidArgument(
                f"revision {newest_named} does not exist yet; the newest revision is {self._store.revision}"
            )
        if self._rights and len(self._kept) > _USERS_KEPT_MAX:
            raise errors.InvalidArgument(
                f"--keep can be given at most {_USERS_KEPT_MAX} times: name a folder instead"
            )
        for name in self._kept:
            is_name = isinstance(name, bytes) and len(name) <= KEY_BYTES_MAX
            if not is_name or not is_in(self._name, KEYS + name):
                raise errors.InvalidArgument("--keep needs the full name of a key or folder inside the path")

    async def _read_history(self) -> Timeline:
        """Returns a timeline that begins well before the target, if that may lie within a burst."""
        store = self._store
        if self._time_ns is not None:
            require_in_reach(store, self._time_ns, self._space.clock.time_ns())
            first = revision_after(store, self._time_ns - LEAD_NS)
        elif self._through is None:
            next_change_ns = history.time_from(store.all_rows(), self._before)
            first = min(revision_after(store, next_change_ns - LEAD_NS), self._before)
        else:
            first = self._before
        timeline = Timeline(store, self._name, first)
        await timeline.catch_up()
        return timeline

    async def _unkept_steps(self, timeline: Timeline) -> list[Step]:
        """Returns the steps outside the names of --keep."""
        steps = []
        for start in range(0, len(timeline.steps), _STEPS_A_TURN):
            page = timeline.steps[start : start + _STEPS_A_TURN]
            rows = {step.row for step in page}
            kept_rows = {row for row in rows for name in self._kept if is_in(name, row)}
            steps += [step for step in page if step.row not in kept_rows]
            await trio.lowlevel.checkpoint()
        await timeline.catch_up()
        return steps

    async def _start_of_first_burst(
        self, timeline: Timeline, steps: list[Step], judge: RewindRights | None
    ) -> int:
        """Returns the revision at which the save or deployment with the first undone step has begun."""
        first = next((step for step in steps if step.revision >= self._before), None)
        if first is None or self._through is not None:
            return self._before
        earlier = takewhile(lambda step: step.revision <= first.revision, steps)
        own_steps = [step for step in earlier if step.writer == first.writer]
        if judge:
            own_steps = await judge.with_readable_past(own_steps)
        if not own_steps or own_steps[-1].revision < first.revision:
            return self._before
        return await start_of_burst(timeline, own_steps)

    async def _check_kept(self, timeline: Timeline) -> None:
        """Refuses a misspelt name, since the key that was meant would be rolled back."""
        for name in self._kept:
            await trio.lowlevel.checkpoint()
            if not self._exists(name) and not any(is_in(name, row) for row in timeline.changed_rows()):
                raise errors.InvalidArgument(f"--keep {shell_word(name)} matches no key: see `aspen kv ls`")

    def _exists(self, name: bytes) -> bool:
        is_key = self._space.head(KEYS + name) is not None
        return is_key or self._space.is_stored(name.removesuffix(b"/") + b"/")

    async def _warn_within_burst(self, start: int) -> None:
        """Warns that the target lies within a burst, and gives the command that goes back to its start.

        That is an easy mistake, since the history shows the last revision of a save. Just before that one,
        the editor had done half of its work.
        """
        warning = f"revision {self._before} may lie within a save or deployment. To go back to its start"
        command = rewind_command(self._name, start, kept=self._kept)
        await self._call.item({"warning": warning, "command": command})

    async def _carry_out(self, plan: RewindPlan, judge: RewindRights | None) -> bool:
        """Writes a plan, or reports why it is refused. Returns False if another writer has overtaken it."""
        if judge and (refusals := await judge.refusals(plan)):
            for row, reason in sorted(refusals.items()):
                await self._report(Outcome(name_of(row), FAILED, reason), needs_root=True)
            return True
        if erased_rows := plan.erased_rows():
            for row in erased_rows:
                await self._report(Outcome(name_of(row), FAILED, ERASED), is_erased=True)
            return True
        if plan.objections and not self._is_forced:
            for row, reason in sorted(plan.objections.items()):
                await self._report(Outcome(name_of(row), FAILED, reason))
            return True
        for batch in self._batches(plan):
            if judge and not await judge.still_hold(plan, batch, self._written):
                return False
            if not self._is_dry_run and not await self._write(batch, plan):
                return False
            for reset in batch:
                await self._report(self._outcome(reset, plan))
        for row, reason in sorted((plan.staying | plan.objections).items()):
            if row not in plan.resets:
                await self._report(Outcome(name_of(row), SKIPPED, reason))
        if not plan.resets and not self._written and KEYS + self._name not in plan.staying:
            await self._report(Outcome(self._name, UNCHANGED))
        return True

    async def _report(self, outcome: Outcome, **marks: bool) -> None:
        await self._call.item(outcome._replace(name=outcome.name or b"/")._asdict() | marks)
        await trio.lowlevel.checkpoint()

    async def _send_undo(self) -> None:
        if self._written:
            await self._call.item({"undo": rewind_command(self._top, self._written[0], self._written[-1])})

    def _batches(self, plan: RewindPlan) -> Iterator[list[Reset]]:
        """Divides the resets into groups that fit one transaction each."""
        batch: list[Reset] = []
        operation_count = 0
        batch_bytes = 0
        for reset in sorted(plan.resets.values(), key=lambda reset: (_phase(reset), reset.row)):
            operations = self._operations(reset)
            added_bytes = len(msgpack.packb([operations, _compares(reset, plan)]))
            has_too_many = operation_count + len(operations) > TXN_OPS_MAX
            is_too_large = batch_bytes + added_bytes > VALUE_BYTES_MAX
            if batch and (has_too_many or is_too_large):
                yield batch
                batch = []
                operation_count = 0
                batch_bytes = 0
            batch.append(reset)
            operation_count += len(operations)
            batch_bytes += added_bytes
        if batch:
            yield batch

    async def _write(self, batch: list[Reset], plan: RewindPlan) -> bool:
        """Writes one batch. Returns whether the rows were still as planned."""
        compares = [compare for reset in batch for compare in _compares(reset, plan)]
        operations = [operation for reset in batch for operation in self._operations(reset)]
        result = await self._store.txn(compares, operations)
        if not result.succeeded:
            return False
        await self._store.committed(result.revision)
        self._written.append(result.revision)
        for reset in batch:
            if not is_in(self._top, reset.row):
                self._top = name_of(reset.row)
        return True

    def _operations(self, reset: Reset) -> list[Operation]:
        """Returns the operations that give a row its former state."""
        row, _, present, former, _ = reset
        if former is None:
            if is_folder(row) and present is not None and not was_always_public(present):
                return [delete(row), record_removal(name_of(row))]
            return [delete(row)]
        attributes = history.lasting(former)
        attributes[MTIME] = self._space.clock.time_ns()  # programs that poll a file go by it
        if is_folder(row):
            attributes |= new_mode(present.mod_revision if present else 0)
        elif present is not None and (is_symlink(present) or is_symlink(former)):
            # For the kernel, an inode's type and a link's target never change.
            return [delete(row), put(row, former.value, 0, attributes)]
        elif present is not None:
            # The file keeps its inode number and its locks.
            attributes |= {
                name: present.attributes[name] for name in (LOCK, OPENED) if name in present.attributes
            }
        return [put(row, former.value, 0, attributes)]

    def _outcome(self, reset: Reset, plan: RewindPlan) -> Outcome:
        notes = [] if reset.deletes_name else self._notes_on_rights(reset)
        if objection := plan.objections.get(reset.row):
            notes.append(f"although {objection}")
        action = DELETED if reset.deletes_name else RESTORED
        written = self._written[-1] if self._written else 0
        outcome = Outcome(name_of(reset.row), action, "; ".join(notes), written=written)
        if self._through is None:  # otherwise the caller has chosen one writer's change
            outcome = outcome._replace(discarded=self._discarded(reset, plan.timeline, written))
        if reset.then is None or is_folder(reset.row):
            return outcome
        return outcome._replace(source=reset.then.mod_revision, source_ns=time_in(stamp_of(reset.then)))

    def _discarded(self, reset: Reset, timeline: Timeline, written: int) -> list[Discarded]:
        """Returns the other writers of a name. The undo of its transaction brings their changes back."""
        command = rewind_command(name_of(reset.row), written, written) if written else None
        writers = dict.fromkeys(step.writer for step in timeline.steps_of(reset.row))
        caller = self._store.current_writer()
        others = [writer for writer in writers if writer and writer != caller]
        return [Discarded(writer=writer.label, command=command) for writer in others]

    def _notes_on_rights(self, reset: Reset) -> list[str]:
        """Names the restored mode and owner, unless the name has them already."""
        ownership = directory_ownership if is_folder(reset.row) else file_ownership
        defaults = self._space.uid, self._space.gid
        restored = ownership(reset.then.attributes if reset.then else NO_ATTRIBUTES, *defaults)
        if reset.now is not None and restored == ownership(reset.now.attributes, *defaults):
            return []
        return [rights_text(restored)]


def _compares(reset: Reset, plan: RewindPlan) -> list[Compare]:
    """Returns the conditions of a reset. It has no more of them than operations."""
    compares = [compare_mod_revision(reset.row, EQUAL, reset.now.mod_revision if reset.now else 0)]
    if reset.deletes_name and is_folder(reset.row) and is_closed(reset.now):
        # Without the marker, a key that has arrived since the plan would be open to all.
        start = KEYS + name_of(reset.row)
        compares.append(compare_each(start, prefix_end(start), MOD_REVISION, LESS, plan.revision + 1))
    return compares


def _phase(reset: Reset) -> _Phase:
    if not is_folder(reset.row):
        return _Phase.DELETE_KEYS if reset.then is None else _Phase.RESTORE_KEYS
    if reset.now is None or is_closed(reset.then):
        return _Phase.MAKE_AND_CLOSE_FOLDERS
    return _Phase.OPEN_AND_DELETE_FOLDERS
