"""Runs one rollback: compares, has the history keep the present state, and does each step that is safe."""

import errno
import os
import stat
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, NamedTuple

from aspenfs.console.output import Failure, escape_bytes, format_size
from aspenfs.console.progress import ProgressReporter
from aspenfs.features.files.cli.undo import room
from aspenfs.features.files.cli.undo.attributes import Skip, User, owner_text
from aspenfs.features.files.cli.undo.changes import Changes
from aspenfs.features.files.cli.undo.checks import Checks
from aspenfs.features.files.cli.undo.comparison import Comparison, Difference, Pair
from aspenfs.features.files.cli.undo.moments import History
from aspenfs.features.files.cli.undo.plan import Action, Plan, Step, reason_of
from aspenfs.features.files.cli.undo.trees import Names, Tree, is_directory, path_of
from aspenfs.stored.actions import DELETED, RESTORED, SKIPPED

KEPT: Final = "kept"
OPENED: Final = "opened"

# After one of these, the next name would fail too.
_ENDS_ALL: Final = errno.ENOSPC, errno.ENOTCONN, errno.ECONNABORTED, errno.ETIMEDOUT, errno.EROFS
_RACES: Final = errno.EEXIST, errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENOTEMPTY, errno.ESTALE
_NOT_LINKED: Final = "it was restored as a separate file, because its hard link would cross a quota boundary"
_WITHOUT_GROUP: Final = (
    "it was restored without rights for a group, because this client may not give it its former group, ACL "
    "or mode: root can finish the rollback on a member"
)


class _Deferred(Exception):
    """A step has to wait for room in its quota."""


class Outcome(NamedTuple):
    action: str
    path: Names
    is_directory: bool
    note: str = ""


class Undo(NamedTuple):
    """The arguments of the rollback that takes another one back."""

    path: Names
    moment: int
    deletes: bool


class Options(NamedTuple):
    deletes: bool = False
    takes_over: bool = False
    is_dry_run: bool = False


