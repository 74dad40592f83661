"""Recognises the repetition of a refused system call, which must not be refused again.

The kernel repeats a call only once, and does not report where a call begins or ends. If the OPEN of `d/a`
gets ESTALE, the same thread sends LOOKUP `d`, LOOKUP `a` and OPEN, and that one passes. If it sends an OPEN
of a file that it has not looked up, the repetition has ended in the kernel, and this is a new call.

To *refuse* a request is to answer ESTALE. A *walk* is the kernel's resolution of a path. The *subjects* of a
request are the inode and the names on which it acts. Changes by other hosts are numbered in their order.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.ageing import SHORT_TICKS, WALK_TICKS, Record
from aspenfs.vfs.kernel.coherence import SHARED_TIMEOUT_S
from aspenfs.vfs.kernel.names import Entry, Name
from aspenfs.vfs.ledger import REFUSED
from aspenfs.vfs.records import CallRecord, WalkRecord
from aspenfs.vfs.tree import Caller
from aspenfs.vfs.values.host import ValueHost

# The ledger records no more steps of a walk. A thread with more has most probably gone on to other paths.
_WALKED_MAX: Final = 128


Subjects = frozenset[int | Name]


class CallState(Enum):
    FIRST = auto()  # it is not refused, and has a record only for its symbolic links
    REFUSED = auto()  # a request has got ESTALE; if that was a revalidation, the first attempt goes on
    RESTARTED = auto()  # the first attempt has ended, so each LOOKUP belongs to the second
    MAYBE_REFUSED = auto()  # it has got ESTALE or may have, but may not be repeated, as with fstat(2)
    MAYBE_RESTARTED = auto()  # as RESTARTED, after MAYBE_REFUSED
    FINISHED = auto()  # the thread's requests belong to another call, which can be refused again


class _Event(Enum):
    REFUSE = auto()
    SUSPECT = auto()
    RESTART = auto()
    FINISH = auto()


# Maps each state and event to the next state. Each refusal begins a new record.
# A record is dropped with its call's final request, or after WALK_TICKS.
TRANSITIONS: Final = {
    CallState.FIRST: {
        _Event.REFUSE: CallState.REFUSED,
        _Event.SUSPECT: CallState.MAYBE_REFUSED,
        _Event.FINISH: CallState.FINISHED,
    },
    CallState.REFUSED: {_Event.RESTART: CallState.RESTARTED, _Event.FINISH: CallState.FINISHED},
    CallState.RESTARTED: {_Event.RESTART: CallState.RESTARTED, _Event.FINISH: CallState.FINISHED},
    CallState.MAYBE_REFUSED: {_Event.RESTART: CallState.MAYBE_RESTARTED, _Event.FINISH: CallState.FINISHED},
    CallState.MAYBE_RESTARTED: {_Event.RESTART: CallState.MAYBE_RESTARTED, _Event.FINISH: CallState.FINISHED},
    CallState.FINISHED: {_Event.FINISH: CallState.FINISHED},
}


@dataclass(slots=True, eq=False)
class PathCall(Record):
    """The system call that a thread is in. Hidden callers have no such record: they all have the thread 0."""

    thread: int
    state: CallState = CallState.FIRST
    symlinks: tuple[int, ...] = ()  # the inodes of the symbolic links that the call has looked up

    # These fields describe the refusal.
    refused_at: int = 0  # the number of the last change before it, or 0 if that is unknown
    subjects: Subjects = frozenset()  # the inode and the names of the refused request
    # Holds the names of the refused LOOKUPs. None stands for any other refusal.
    refused_lookups: frozenset[Name | None] = frozenset([None])
    must_wait: bool = False  # its next walk waits for the invalidations that its locks may have held up

    # These fields record what the repeated walk has looked up.
    # `looked_up` maps each name to its inode, or to 0 if it is absent. An entry is added by the LOOKUP, and
    # removed if a further one may give the name a timeout.
    looked_up: dict[Name, int] = field(default_factory=dict)
    # Maps each of those inodes to the number of the last change before its LOOKUP. Entries stay.
    looked_up_at: dict[int, int] = field(default_factory=dict)
    absent_name: Name | None = None  # the last name, if it did not exist: only its creation can follow
    # Holds all names and inodes of the walk, also those that are cached again.
    visited: set[int | Name] = field(default_factory=set)

    # Each check that refuses a request sets some of these fields, by which it recognises the repetition.
    # `check_permissions` has refused a request for this inode and these basenames. That repetition mostly
    # ends with EACCES in the kernel, so the next request may belong to another call.
    permission_targets: frozenset[int | bytes] = frozenset()
    removed_names: frozenset[Name] = frozenset()  # that request removes these, and looks them up last
    deleted_inode: int = 0  # `check_deleted` has refused a GETATTR of this inode
    denying_directory: int = 0  # `check_getattr` has refused a GETATTR of this directory
    # `check_renamed` has refused a LOOKUP of this name and inode, which seemed to be a revalidation.
    revalidated: Subjects = frozenset()
    # `check_absent` has refused a revalidation of this name, so the same attempt will look it up again.
    expected_lookup: Name | None = None

    def mark_refused(self) -> None:
        self._transition(_Event.REFUSE)

    def mark_maybe_refused(self) -> None:
        self._transition(_Event.SUSPECT)

    def mark_restarted(self) -> None:
        self._transition(_Event.RESTART)

    def mark_finished(self) -> None:
        self._transition(_Event.FINISH)

    def _transition(self, event: _Event) -> None:
        assert event in TRANSITIONS[self.state], f"a call cannot {event.name} in {self.state}"
        self.state = TRANSITIONS[self.state][event]
        if self.is_certain:
            assert not self.must_wait, "only a suspected call waits for invalidations"
        elif self.is_refused:
            assert not self.refused_at, "a suspected call is excused from no change"

    @property
    def is_refused(self) -> bool:
        """Whether the call has been refused or may have been, and has not finished."""
        return self.state not in (CallState.FIRST, CallState.FINISHED)

    @property
    def is_certain(self) -> bool:
        """Whether the call has been refused, and the kernel is certain to repeat it."""
        return self.state in (CallState.REFUSED, CallState.RESTARTED)

    @property
    def is_restarted(self) -> bool:
        return self.state in (CallState.RESTARTED, CallState.MAYBE_RESTARTED)

    def record_lookup(self, name: Name, inode: int) -> bool:
        """Records a LOOKUP, with `inode` 0 for an absent name. Returns True if the repeated walk sends it for
        the first time.
        """
        is_first_step = not (self.visited or self.subjects)
        if self.revalidated and is_first_step and name not in self.revalidated:
            # A refused revalidation would be followed by its own name. So that was the refused request.
            self.subjects = self.revalidated
        if self._is_past_removed_names(name) or self._is_past_absent_name(name):
            self.mark_finished()  # this LOOKUP belongs to another call
        self.absent_name = None if inode else name
        is_duplicate = inode and self.looked_up.get(name) == inode
        if not self.is_refused or is_duplicate:
            return False
        self.looked_up[name] = inode
        return True

    def _is_past_removed_names(self, name: Name) -> bool:
        """Whether a LOOKUP comes after those of all names that the call removes, which end its walk."""
        removed = self.removed_names
        return bool(removed) and name not in removed and removed <= self.looked_up.keys()

    def _is_past_absent_name(self, name: Name) -> bool:
        """Whether a LOOKUP comes after that of an absent name, which ends a walk."""
        return self.absent_name not in (None, name)

    def is_lookup_repeated(self, name: Name) -> bool:
        """Whether a LOOKUP belongs to the repeated walk. A refused revalidation is followed by a plain LOOKUP
        of the same name, and only the refusal of that makes the kernel repeat the call.
        """
        if not self.is_refused or self._is_past_absent_name(name):
            return False
        if self.visited and name in self.subjects and name not in self.visited:
            # The walk is back at the refused name. `looked_up` may be empty by now, since a rename(2) within
            # one directory looks up each name on the way twice (scenario `after_crash`).
            return True
        is_other_name = self.subjects and name not in self.subjects
        return bool(self.looked_up or self.is_restarted or is_other_name)

    def has_searched(self, directory: int, *, since: int) -> bool:
        """Whether it has looked up a name in a directory after the change with the number `since`."""
        return any(
            parent == directory and self.looked_up_at.get(inode, 0) >= since
            for (parent, _), inode in self.looked_up.items()
        )

    def may_end_with(self, subjects: Subjects) -> bool:
        """Whether a request can be the last of the repeated walk, which looks up what it acts on."""
        return not self.visited or not subjects.isdisjoint(self.visited | self.subjects)

    def may_have_restarted_both_paths(self, names: Sequence[Name], ancestors: Sequence[Entry]) -> bool:
        """Whether a call with two paths, which end in `names`, may have walked both again.

        After ESTALE for one of the `ancestors`, the kernel repeats only that path, and the call keeps its own
        repetition. So the refusal must have been that of a final request, or of a LOOKUP of a path's last
        name.
        """
        # A last name may have been refused in the directory to which its path has formerly led. So only the
        # basenames are compared.
        basenames = {basename for parent, basename in names if (parent, basename) in self.looked_up}
        basenames -= {entry.basename for entry in ancestors}
        for refused in self.refused_lookups:
            if refused is None or refused in names:
                return True
            _, basename = refused
            if basename in basenames:
                return True
        return False

    def has_found_ancestor_absent(self, ancestors: Sequence[Entry], *, unused: set[Entry]) -> bool:
        """Whether the repeated walk has found a name absent through which the request has come.

        That walk would have ended there, so the request is another call's. The target of a rename can be such
        a name.
        """
        seen_inodes = {*self.looked_up.values(), *self.visited}
        used = (entry for entry in ancestors if entry not in unused and entry.inode not in seen_inodes)
        return any(self.looked_up.get(entry.name) == 0 for entry in used)

    def is_repetition(self, names: Sequence[Name] = (), outdated: Sequence[Entry] = ()) -> bool:
        """Whether a request for `names` repeats the refused one, and has not used these outdated names."""
        if not self.is_refused:
            return False
        if self.absent_name is not None and self.absent_name not in names:
            return False  # the walk has ended with ENOENT, and this request does not create that name
        return not any(map(self._may_have_used, outdated))

    def _may_have_used(self, outdated: Entry) -> bool:
        """Whether the repeated walk may have taken an outdated name from the kernel's cache."""
        # The repetition looks up anew what had changed before the refusal. A call that is only suspected to
        # be repeated may still have used any name that leads to an inode.
        may_be_cached = outdated.change > self.refused_at or (outdated.inode and not self.is_certain)
        if not may_be_cached:
            return False
        return outdated.name not in self.looked_up and outdated.inode not in self.looked_up.values()


