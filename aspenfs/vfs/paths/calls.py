"""Recognises the repetition of a refused system call, which must not be refused again.

The kernel repeats a call only once, and does not report where a call begins or ends. If the OPEN of `d/a`
gets ESTALE, the same thread sends LOOKUP `d`, LOOKUP `a` and OPEN, and that one passes. If it sends an OPEN
of a file that it has not looked up, the repetition has ended in the kernel, and this is a new call.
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


class CallState(Enum):
    FIRST = auto()  # it is not refused, and has a record only for its symbolic links
    REFUSED = auto()  # a request has got ESTALE; if that was a revalidation, the first attempt goes on
    RESTARTED = auto()  # the first attempt has ended, so each LOOKUP belongs to the second
    MAYBE_REFUSED = auto()  # it has got ESTALE or may have, but may not be repeated, as with fstat(2)
    MAYBE_RESTARTED = auto()
    OVER = auto()  # the thread's requests belong to another call, which can be refused again


# Maps each state and event to the next state. Each refusal begins a new record.
# A record goes with its call's final request, or after WALK_TICKS.
TRANSITIONS: Final = {
    CallState.FIRST: {"refuse": CallState.REFUSED, "suspect": CallState.MAYBE_REFUSED, "end": CallState.OVER},
    CallState.REFUSED: {"restart": CallState.RESTARTED, "end": CallState.OVER},
    CallState.RESTARTED: {"restart": CallState.RESTARTED, "end": CallState.OVER},
    CallState.MAYBE_REFUSED: {"restart": CallState.MAYBE_RESTARTED, "end": CallState.OVER},
    CallState.MAYBE_RESTARTED: {"restart": CallState.MAYBE_RESTARTED, "end": CallState.OVER},
    CallState.OVER: {"end": CallState.OVER},
}


@dataclass(slots=True, eq=False)
class PathCall(Record):
    """The system call that a thread is in. Hidden callers have no such record: they all have the thread 0."""

    thread: int
    state: CallState = CallState.FIRST
    symlinks: tuple[int, ...] = ()  # the inodes of the symbolic links that the call has looked up

    # These fields describe the refusal.
    refused_at: int = 0  # the number of the last change before it, or 0 if that is unknown
    request: frozenset[int | Name] = frozenset()  # the inode and the names of the refused request
    # Holds the names of the refused LOOKUPs. None stands for any other refusal.
    refused: frozenset[Name | None] = frozenset([None])
    must_wait: bool = False  # its next walk waits for the invalidations that its locks may have held up

    # These fields record what the repeated walk has looked up.
    # `renewed` maps each name to its inode, or to 0 if it is absent. An entry comes with the LOOKUP, and goes
    # if a further one may give the name a timeout.
    renewed: dict[Name, int] = field(default_factory=dict)
    # Maps each of those inodes to the number of the last change before its LOOKUP. Entries stay.
    renewed_at: dict[int, int] = field(default_factory=dict)
    absent: Name | None = None  # the last name, if it did not exist: only making it can follow
    # Holds all names and inodes of the walk, also those that are cached again.
    walked: set[int | Name] = field(default_factory=set)

    # By these fields the refusing check recognises the repetition. After `check_permissions` that mostly
    # ends with EACCES in the kernel, so the next request may belong to another call.
    target: frozenset[int | bytes] = frozenset()  # `check_permissions` has refused a request for these
    removed: frozenset[Name] = frozenset()  # that request removes these; its repetition looks them up last
    gone: int = 0  # `check_gone` has refused a GETATTR of this inode
    denier: int = 0  # `before_denial` has refused a GETATTR of this directory
    # `check_renamed` has refused a LOOKUP of this name and inode, which seemed to be a revalidation.
    revalidated: frozenset[int | Name] = frozenset()
    # `check_absent` has refused a revalidation of this name, so the same attempt will look it up again.
    asks_again: Name | None = None

    def step(self, event: str) -> None:
        assert event in TRANSITIONS[self.state], f"a call cannot {event} in {self.state}"
        self.state = TRANSITIONS[self.state][event]
        if self.is_certain:
            assert not self.must_wait, "only a suspected call waits for invalidations"
        elif self.is_refused:
            assert not self.refused_at, "a suspected call is excused from no change"

    @property
    def is_refused(self) -> bool:
        return self.state not in (CallState.FIRST, CallState.OVER)

    @property
    def is_certain(self) -> bool:
        return self.state in (CallState.REFUSED, CallState.RESTARTED)

    @property
    def is_restarted(self) -> bool:
        return self.state in (CallState.RESTARTED, CallState.MAYBE_RESTARTED)

    def renew(self, name: Name, inode: int) -> bool:
        """Records a LOOKUP. Returns True if the repeated walk sends it for the first time."""
        if self.revalidated and not (self.walked or self.request or name in self.revalidated):
            self.request = self.revalidated  # a refused revalidation would be followed by its own name
        is_complete = self.removed and name not in self.removed and self.removed <= self.renewed.keys()
        if is_complete or self.absent not in (None, name):  # it belongs to another call
            self.step("end")
        self.absent = None if inode else name
        if not self.is_refused or (inode and self.renewed.get(name) == inode):
            return False
        self.renewed[name] = inode
        return True

    def has_begun_anew(self, name: Name) -> bool:
        """Whether a LOOKUP belongs to the repeated walk. A refused revalidation is followed by a plain LOOKUP
        of the same name, and only the refusal of that makes the kernel repeat the call.
        """
        if not self.is_refused or self.absent not in (None, name):
            return False
        if self.walked and name in self.request and name not in self.walked:
            # The walk is back at the refused name. `renewed` may be empty by now, since a rename(2) within
            # one directory looks up each name on the way twice (scenario `after_crash`).
            return True
        return bool(self.renewed or self.is_restarted or (self.request and name not in self.request))

    def has_searched(self, directory: int, *, since: int) -> bool:
        """Whether it has looked up a name in a directory after the change with that number."""
        return any(
            name[0] == directory and self.renewed_at.get(inode, 0) >= since
            for name, inode in self.renewed.items()
        )

    def may_end_with(self, request: frozenset[int | Name]) -> bool:
        """Whether a request can be the last of the repeated walk, which looks up what it acts on."""
        return not (self.walked and request.isdisjoint(self.walked | self.request))

    def may_have_restarted(self, names: Sequence[Name], above: Sequence[Entry]) -> bool:
        """Whether a call with two paths may have walked both again. After ESTALE for a name on the way, the
        kernel repeats only that path, and the call keeps its own repetition. A last name may have been
        refused in the directory to which its path has formerly led.
        """
        last_names = {name[1] for name in names if name in self.renewed} - {entry.name[1] for entry in above}
        return any(name is None or name in names or name[1] in last_names for name in self.refused)

    def has_missed(self, above: Sequence[Entry], *, unused: set[Entry]) -> bool:
        """Whether the repeated walk has found a name absent through which the request has come.

        That walk would have ended there, so the request is another call's. The target of a rename can be such
        a name.
        """
        seen_inodes = {*self.renewed.values(), *self.walked}
        used = (entry for entry in above if entry not in unused and entry.inode not in seen_inodes)
        return any(self.renewed.get(entry.name) == 0 for entry in used)

    def repeats(self, names: Sequence[Name] = (), outdated: Sequence[Entry] = ()) -> bool:
        """Whether a request for `names` repeats the refused one, and has not used these outdated names."""
        if not self.is_refused or not (self.absent is None or self.absent in names):
            return False
        for entry in outdated:
            # A refusal excuses the changes before it, unless the call is only suspected to be repeated.
            is_unexcused = entry.change > self.refused_at or (entry.inode and not self.is_certain)
            if is_unexcused and not (entry.name in self.renewed or entry.inode in self.renewed.values()):
                return False
        return True


class Refusals:
    """The calls of all threads. The ledger has the refused `threads` and their `walks`, for a crash."""

    def __init__(self, inodes: MountInodes, host: ValueHost) -> None:
        self._host = host
        self._names = inodes.names
        self._coherence = inodes.coherence
        self._ageing = inodes.coherence.ageing
        self._changed = inodes.coherence.inodes
        # Maps a thread to its call, from a refusal or the LOOKUP of a symbolic link until the call's final
        # request, or for WALK_TICKS.
        self.calls: dict[int, PathCall] = {}
        # Maps a refused thread to the tick of its refusal, until its call has ended.
        self.threads: dict[int, int] = inodes.table(REFUSED)
        # Maps a thread to the progress of its repeated walk, from `note_walked` until `forget` or the
        # thread's next refusal.
        self.walks: dict[int, WalkRecord] = inodes.table("paths.renewed")

    def keep(self, call: PathCall) -> PathCall:
        if (former := self.calls.get(call.thread, call)) is not call:
            self._ageing.drop(former)
        self.calls[call.thread] = call
        self._ageing.keep(call, WALK_TICKS, self._end)
        return call

    def _end(self, call: PathCall) -> None:
        del self.calls[call.thread]
        self.forget(call.thread)

    def note_refused(self, caller: Caller, name: Name | None = None, *, is_certain: bool = True) -> PathCall:
        """Records that a request gets ESTALE, so that its thread's next ones count as the repeated call.
        Unless that `is_certain`, they are still refused for changed names that they have not looked up.
        `name` is set for a LOOKUP.
        """
        if is_certain:
            call = PathCall(caller.pid, refused_at=self._ageing.changes)
            call.step("refuse")
        else:
            call = PathCall(caller.pid, must_wait=True)
            call.step("suspect")
        refused_before = self.calls[call.thread].refused if self.was_refused(call.thread) else ()
        call.refused = frozenset([name, *refused_before])
        if caller.pid:
            self.threads[caller.pid] = self._ageing.now
            self.walks.pop(caller.pid, None)
            self.keep(call)
        return call

    def suspect_refusal(self, caller: Caller, name: Name | None = None) -> None:
        """Records that a call may be repeated, as when the kernel cannot move a directory's entry."""
        if self.was_refused(caller.pid):
            call = self.calls[caller.pid]
            call.must_wait = not call.is_certain
            call.refused |= {name}
        else:
            self.note_refused(caller, name, is_certain=False)

    async def error(self, caller: Caller, cause: str) -> errors.Stale:
        """Returns the error for a request. A hidden caller's repetition cannot be recognised, so it waits
        here until the cause has aged, and so have the names that become outdated meanwhile.
        """
        tasks = self._host.tasks
        ageing = self._ageing
        outdated = self._names.outdated
        end = ageing.now + SHORT_TICKS
        if not caller.pid:
            self._coherence.note_hidden_caller()
        while not caller.pid and (ageing.now < end + (SHORT_TICKS if outdated else 0) or ageing.step()):
            await tasks.wait(tasks.event(), SHARED_TIMEOUT_S / 10)
        return errors.Stale(f"another host has changed {cause}")

    def note_walked(self, call: PathCall, *steps: int | Name) -> None:
        """Adds names and inodes to a repeated call, and leaves its state to a successor."""
        call.walked.update(steps)
        if len(call.walked) <= _WALKED_MAX or call.thread not in self.walks:
            self.walks[call.thread] = WalkRecord(
                call.renewed, call.absent, (*call.walked,), (*call.request,), call.is_restarted
            )
        if not call.is_refused:
            self.threads.pop(call.thread, None)

    def note_request(self, call: PathCall, request: frozenset[int | Name], *, is_restarted: bool) -> None:
        call.request = request
        if is_restarted:
            call.step("restart")
        if self.calls.get(call.thread) is call:
            self.note_walked(call)

    def was_refused(self, thread: int) -> bool:
        return thread in self.calls and self.calls[thread].is_refused

    def is_repeated(self, thread: int, inode: int) -> bool:
        """Whether a thread's request for an inode is known to repeat a refused one."""
        call = self.calls.get(thread)
        return call is not None and call.repeats() and (call.is_certain or inode in call.renewed.values())

    async def before_walk(self, thread: int) -> None:
        """Lets the invalidations pass that the locks of a thread's refused rename(2) may have held up."""
        if (call := self.calls.get(thread)) is not None and call.must_wait:
            call.must_wait = not await self._changed.wait_queued()

    def forget(self, thread: int) -> None:
        """Removes a thread's call from the ledger."""
        self.threads.pop(thread, None)
        self.walks.pop(thread, None)

    def take_over(self, calls: dict[int, Any] | None, requests: dict[int, Any]) -> None:
        """Restores the calls that were handed over. After a crash, with None, the ledger's walks must do."""
        walks = dict(self.walks)
        self.walks.clear()
        threads = (self.threads if calls is None else calls).keys() - {0}  # 0.4.0 has recorded hidden callers
        for thread in self.threads.keys() - threads:
            del self.threads[thread]
        for thread in threads:
            walk = walks.get(thread, WalkRecord({}))
            if calls is None:
                record = CallRecord((), 0, walk.renewed, walk.absent)
            else:
                record = CallRecord(*calls[thread])
            call = PathCall(thread, symlinks=record.symlinks, renewed=record.renewed, absent=record.absent)
            self.keep(call)
            call.request = frozenset(requests.get(thread, walk.request))
            if record.refused_at is not None:
                call.refused_at = record.refused_at
                call.step("refuse")
                if walk.is_restarted:
                    call.step("restart")
            self.note_walked(call, *walk.walked)