class Rollback:
    """Takes `top` back to a moment. `report` gets each outcome; `undo` is set before the first change."""

    def __init__(
        self,
        history: History,
        top: Names,
        options: Options,
        progress: ProgressReporter,
        report: Callable[[Outcome], None],
    ) -> None:
        self._history = history
        self._top = top
        self.options = options
        self._progress = progress
        self._report = report
        self._user = User.of_process(history, takes_over=options.takes_over)
        self._left_out = set[Names]()  # the directories that are kept, or could not be made
        self._not_empty = set[Names]()  # the directories with a name that was skipped
        self._copied_bytes = 0
        self._done_count = 0
        self._step_count = 0
        self.undo: Undo | None = None

    def would_change(self, moment: int) -> bool:
        with self._history.live() as live, self._history.tree(moment) as old:
            return any(step.action is not Action.KEEP for step in self._plan(old, live).steps)

    def run(self, moment: int, on_start: Callable[[Undo], None]) -> None:
        """Raises Failure, or OSError if the disk is full or the mount fails."""
        with ExitStack() as stack:
            live = stack.enter_context(self._history.live())
            old = stack.enter_context(self._history.tree(moment))
            plan = self._plan(old, live)
            while not self.options.is_dry_run and (closed := plan.closed_directories()):
                self._open(live, closed)
                plan = self._plan(old, live)
            if self.options.is_dry_run or not plan.has_changes:
                self._preview(plan, Checks(old, live, None, self._user))
                return
            present = self._history.keep_present(self._on_wait)
            saved = stack.enter_context(self._history.tree(present))
            checks = Checks(old, live, saved, self._user)
            undo = _undo_of(plan, self._top, present)
            on_start(undo)
            changes = Changes(plan, checks, old, live, saved, self._user, self._on_bytes)
            self._carry_out(plan, checks, changes, undo, live)
            _sync(live, self._top)

    def _plan(self, old: Tree, live: Tree) -> Plan:
        comparison = Comparison(old, live, self._user, self._on_compared)
        return Plan(comparison, self._top, deletes=self.options.deletes)

    def _open(self, live: Tree, closed: list[Pair]) -> None:
        """Opens directories after a `chmod -R 644`. Nothing in them can be compared or kept until then."""
        for pair in closed:
            with live.directory(pair.path) as directory:
                mode = stat.S_IMODE(os.fstat(directory).st_mode)
                os.chmod(path_of(directory), mode | stat.S_IRUSR | stat.S_IXUSR)
            self._report(Outcome(OPENED, pair.path, True, f"it had the mode {mode:04o}"))

    def _preview(self, plan: Plan, checks: Checks) -> None:
        def check(step: Step) -> None:
            checks.before(step)
            checks.at_last(step)

        for self._done_count, step in enumerate(plan.steps):
            self._take_step(plan, step, check)

    def _carry_out(self, plan: Plan, checks: Checks, changes: Changes, undo: Undo, live: Tree) -> None:
        """Does each step. Those that a quota refuses are repeated at the end, when others have made room."""
        changed_directories = set[Names]()

        def change(step: Step, apply: Callable[[Step], None]) -> None:
            checks.before(step)
            earlier_undo = self.undo
            self.undo = undo  # an interruption may come when the change is made
            try:
                apply(step)
            except Skip:
                self.undo = earlier_undo
                raise
            changed_directories.update({step.path[:-1], step.source[:-1] or step.path})

        def change_or_defer(step: Step) -> None:
            # A write in place that fails changes the file's times, after which it could not be repeated.
            if step.action is Action.REWRITE and not room.has_room(live, step, room.growth(step)):
                raise _Deferred
            try:
                change(step, changes.apply)
            except OSError as error:
                if error.errno == errno.EDQUOT:
                    raise _Deferred from None
                raise

        deferred = dict[Names, Step]()
        for self._done_count, step in enumerate(plan.steps):
            if step.path[:-1] in deferred and step.pairs[0].live is None:  # its directory is not there yet
                deferred[step.path] = step
                continue
            try:
                self._take_step(plan, step, change_or_defer)
            except _Deferred:
                deferred[step.path] = step
        for step in sorted(deferred.values(), key=lambda step: room.growth(step).bytes >= 0):
            self._take_step(plan, step, partial(change, apply=changes.apply_in_tight_quota))
        for path in changes.unlinked:
            self._report(Outcome(SKIPPED, path, False, _NOT_LINKED))
        for pair in plan.pairs:
            if pair.path in changes.without_group:
                self._report(Outcome(SKIPPED, pair.path, is_directory(pair.old), _WITHOUT_GROUP))
            if is_directory(pair.old) and pair.path in changed_directories:
                changes.set_time(pair)

    def _take_step(self, plan: Plan, step: Step, attempt: Callable[[Step], None]) -> None:
        self._step_count = len(plan.steps)
        self._on_bytes(0)
        above = {step.path[:length] for length in range(len(step.path))}
        if not above.isdisjoint(self._left_out):
            return
        outcome = self._outcome(step, attempt)
        if outcome.action == SKIPPED:
            self._not_empty |= above | {step.source[:length] for length in range(len(step.source))}
        is_absent = outcome.action == SKIPPED and step.action in (Action.MAKE_DIRECTORY, Action.RENAME)
        if outcome.action == KEPT or is_absent:
            self._left_out.add(step.path)
        top = step.pairs[0]
        if outcome.action == SKIPPED and step.action in (Action.RESET, Action.REWRITE) and top.old:
            plan.copies.pop(top.old.st_ino, None)  # no other name may link to it as it is
        for path in () if top.is_leftover else (step.path, *step.other_names):
            self._report(outcome._replace(path=path))

    def _outcome(self, step: Step, attempt: Callable[[Step], None]) -> Outcome:
        top = step.pairs[0]
        is_deletion = all(pair.old is None for pair in step.pairs)
        outcome = Outcome(SKIPPED, step.path, is_directory(top.old or top.live))
        if step.action is Action.KEEP:
            return outcome._replace(action=KEPT)
        if step.action is Action.SKIP:
            return outcome._replace(note=step.reason)
        if is_deletion and step.path in self._not_empty:
            return outcome._replace(note="an entry in it was skipped")
        try:
            attempt(step)
        except Skip as skip:
            return outcome._replace(note=str(skip))
        except OSError as error:
            if error.errno in _ENDS_ALL:
                cause = f"{escape_bytes(b'/'.join(step.path))} was not rolled back: {error.strerror}"
                advice = "`aspen status` shows what is wrong; then repeat this command to finish"
                raise Failure(cause, advice=advice, name=type(error).__name__) from None
            is_race = error.errno in _RACES
            return outcome._replace(
                note="it has changed during the rollback" if is_race else reason_of(error)
            )
        return outcome._replace(action=DELETED if is_deletion else RESTORED, note=self._note(step))

    def _note(self, step: Step) -> str:
        top = step.pairs[0]
        if step.action is Action.RENAME:
            return f"renamed back from {escape_bytes(b'/'.join(step.source[len(self._top) :]))}"
        if step.action is Action.RESET:
            return "only its attributes"
        if step.action is Action.REWRITE:
            return ""
        copied = (pair.old for pair in step.pairs if pair.old and pair.difference is not Difference.NONE)
        if owners := sorted({owner_text(old.st_uid) for old in copied if not self._user.owns(old.st_uid)}):
            return f"it is yours now, and belonged to {' and '.join(owners)}"
        if step.leaves_links:
            return "as a separate file; its other hard links were not rolled back"
        if step.action is Action.REPLACE_DATABASE and top.old is not None:
            return "with its journals"
        return ""

    # --- progress ---

    def _on_compared(self, count: int) -> None:
        self._progress.count("comparing:", f"{count:,} names")

    def _on_wait(self) -> None:
        self._progress.say("aspen: waiting up to ten seconds for the history to save the current state")

    def _on_bytes(self, count: int) -> None:
        self._copied_bytes += count
        detail = f"{self._done_count:,} of {self._step_count:,} names, {format_size(self._copied_bytes)}"
        self._progress.count("rolling back:", detail, self._done_count, self._step_count)


def _undo_of(plan: Plan, top: Names, moment: int) -> Undo:
    adds_names = any(
        pair.difference in (Difference.MISSING, Difference.TYPE) or step.action is Action.RENAME
        for step in plan.steps
        for pair in step.pairs
    )
    # The first pair may be a directory above the top, which was missing too.
    return Undo(min(top, plan.pairs[0].path, key=len), moment, adds_names)


def _sync(live: Tree, top: Names) -> None:
    """Waits until all changes are on disk. An fsync of any directory does that for the whole host."""
    for length in reversed(range(len(top) + 1)):
        with (
            suppress(FileNotFoundError, NotADirectoryError, PermissionError),
            live.open(top[:length], os.O_RDONLY | os.O_DIRECTORY) as directory,
        ):
            os.fsync(directory)
            return