class Refusals:
    """The calls of all threads. `refusal_ticks` and `saved_walks` are in the ledger, to survive a crash."""

    def __init__(self, inodes: MountInodes, host: ValueHost) -> None:
        self._host = host
        self._names = inodes.names
        self._coherence = inodes.coherence
        self._ageing = inodes.coherence.ageing
        self._changed_inodes = inodes.coherence.inodes
        # Maps a thread to its call, from a refusal or the LOOKUP of a symbolic link until the call's final
        # request, or for WALK_TICKS.
        self.calls: dict[int, PathCall] = {}
        # Maps a refused thread to the tick of its refusal, until its call has ended.
        self.refusal_ticks: dict[int, int] = inodes.table(REFUSED)
        # Maps a thread to the progress of its repeated walk, from `save_progress` until
        # `remove_from_ledger` or the thread's next refusal.
        self.saved_walks: dict[int, WalkRecord] = inodes.table("paths.renewed")

    def track(self, call: PathCall) -> PathCall:
        """Makes `call` its thread's record, in place of any other, until it expires after WALK_TICKS."""
        if (former := self.calls.get(call.thread, call)) is not call:
            self._ageing.drop(former)
        self.calls[call.thread] = call
        self._ageing.keep(call, WALK_TICKS, self._expire)
        return call

    def _expire(self, call: PathCall) -> None:
        del self.calls[call.thread]
        self.remove_from_ledger(call.thread)

    def note_refused(self, caller: Caller, name: Name | None = None, *, is_certain: bool = True) -> PathCall:
        """Records that a request gets ESTALE, so that its thread's next ones count as the repeated call.
        Unless that `is_certain`, they are still refused for changed names that they have not looked up.
        `name` is set for a LOOKUP.
        """
        if is_certain:
            call = PathCall(caller.pid, refused_at=self._ageing.changes)
            call.mark_refused()
        else:
            call = PathCall(caller.pid, must_wait=True)
            call.mark_maybe_refused()
        refused_before = self.calls[call.thread].refused_lookups if self.was_refused(call.thread) else ()
        call.refused_lookups = frozenset([name, *refused_before])
        if caller.pid:
            self.refusal_ticks[caller.pid] = self._ageing.now
            self.saved_walks.pop(caller.pid, None)
            self.track(call)
        return call

    def suspect_refusal(self, caller: Caller, name: Name | None = None) -> None:
        """Records that a call may be repeated, as when the kernel cannot move a directory's entry."""
        if self.was_refused(caller.pid):
            call = self.calls[caller.pid]
            call.must_wait = not call.is_certain
            call.refused_lookups |= {name}
        else:
            self.note_refused(caller, name, is_certain=False)

    async def stale_error(self, caller: Caller, cause: str) -> errors.Stale:
        """Returns the error for a request. A hidden caller's repetition cannot be recognised, so it waits
        here until the cause has aged, and so have the names that become outdated meanwhile.
        """
        if not caller.pid:
            await self._wait_until_aged()
        return errors.Stale(f"another host has changed {cause}")

    async def _wait_until_aged(self) -> None:
        """Delays the refusal of a hidden caller by SHORT_TICKS, or by twice that while names are outdated."""
        tasks = self._host.tasks
        ageing = self._ageing
        outdated = self._names.outdated
        end = ageing.now + SHORT_TICKS
        self._coherence.note_hidden_caller()
        # After that time, `step` is true while records that are due have still to be aged.
        while ageing.now < end + (SHORT_TICKS if outdated else 0) or ageing.step():
            await tasks.wait(tasks.event(), SHARED_TIMEOUT_S / 10)

    def save_progress(self, call: PathCall, *steps: int | Name) -> None:
        """Adds names and inodes to a repeated call, and leaves its state to a successor."""
        call.visited.update(steps)
        if len(call.visited) <= _WALKED_MAX or call.thread not in self.saved_walks:
            self.saved_walks[call.thread] = WalkRecord(
                call.looked_up, call.absent_name, (*call.visited,), (*call.subjects,), call.is_restarted
            )
        if not call.is_refused:
            self.refusal_ticks.pop(call.thread, None)

    def note_request(self, call: PathCall, subjects: Subjects, *, is_restarted: bool) -> None:
        """Records the subjects of a refused request, and whether its refusal ends the first attempt."""
        call.subjects = subjects
        if is_restarted:
            call.mark_restarted()
        if self.calls.get(call.thread) is call:
            self.save_progress(call)

    def was_refused(self, thread: int) -> bool:
        return thread in self.calls and self.calls[thread].is_refused

    def is_repeated(self, thread: int, inode: int) -> bool:
        """Whether a thread's request for an inode is known to repeat a refused one."""
        call = self.calls.get(thread)
        if call is None or not call.is_repetition():
            return False
        return call.is_certain or inode in call.looked_up.values()

    async def wait_for_invalidations(self, thread: int) -> None:
        """Lets the invalidations pass that the locks of a thread's refused rename(2) may have held up."""
        if (call := self.calls.get(thread)) is not None and call.must_wait:
            call.must_wait = not await self._changed_inodes.wait_queued()

    def remove_from_ledger(self, thread: int) -> None:
        """Removes a thread's call from the ledger."""
        self.refusal_ticks.pop(thread, None)
        self.saved_walks.pop(thread, None)

    def take_over(self, calls: dict[int, Any] | None, requests: dict[int, Any]) -> None:
        """Restores the calls that were handed over. After a crash `calls` is None, and they are rebuilt from
        the ledger's walks.
        """
        walks = dict(self.saved_walks)
        self.saved_walks.clear()
        threads = set(self.refusal_ticks if calls is None else calls)
        for thread in self.refusal_ticks.keys() - threads:
            del self.refusal_ticks[thread]
        for thread in threads:
            walk = walks.get(thread, WalkRecord({}))
            if calls is None:
                record = CallRecord(symlinks=(), refused_at=0, renewed=walk.renewed, absent=walk.absent)
            else:
                record = CallRecord(*calls[thread])
            call = PathCall(
                thread, symlinks=record.symlinks, looked_up=record.renewed, absent_name=record.absent
            )
            self.track(call)
            call.subjects = frozenset(requests.get(thread, walk.request))
            if record.refused_at is not None:
                call.refused_at = record.refused_at
                call.mark_refused()
                if walk.is_restarted:
                    call.mark_restarted()
            self.save_progress(call, *walk.walked)
