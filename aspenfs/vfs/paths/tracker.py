"""Keeps a system call from acting on a name, a permission or a size that was outdated when the call began.

The kernel resolves a path from its cache, and a request names only the inode at which it has arrived. A
request that may have relied on something outdated is refused with ESTALE, once: the kernel then looks up the
whole path again and repeats the call (`retry_estale` in fs/namei.c).

This module has these checks and one record for each thread's call. The states that they read are in
`kernel/names.py` and `kernel/inodes.py`. docs/dev/design/coherence.md, "Calls by path", has the rules.
"""

import os
import stat
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from aspenfs import errors
from aspenfs.host.callers import CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER
from aspenfs.host.local_user import LocalUser
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.ageing import LONG_TICKS, SHORT_TICKS, WALK_TICKS, Record
from aspenfs.vfs.kernel.coherence import SHARED_TIMEOUT_S, STALE, CacheTimeouts
from aspenfs.vfs.kernel.names import CACHED, OUTDATED, Entry, Name
from aspenfs.vfs.ledger import REFUSED
from aspenfs.vfs.permissions import chooses_times, seems_denied, shown_by
from aspenfs.vfs.tree import Attr, Caller, PathChanged, SetAttr, Step, Tree
from aspenfs.vfs.values.host import ValueHost
from aspenfs.vfs.values.whole_values import LeftToSuccessorError

Result = TypeVar("Result")

_SYMLINKS_MAX: Final = 40  # in one path (MAXSYMLINKS in linux/namei.h)
_RENAME_NS: Final = 50_000_000  # for which a directory's entry must be valid before and after its RENAME
_WALKED_MAX: Final = 128  # in the ledger; a thread with more has most probably gone on to other paths
_EVERY_BIT: Final = os.R_OK | os.W_OK | os.X_OK

# While a request runs on a remote tree: the cached names through which its call may have come, with the
# kernel's inode numbers. The member checks them together with the request, which saves a round trip.
CACHED_PATH: Final[ContextVar[Sequence[Step]]] = ContextVar("cached_path", default=())
# Likewise the count of `permission_notices` by which its permissions were checked, or None if they are
# current. The member refuses the request if it has sent more by the end of its barrier.
CHECKED_NOTICES: Final[ContextVar[int | None]] = ContextVar("checked_notices", default=None)


@dataclass(slots=True, eq=False)
class _Call(Record):
    """The system call that a thread is in, if it has passed a symbolic link or is *repeated*. The kernel does
    not report where a call ends. Hidden callers have no such record, since they all have the thread 0.
    """

    thread: int
    symlinks: tuple[int, ...] = ()  # that it has looked up
    refused_at: int | None = None  # if it is repeated: the number of the last change before its refusal
    renewed: dict[Name, int] = field(default_factory=dict)  # what it has looked up since; 0: absent
    absent: Name | None = None  # the last of these, if it did not exist: only making it can follow
    walked: set[int | Name] = field(default_factory=set)  # those names and inodes, also if cached again
    # After a refusal for permissions: what the request acted on. The repeated call mostly ends with EACCES in
    # the kernel, so the next request may belong to another one.
    target: frozenset[int | bytes] = frozenset()
    removed: frozenset[Name] = frozenset()  # by that request; its repetition looks these names up last
    gone: int = 0  # the inode for which `check_gone` has refused the call
    denier: int = 0  # the directory for whose mode `before_denial` has refused it
    is_certain: bool = True  # that it is repeated
    # The names of its refused LOOKUPs. None stands for any other request.
    refused: frozenset[Name | None] = frozenset([None])
    has_waited: bool = False  # the invalidations that its locks may have held up have passed
    request: frozenset[int | Name] = frozenset()  # the inode and the names of the refused request
    revalidated: frozenset[int | Name] = frozenset()  # likewise, of a LOOKUP that has seemed a revalidation
    asks_again: Name | None = None  # its refused revalidation, after which the same attempt looks it up
    is_restarted: bool = False  # that request has ended the attempt, which a revalidation does not
    renewed_at: dict[int, int] = field(default_factory=dict)  # by inode: the last change before its LOOKUP

    def renew(self, name: Name, inode: int) -> bool:
        """Records a LOOKUP. Returns True if the repeated walk sends it for the first time."""
        if self.revalidated and not (self.walked or self.request or name in self.revalidated):
            self.request = self.revalidated  # a refused revalidation would be followed by its own name
        is_complete = self.removed and name not in self.removed and self.removed <= self.renewed.keys()
        if is_complete or self.absent not in (None, name):  # it belongs to another call
            self.refused_at = None
        self.absent = None if inode else name
        if self.refused_at is None or (inode and self.renewed.get(name) == inode):
            return False
        self.renewed[name] = inode
        return True

    def has_begun_anew(self, name: Name) -> bool:
        """Whether a LOOKUP belongs to the repeated walk. A refused revalidation is followed by a plain LOOKUP
        of the same name, and only the refusal of that makes the kernel repeat the call.
        """
        if self.refused_at is None or self.absent not in (None, name):
            return False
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
        last = {name[1] for name in names if name in self.renewed} - {one.name[1] for one in above}
        return any(one is None or one in names or one[1] in last for one in self.refused)

    def has_missed(self, above: Sequence[Entry], *, unused: set[Entry]) -> bool:
        """Whether it has found a name absent through which its request has come, as the target of a rename
        can be. A repeated walk would have ended there.
        """
        found = {*self.renewed.values(), *self.walked}
        return any(
            self.renewed.get(one.name) == 0 for one in above if not (one in unused or one.inode in found)
        )

    def repeats(self, names: Sequence[Name] = (), outdated: Sequence[Entry] = ()) -> bool:
        """Whether a request for `names` repeats the refused one, and has not used these outdated names."""
        if self.refused_at is None or not (self.absent is None or self.absent in names):
            return False
        later = [
            one for one in outdated if one.change > self.refused_at or (one.inode and not self.is_certain)
        ]
        return all(one.name in self.renewed or one.inode in self.renewed.values() for one in later)


class PathTracker:
    """Checks the requests of calls by path. It uses the kernel's inode numbers."""

    def __init__(self, inodes: MountInodes, host: ValueHost) -> None:
        self._inodes, self._names, self._host = inodes, inodes.names, host
        self._coherence = coherence = inodes.coherence
        self._ageing, self._changed = coherence.ageing, coherence.inodes
        self.calls: dict[int, _Call] = {}
        self._refused: dict[int, int] = inodes.table(REFUSED)  # the threads of repeated calls
        self._renewed: dict[int, Any] = inodes.table("paths.renewed")  # by thread; see `_note_walked`
        self._unknown = Entry((0, b""), 0)  # stands for all names that a crashed daemon has given
        self._all_permissions_until = self._late_walks_until = 0
        self.permission_notices = 0  # on a client: the changes of permissions that its member has reported

    def covers(self, tree: Tree) -> bool:
        """Whether this tree's calls are checked now: it opts in, and other hosts can change it."""
        return tree.checks_paths and not self._coherence.alone

    @property
    def follows_crash(self) -> bool:
        """Whether the kernel may still use names that a crashed daemon has given."""
        return self._unknown.state == OUTDATED

    # --- replies ---

    def given(
        self, name: Name, inode: int, mode: int, timeouts: CacheTimeouts, thread: int = 0
    ) -> CacheTimeouts:
        """Records an entry of a tree that checks paths, and returns its timeouts. `thread` is set for a reply
        to that thread's LOOKUP.
        """
        names, is_directory, call = self._names, stat.S_ISDIR(mode), self.calls.get(thread)
        if self._coherence.alone and not is_directory:
            names.dropped(name)
            return timeouts
        is_revalidated = is_directory and names.directories.get(inode) == name
        entry = names.given(name, inode, is_directory=is_directory)
        is_cached = self._may_cache(name, inode, thread)
        if stat.S_ISLNK(mode):  # the kernel caches its target, so no request would show that a walk used it
            is_cached = False
            if thread:
                call = self._keep(call or _Call(thread))
                call.symlinks = (*(one for one in call.symlinks if one != inode), inode)[-_SYMLINKS_MAX:]
        elif thread and not is_cached:
            for former in names.of(inode):  # the kernel moves a directory's only entry to this name
                if is_directory and former.state == OUTDATED:
                    former.bypassers |= {thread}
        if call is not None and call.refused_at is not None:
            if call.renew(name, inode):  # it must not become outdated before the repeated request
                is_cached, call.renewed_at[inode] = False, self._ageing.changes
            elif is_cached:
                call.renewed.pop(name, None)
            self._note_walked(call, name, inode)
        if not is_cached and entry.wanted_until <= self._ageing.now:
            timeouts = timeouts._replace(entry_timeout_s=0.0)
        if timeouts.entry_timeout_s:
            names.cache(entry)
        if is_directory:
            now_ns = self._host.clock.time_ns()
            if is_revalidated and entry.expires_ns < now_ns:
                entry.expired_until_ns = now_ns
            entry.expires_ns = now_ns + int(timeouts.entry_timeout_s * 1e9)
        return timeouts

    def _note_walked(self, call: _Call, *steps: int | Name) -> None:
        """Adds names and inodes to a repeated call, and leaves its state to a successor."""
        call.walked.update(steps)
        if len(call.walked) <= _WALKED_MAX or call.thread not in self._renewed:
            left = (*call.walked,), (*call.request,), call.is_restarted
            self._renewed[call.thread] = call.renewed, call.absent, *left
        if call.refused_at is None:
            self._refused.pop(call.thread, None)

    def _note_request(self, call: _Call, request: frozenset[int | Name], *, is_restarted: bool) -> None:
        call.request, call.is_restarted = request, is_restarted
        if self.calls.get(call.thread) is call:
            self._note_walked(call)

    def will_check(self, name: Name, inode: int, mode: int, thread: int) -> bool:
        """Whether `given` would record an entry as cached, so that the calls which come through it are
        checked. Any other entry must be current.
        """
        if stat.S_ISLNK(mode) or self._coherence.gives_no_timeouts:
            return False
        return not self._was_refused(thread) and self._may_cache(name, inode, thread)

    def _may_cache(self, name: Name, inode: int, thread: int) -> bool:
        """A name that a repeated call has looked up gets no timeout from other threads either. That call may
        have ended in the kernel, and its thread's next one would pass through the name.
        """
        if self._renewed and any(name in one[0] for other, one in self._renewed.items() if other != thread):
            return False
        return self._names.may_cache(name, inode)

    def keep_inherited(self, name: Name) -> None:
        """Keeps checking a name that a kernel, which cannot expire it, has from the time as a single node."""
        if (entry := self._names.get(name)) is not None and entry.inode and entry.state != OUTDATED:
            self._names.cache(entry, LONG_TICKS)

    def all_permissions_changed(self) -> None:
        """Records that changes of permissions may have been missed."""
        if not self._coherence.alone:
            self._all_permissions_until = self._ageing.now + SHORT_TICKS

    # --- refusals ---

    def _keep(self, call: _Call) -> _Call:
        if (former := self.calls.get(call.thread, call)) is not call:
            self._ageing.drop(former)
        self.calls[call.thread] = call
        self._ageing.keep(call, WALK_TICKS, self._end)
        return call

    def _end(self, call: _Call) -> None:
        del self.calls[call.thread]
        self._refused.pop(call.thread, None)
        self._renewed.pop(call.thread, None)

    def note_refused(self, caller: Caller, name: Name | None = None, *, is_certain: bool = True) -> _Call:
        """Records that a request gets ESTALE, so that its thread's next ones count as the repeated call.
        Unless that `is_certain`, they are still refused for changed names that they have not looked up.
        `name` is set for a LOOKUP.
        """
        call = _Call(caller.pid, refused_at=self._ageing.changes if is_certain else 0, is_certain=is_certain)
        call.refused = frozenset(
            [name, *(self.calls[call.thread].refused if self._was_refused(call.thread) else ())]
        )
        if caller.pid:
            self._refused[caller.pid] = self._ageing.now
            self._renewed.pop(caller.pid, None)
            self._keep(call)
        return call

    async def _refusal(self, caller: Caller, cause: str) -> errors.Stale:
        """Returns the error for a request. A hidden caller's repetition cannot be recognised, so it waits
        here until the cause has aged, and so have the names that become outdated meanwhile.
        """
        tasks, ageing, outdated = self._host.tasks, self._ageing, self._names.outdated
        end = ageing.now + SHORT_TICKS
        if not caller.pid:
            self._coherence.note_hidden_caller()
        while not caller.pid and (ageing.now < end + (SHORT_TICKS if outdated else 0) or ageing.step()):
            await tasks.wait(tasks.event(), SHARED_TIMEOUT_S / 10)
        return errors.Stale(f"another host has changed {cause}")

    def _was_refused(self, thread: int) -> bool:
        return thread in self.calls and self.calls[thread].refused_at is not None

    async def before_walk(self, thread: int) -> None:
        """Lets the invalidations pass that the locks of a thread's refused rename(2) may have held up."""
        if (call := self.calls.get(thread)) is not None and not (call.is_certain or call.has_waited):
            call.has_waited = await self._changed.wait_queued()

    def suspect_refusal(self, caller: Caller, name: Name | None = None) -> None:
        """Records that a call may be repeated, as when the kernel cannot move a directory's entry."""
        if self._was_refused(caller.pid):
            call = self.calls[caller.pid]
            call.has_waited, call.refused = False, call.refused | {name}
        else:
            self.note_refused(caller, name, is_certain=False)

    def is_repeated(self, thread: int, inode: int) -> bool:
        """Whether a thread's request for an inode is known to repeat a refused one."""
        call = self.calls.get(thread)
        return call is not None and call.repeats() and (call.is_certain or inode in call.renewed.values())

    def is_settled(self, thread: int) -> bool:
        """Whether a thread's path is current, provided that this node's state is."""
        return not self._names.outdated and thread not in self.calls

    def may_refuse(self, tree: Tree, caller: Caller, inode: int) -> bool:
        """Whether a request has to go through `call`. If not, its path is known to be current."""
        if not tree.checks_paths or self._coherence.alone:
            return False
        is_current = self.is_settled(caller.pid) and tree.is_current()
        return (
            not is_current or bool(self._names.removed(inode)) or self.doubts_permissions(inode, caller.uid)
        )

    async def call(
        self,
        caller: Caller | None,
        operation: Callable[[], Awaitable[Result]],
        *,
        inode: int | None = None,
        access: int = os.R_OK,
        names: Sequence[Name] = (),
        moves: bool = False,
        removes: bool = False,
        only_reads: bool = False,
    ) -> Result:
        """Runs the final request of a system call that takes a path, after a barrier for that path and
        `inode`. Raises Stale if the path may be outdated, so that the kernel repeats the call.

        The request acts on `inode` and on `names`. `moves` means that the kernel will move its entries for
        `names`, so these must be current too. A request that `only_reads` may be served during an outage.
        `access` has the permission bits that it needs of `inode`. `removes` means that it takes `names`
        from their files.
        """
        reached = [parent for parent, _ in names] if inode is None else [inode, *(each[0] for each in names)]
        tree = self._inodes.locate(reached[0])[0]
        if not only_reads and tree.shows_store:
            await self._coherence.before_change()
        if not self.covers(tree) or caller is None:
            return await operation()
        if not caller.pid:
            self._coherence.note_hidden_caller()
        request = frozenset[int | Name](filter(None, (inode, *names)))
        if (call := self.calls.pop(caller.pid, None)) is not None:
            self._ageing.drop(call)
            has_other_target = call.target and call.target.isdisjoint(self._target(inode, names))
            if inode in call.walked and all(isinstance(one, int) for one in call.target):
                has_other_target = False  # a crash has lost the refused file's name, which may lead here now
            if has_other_target or not call.may_end_with(request):
                call.refused_at = None
            if len(request) > 1 and not call.may_have_restarted(names, self._names.above(reached)):
                call.refused_at, call.renewed = None, {}
        symlinks = call.symlinks if call else ()
        # A repeated walk looks up all that it uses, which is nothing above a working directory.
        is_walked = call and call.request & request and call.renewed and call.repeats(names)
        moved = [entry for entry in map(self._names.get, names) if entry and entry.inode] if moves else []
        checks_permissions = caller.uid and not self._coherence.is_uncached
        notices = self.permission_notices if checks_permissions else None
        while True:
            try:
                outdated = await self._outdated(reached, symlinks, inode, moved, only_reads=only_reads)
                if self.follows_crash:
                    outdated.append(self._unknown)
                if inode and caller.pid:
                    outdated += self._names.removed(inode)
                if checks_permissions:
                    is_doubted = self._has_new_permissions or (removes and not tree.is_remote)
                else:  # each walk gets current modes, but the sticky bit may be judged by a former owner
                    is_doubted = self._is_walk_late(caller) or (removes and self._has_new_permissions)
                if is_doubted and caller.uid:
                    await self._check_permissions(caller, call, inode, access, names, removes=removes)
                    if tree.is_remote:  # a name that has become outdated meanwhile is not sent as cached
                        outdated += await self._outdated(reached, symlinks, None, moved, only_reads=True)
                if outdated and call and call.renewed:
                    unused = self._former_paths(call, [*reached, *symlinks]).difference(moved)
                    outdated = [one for one in outdated if one not in unused]
                    if call.has_missed(self._names.above(reached), unused=unused):
                        call.refused_at = None
                if outdated and not (is_walked or (call and call.repeats(names, outdated))):
                    raise await self._refusal(caller, repr(outdated[0].name[1]))
                if not tree.is_remote:
                    return await operation()
                return await self.with_cached_path([*reached, *symlinks], operation, moved, notices)
            except PathChanged:
                notices = None  # the changes from before this call are recorded now, also those of names
            except errors.Stale:  # also that of the tree, because the kernel repeats a call only once
                if caller.pid not in self.calls:
                    self._note_request(self.note_refused(caller), request, is_restarted=True)
                if inode is not None:
                    self._refused.pop(caller.pid, None)  # a successor must check this request anew
                    await self.expect_open(inode, caller.pid, is_last=True)
                    if caller.pid in self.calls:
                        self._refused[caller.pid] = self._ageing.now
                raise
            except BaseException as error:
                is_left = isinstance(error, LeftToSuccessorError) or not isinstance(error, Exception)
                if is_left and call is not None:  # a successor gets this request, and must not refuse it
                    self._keep(call)
                raise
            finally:
                if call is not None and caller.pid not in self.calls:
                    self._refused.pop(caller.pid, None)
                    self._renewed.pop(caller.pid, None)

    # --- names ---

    async def _outdated(
        self,
        reached: list[int],
        symlinks: Sequence[int] = (),
        read: int | None = None,
        more: Sequence[Entry] = (),
        *,
        only_reads: bool,
    ) -> list[Entry]:
        """Returns the outdated names through which a walk may have reached these inodes, after a barrier for
        its cached names and for the inode `read`. `more` lists further names to check.
        """
        tree, locate = self._inodes.locate(reached[0])[0], self._inodes.locate
        if not symlinks and tree.is_current():  # the names need no barrier
            if read is not None:
                await self._coherence.before_read(tree, locate(read)[1])  # it keeps the read lease
            if not self._names.outdated:
                return []
            return [one for one in (*self._names.above(reached), *more) if one.state == OUTDATED]
        entries = (*self._names.above([*reached, *symlinks]), *more)
        outdated = [one for one in entries if one.state == OUTDATED]  # they may age during the barrier
        if self._coherence.mode != STALE and not tree.is_remote:
            by_tree: dict[Tree, list[Step]] = {} if read is None else {tree: []}
            for parent, name, child in _cached_steps(entries):
                owner, ino = locate(parent)
                by_tree.setdefault(owner, []).append((ino, name, locate(child)[1]))
            for owner, cached in by_tree.items():
                reads = () if read is None or owner is not tree else (locate(read)[1],)
                if not only_reads or self._coherence.reads_wait:
                    barrier = owner.before_path(cached, reads) or self._coherence.barrier()
                    await (self._coherence.for_read(barrier) if only_reads else barrier)
            outdated += [one for one in entries if one.state == OUTDATED]
        return outdated

    def _former_paths(self, call: _Call, reached: list[int]) -> set[Entry]:
        """Returns the names that only lead to inodes which a call has looked up elsewhere."""
        names = self._names
        walked = {name for name, inode in call.renewed.items() if names.directories.get(inode, name) == name}
        return set(names.above(reached)).difference(names.above(reached, walked=walked))

    async def with_cached_path(
        self,
        reached: Sequence[int],
        operation: Callable[[], Awaitable[Result]],
        more: Sequence[Entry] = (),
        notices: int | None = None,
    ) -> Result:
        """Runs a request of a remote tree with `CACHED_PATH` set to the names above these inodes. Records the
        names that the member has found changed, and raises PathChanged then. See also `CHECKED_NOTICES`.
        """
        cached = _cached_steps((*self._names.above(reached), *more))
        token, checked = CACHED_PATH.set(cached), CHECKED_NOTICES.set(notices)
        try:
            return await operation()
        except PathChanged as found:
            for name in found.names:
                self._names.changed(name)
            raise
        finally:
            CACHED_PATH.reset(token)
            CHECKED_NOTICES.reset(checked)

    async def check_absent(self, name: Name, caller: Caller) -> None:
        """Checks a failed LOOKUP. Raises Stale if the walk may have come through an outdated name, and the
        name exists where the path leads now. The kernel does not repeat the last lookup of mkdir(2) and its
        like, so the name must be invalidated before the thread's next call passes for a repetition.
        """
        call = self.calls.get(caller.pid)
        outdated = await self._outdated([name[0]], only_reads=True)
        outdated = [one for one in outdated if caller.pid not in one.bypassers]
        if self.follows_crash:
            outdated.append(self._unknown)
        is_second = call is not None and call.asks_again == name and not call.walked
        is_repeated = call and call.repeats([name], outdated) and not is_second
        if outdated and not is_repeated and await self._exists_elsewhere(name):
            await self._changed.wait_queued()
            await self._renew_modes([name[0]], caller)
            asks_again = not is_second and await self._revalidates_removed(name)
            self.note_refused(caller, name).asks_again = name if asks_again else None
            raise await self._refusal(caller, repr(outdated[0].name[1]))
        # After a refused GETATTR, the first attempt of an open still looks up the name that it would create.
        if call is not None and call.refused_at is not None:
            if call.walked or (call.is_certain and call.denier != name[0]):
                call.renew(name, 0)
            if self.calls.get(caller.pid) is call:
                self._note_walked(call, name)

    async def check_renamed(self, name: Name, inode: int, attr: Attr, caller: Caller) -> bool:
        """Checks a LOOKUP that has found an inode. Raises Stale if its call keeps the file's outdated name
        from being invalidated, since a rename(2) between the two would succeed without any request.
        Returns True if it may have waited.
        """
        names, call = self._names, self.calls.get(caller.pid)
        former = [one for one in names.of(inode) if one.state == OUTDATED and one.name != name]
        is_repeated = call and call.repeats([name], () if name in call.request else former)
        is_known = self._inodes.knows(inode) or (call and name in call.request)  # or was, until its refusal
        is_unknown = self.follows_crash and is_known and stat.S_ISREG(attr.mode)
        is_unknown = is_unknown and (not names.of(inode) or self._host.callers.is_renaming(caller.pid))
        if is_unknown and not (call and call.has_begun_anew(name)):
            if self._host.callers.is_renaming(caller.pid) is not False:  # its source may be an unknown name
                await self._renew_modes([name[0]], caller)
                is_second = bool(call and name in call.request)
                self._note_request(self.note_refused(caller), frozenset([name]), is_restarted=is_second)
                error = await self._refusal(caller, repr(name[1]))
                if not caller.pid:  # if this was a revalidation, its walk goes on after that wait
                    self.all_permissions_changed()
                    self._late_walks_until = self._all_permissions_until
                elif not is_second:
                    self._changed.hold(name[0], caller.pid)  # for `before_getattr`
                raise error
        elif former and stat.S_ISDIR(attr.mode):
            self.suspect_refusal(caller, name)
        elif former and attr.nlink == 1 and not is_repeated:
            for one in former:
                if not one.change and names.get(one.name) is one:  # now it is certain
                    names.outdate(one, self._ageing.next_change())
                    names.invalidate(one.name)
            if self._host.callers.is_renaming(caller.pid) is False:  # its lock would only hold that up
                return False
            if not await self._changed.wait_queued():
                # After an error for a name that it has, the kernel only looks it up anew, with its locks.
                # It can have any name, since it keeps an expired one for longer than its record lasts.
                is_revalidation = not self._was_refused(caller.pid)
                self.suspect_refusal(caller)
                if caller.pid:
                    call = self.calls[caller.pid]
                    if is_revalidation:
                        call.revalidated = frozenset((name, inode))
                    else:
                        call.request = frozenset((name, inode))
                    self._changed.hold(name[0], caller.pid)  # for `before_getattr`
                raise await self._refusal(caller, repr(former[0].name[1]))
            return True
        return False

    async def before_getattr(self, inode: int, thread: int) -> None:
        """Recognises a repeated rename(2) by its check of a directory's mode. For names in the working
        directory, that is the only request before it takes its locks again.
        """
        if self._was_refused(thread) and self._host.callers.is_renaming(thread):
            request = (call := self.calls[thread]).request or call.revalidated
            if not call.walked and any(isinstance(one, tuple) and one[0] == inode for one in request):
                self._note_request(call, request, is_restarted=True)
            await self.before_walk(thread)
        elif thread in self.calls and self.calls[thread].revalidated:  # an unknown caller may take locks too
            await self.before_walk(thread)

    async def check_gone(self, inode: int, caller: Caller) -> Attr | None:
        """Checks a GETATTR of an inode that is gone. Raises Stale, because the name that a walk has used can
        lead to another inode by now. A repetition passes, such as one in a removed directory.

        Directories of keys vanish often, and fstat(2) is not repeated, so these are refused only if their
        path leads elsewhere. Returns the attributes of one that exists again.
        """
        if (call := self.calls.get(caller.pid)) is not None and call.gone == inode:
            return None
        tree, ino = self._inodes.locate(inode)
        if tree.has_keys:
            outdated = [one for one in (*self._names.above([inode]), self._unknown) if one.state == OUTDATED]
            if not (outdated and (own := self._names.of(inode))) or (call and call.repeats((), outdated)):
                return None
            found = await self._look_up(*(name := own[-1].name))
            if found.ino == ino if found else not await self._exists_elsewhere(name):
                return found
        await self._renew_modes([one.name[0] for one in self._names.of(inode)], caller)
        is_walk = self.follows_crash or bool(self._names.above([inode]))  # otherwise it is mostly fstat(2)
        self.note_refused(caller, is_certain=is_walk).gone = inode
        if self._coherence.is_uncached:  # no name can make the repeated call fail, so it need not wait
            raise errors.Stale(f"another host has removed or replaced inode {inode}")
        raise await self._refusal(caller, f"the name of inode {inode}")

    async def _exists_elsewhere(self, name: Name) -> bool:
        """Whether a recorded path to the name's directory now leads to another one that has the name."""
        entries = self._names.above([name[0]], with_dormant=self.follows_crash)
        steps = [(*one.name, one.inode) for one in entries]
        leads_to = {inode: {inode} for step in steps for inode in (step[0], step[2])}
        for parent, part, child in reversed(steps):  # from the top down
            for directory in list(leads_to[parent]):
                if (attr := await self._look_up(directory, part)) is not None:
                    if stat.S_ISLNK(attr.mode):
                        return True  # only the kernel can follow it
                    leads_to[child].add(self._inodes.inode_of(self._inodes.locate(parent)[0], attr.ino))
        for directory in leads_to.get(name[0], set()) - {name[0]}:
            if await self._look_up(directory, name[1]) is not None:
                return True
        return False

    async def _revalidates_removed(self, name: Name) -> bool:
        """Whether the kernel seems to have an entry in a removed directory, since it keeps its file."""
        child = self._names.inode_of(name) or 0
        if not self._inodes.knows(child) or child in self._inodes.open_counts:
            return False
        tree, ino = self._inodes.locate(name[0])
        try:
            return not (await tree.getattr(ino)).nlink
        except (errors.NotFound, errors.Stale):
            return True

    async def _look_up(self, directory: int, name: bytes) -> Attr | None:
        tree, ino = self._inodes.locate(directory)
        try:
            await self._coherence.before_lookup(tree, ino, name)
            return await tree.lookup(ino, name)
        except (errors.NotFound, errors.NotADirectory, errors.Stale):
            return None

    # --- permissions ---

    @property
    def _has_new_permissions(self) -> bool:
        return max(self._changed.permissions_until, self._all_permissions_until) > self._ageing.now

    def _is_walk_late(self, caller: Caller) -> bool:
        """Whether a hidden caller may have passed directories before a refusal that has waited."""
        return not caller.pid and self._late_walks_until > self._ageing.now

    def _permissions_change(self, inode: int) -> int | None:
        """Returns the number of a recent change. 0 stands for one that may have been missed."""
        change = self._changed.new_permissions(inode)
        return 0 if change is None and self._all_permissions_until > self._ageing.now else change

    def doubts_permissions(self, inode: int, uid: int) -> bool:
        """Whether the kernel may have admitted a user to an inode by outdated permissions."""
        if uid and inode in self._changed.unsure_modes:
            return True
        if not (uid and self._has_new_permissions and self.covers(self._inodes.locate(inode)[0])):
            return False
        passed = inode, *(one.name[0] for one in self._names.above([inode]))
        return any(self._permissions_change(one) is not None for one in passed)

    async def check_mode(self, inode: int, access: int, caller: Caller, *, or_owner: bool = False) -> None:
        """Raises AccessDenied for an access that the kernel has allowed by former permissions. It discards
        all attributes during a local write or truncation, so repeating the call would not help. A hidden
        caller counts as having no capabilities, so only a certain change of an open file denies it.
        `or_owner` means that the file's owner needs no permission for this call.
        """
        unsure, is_open = self._changed.unsure_modes, inode in self._inodes.open_counts
        if inode not in unsure or not caller.uid:
            return
        tree, ino = self._inodes.locate(inode)
        is_certain, view = is_open and unsure[inode], self._inodes.view
        if self.covers(tree) and await seems_denied(tree, ino, access, caller, view):
            _, uid, gid = shown_by(view, await tree.getattr(ino))
            if or_owner and caller.uid == uid:
                return
            any_of = CAP_DAC_OVERRIDE | CAP_DAC_READ_SEARCH * (access == os.R_OK) | CAP_FOWNER * or_owner
            overrides = self._host.callers.is_capable(caller.pid, any_of, uid, gid)
            if overrides is None and is_certain:
                overrides = not await seems_denied(tree, ino, access, caller, view, in_any_group=True)
            if overrides is False:
                raise errors.AccessDenied(f"another host has changed the permissions of inode {inode}")
        if not is_open and self._permissions_change(inode) is None:
            unsure.pop(inode, None)

    async def check_touch(self, inode: int, wanted: SetAttr, caller: Caller) -> None:
        """Applies `check_mode` to a change of the times to now. For other times the tree checks the owner."""
        if wanted.size is None and wanted.atime_ns and not chooses_times(wanted, self._host.clock.time_ns()):
            await self.check_mode(inode, os.W_OK, caller, or_owner=True)

    async def _check_permissions(
        self,
        caller: Caller,
        call: _Call | None,
        inode: int | None,
        access: int,
        names: Sequence[Name],
        *,
        removes: bool,
    ) -> None:
        """Raises Stale if recently changed permissions seem to deny a request. Only the kernel can always
        tell: it knows the caller's capabilities, and the directory at which the walk began.

        A repeated call cannot be refused again, although the kernel may have discarded the replies with the
        new permissions. So it is denied here, wherever that is certain.
        """
        repeated = call if call and call.repeats(names) else None
        # The kernel has judged what the walk has looked up, which leaves out the directory at its start.
        # Those above that one do not concern the call.
        judged = {*repeated.renewed.values()} if repeated and repeated.target else set()
        if inode is not None and inode not in judged:
            judged.clear()
        parents = [parent for parent, _ in names]
        wanted = dict.fromkeys(parents, os.W_OK | os.X_OK)
        if len(wanted) > 1:  # a directory's `..` changes when it moves to another one
            wanted |= {one.inode: os.W_OK for one in map(self._names.directory_at, names) if one}
        if inode is not None:
            wanted[inode] = access
        reached = [*wanted, *(call.symlinks if call else ())]
        entries = self._names.above(reached, with_dormant=self._is_walk_late(caller))
        denied = []
        for one, bits in ({entry.name[0]: os.X_OK for entry in entries} | wanted).items():
            if (change := self._permissions_change(one)) is None:
                continue
            if repeated and (judged or change <= repeated.renewed_at.get(one, repeated.refused_at or 0)):
                if one in parents:
                    await self._deny_by_mode(one, os.W_OK | os.X_OK, caller)
                elif repeated.has_searched(one, since=0 if judged and one not in judged else change):
                    await self._deny_by_mode(one, os.X_OK, caller)
                continue
            if await seems_denied(*self._inodes.locate(one), bits, caller, self._inodes.view):
                denied.append(one)
        if removes:
            for name in names:
                if (child := await self._sticky_child(name, caller)) is None:
                    continue
                if repeated:
                    if await self._lacks(CAP_FOWNER, child, caller):
                        raise errors.NotPermitted(f"the sticky bit protects {name[1]!r}")
                # Without timeouts the kernel has a former owner only if it has discarded a reply.
                elif not self._coherence.is_uncached or self._permissions_change(child) is not None:
                    denied += name[0], child
        if not denied:
            return
        error = await self._refusal(caller, f"the permissions of inode {denied[0]}")
        for one in denied:
            await self._drop_mode(one, caller.pid)
        for entry in entries:  # a later call for the same target would pass for the repeated one
            self._names.contend(entry)
        call = self.note_refused(caller)
        call.target, call.removed = self._target(inode, names), frozenset(names if removes else ())
        call.is_restarted = True
        raise error

    async def _deny_by_mode(self, directory: int, bits: int, caller: Caller) -> None:
        any_of = CAP_DAC_OVERRIDE | CAP_DAC_READ_SEARCH * (bits == os.X_OK)
        is_denied = await seems_denied(*self._inodes.locate(directory), bits, caller, self._inodes.view)
        if is_denied and await self._lacks(any_of, directory, caller):
            raise errors.AccessDenied(f"another host has changed the permissions of inode {directory}")

    async def _lacks(self, capabilities: int, inode: int, caller: Caller) -> bool:
        """Whether the caller is known to have none of these capabilities for an inode."""
        tree, ino = self._inodes.locate(inode)
        try:
            _, uid, gid = shown_by(self._inodes.view, await tree.getattr(ino))
        except (errors.NotFound, errors.Stale):
            return False  # the request reports it
        return self._host.callers.is_capable(caller.pid, capabilities, uid, gid) is False

    async def _renew_modes(self, directories: Sequence[int], caller: Caller) -> None:
        """Precedes the refusal of a walk in these directories. The repeated call cannot be refused for the
        permissions that have changed by now, so the kernel must judge it by the new ones.
        """
        if not (caller.uid and caller.pid and self._has_new_permissions):
            return
        symlinks = call.symlinks if (call := self.calls.get(caller.pid)) else ()
        passed = {entry.name[0]: os.X_OK for entry in self._names.above([*directories, *symlinks])}
        for one, bits in (passed | dict.fromkeys(directories, os.W_OK | os.X_OK)).items():
            is_changed = self._permissions_change(one) is not None
            if is_changed and await seems_denied(*self._inodes.locate(one), bits, caller, self._inodes.view):
                await self._drop_mode(one, caller.pid)

    async def _drop_mode(self, inode: int, thread: int) -> None:
        """Makes a repeated walk ask for an inode's mode. No LOOKUP renews the directory at its start."""
        self._changed.hold(inode, thread)
        await self._changed.wait_invalidated(inode)
        self._changed.drop_old_attributes(inode, despite_holds=True)

    async def _sticky_child(self, name: Name, caller: Caller) -> int | None:
        """Returns the inode of a name if the sticky bit protects it from the caller. It does not rely on the
        recorded changes, because the name may lead to another file than the kernel has checked.
        """
        tree, ino = self._inodes.locate(name[0])
        if tree.may_lag(ino):  # under `nowsync`, the barrier of its path may not cover the directory
            await self._coherence.before_lookup(tree, ino, name[1])
        try:
            directory = await tree.getattr(ino)
        except (errors.NotFound, errors.Stale):
            return None  # the request reports it
        if not directory.mode & stat.S_ISVTX or (child := await self._look_up(*name)) is None:
            return None
        owners = (shown_by(self._inodes.view, one).uid for one in (directory, child))
        if LocalUser.of(caller.uid, caller.gid).passes_sticky_bit(directory.mode, *owners):
            return None
        return self._inodes.inode_of(tree, child.ino)

    def _target(self, inode: int | None, names: Sequence[Name]) -> frozenset[int | bytes]:
        """Returns the inode and the last names of a request. Its repetition has at least one of them."""
        found: list[int | bytes] = [name for _, name in names]
        if inode is not None:
            found += (inode, *(one.name[1] for one in self._names.of(inode)))
        return frozenset(found)

    async def before_denial(self, tree: Tree, attr: Attr, caller: Caller, *, may_lag: bool) -> None:
        """Passes a barrier if the kernel may deny a call by the reply to this GETATTR. fstat(2) and walks
        must go on without a majority, so the wait is short and never fails. Raises Stale if the call is an
        open that would be denied by an inode which its path no longer names.
        """
        coherence, tasks, search = self._coherence, self._host.tasks, os.X_OK * stat.S_ISDIR(attr.mode)
        inode, view = self._inodes.inode_of(tree, attr.ino), self._inodes.view

        async def is_denied(bits: int) -> bool:
            is_plain = search or attr.mode & 0o111 or not bits & os.X_OK
            return bits != 0 and (not is_plain or await seems_denied(tree, attr.ino, bits, caller, view))

        async def pass_barrier() -> None:
            with suppress(errors.AspenError):
                if tree.is_remote:
                    await coherence.before_read(tree, attr.ino)
                else:
                    await self._outdated([inode], read=inode, only_reads=True)
            passed.set()

        # Without timeouts each walk must be current by itself, and no LOOKUP renews its first directory.
        may_admit = search and caller.uid and coherence.gives_no_timeouts
        if not coherence.reads_wait or coherence.cut_off or not (may_admit or await is_denied(_EVERY_BIT)):
            return
        is_opening = bool(wanted := self._host.callers.wanted_access(caller.pid))
        if wanted is not None and not (may_admit or await is_denied(wanted | search)):
            return
        if may_lag:
            passed = tasks.event()
            tasks.spawn(pass_barrier)
            await tasks.wait(passed, SHARED_TIMEOUT_S)
        if wanted is None and not (search or inode in self._inodes.open_counts):  # so it is not fstat(2)
            wanted = os.R_OK | os.W_OK
        elif wanted is None and search and await is_denied(os.R_OK):  # nor is this: it could not open it
            wanted = search
        outdated = [one for one in (*self._names.above([inode]), self._unknown) if one.state == OUTDATED]
        is_repeated = self._was_refused(caller.pid)
        if is_repeated and not search and (call := self.calls[caller.pid]).walked:
            own = [one for one in outdated if one.inode == inode]  # a repeated walk has looked its file up
            is_repeated = call.repeats((), own)
        if wanted and outdated and not is_repeated and await is_denied(wanted | search):
            await self._renew_modes([one.name[0] for one in self._names.of(inode)], caller)
            call = self.note_refused(caller, is_certain=is_opening)
            if search:
                call.denier = inode
            else:
                self._note_request(call, frozenset([inode]), is_restarted=True)
            raise await self._refusal(caller, repr(outdated[0].name[1]))

    # --- sizes ---

    async def expect_open(self, inode: int, thread: int, *, is_last: bool = False) -> bool:
        """Prepares a LOOKUP's reply or a refusal. Returns True if the kernel must ask for the attributes
        again before an OPEN. A call that `is_last` cannot be refused for them, and so gets a hold.
        """
        changed, tree = self._changed, self._inodes.locate(inode)[0]
        is_resized = not (tree.has_values or inode in self._names.directories) and changed.is_size_in_doubt(
            inode
        )
        is_last = is_last or not thread or self.is_repeated(thread, inode)
        if not (is_resized or (is_last and changed.new_permissions(inode))):
            return changed.is_held(inode)
        if is_last:
            changed.hold(inode, thread)
            await changed.wait_invalidated(inode)
        changed.expect_getattr(inode, thread)
        return True

    async def check_size(self, inode: int, caller: Caller, *, is_repeated: bool) -> None:
        """Checks an OPEN for reading, after its barrier. Raises Stale if the kernel may have a former size,
        at which sendfile(2) would end without asking.
        """
        changed, thread = self._changed, caller.pid
        is_walked = is_repeated if thread else self._coherence.is_uncached or changed.is_held(inode, 0)
        if not is_walked and changed.is_size_in_doubt(inode, thread):
            error = await self._refusal(caller, f"the size of inode {inode}")
            await self.expect_open(inode, thread, is_last=True)
            raise error
        changed.opened(inode, thread)

    # --- renames by this kernel ---

    async def rename(
        self, targets: dict[Name, Name], caller: Caller | None, run: Callable[[], Awaitable[None]]
    ) -> None:
        """Runs a RENAME, after which the kernel moves its entries from the keys to the values.

        The kernel revalidates an expired entry without its parent's lock, and after ENOENT it would drop the
        moved directory with all mounts in it. So a directory's entry must not be expired while it moves, and
        the threads that have found it expired must have asked by then.
        """
        names, locate = self._names, self._inodes.locate
        tree, moved = locate(next(iter(targets))[0])[0], {new: names.get(old) for old, new in targets.items()}
        if directories := [entry for entry in map(names.directory_at, targets) if entry is not None]:
            self._want_timeouts(tree, directories, caller)
            await self._wait_for_revalidations(directories)
            done = self._host.tasks.event()
            for entry in directories:
                entry.renaming = done
        try:
            await run()
            if directories:  # the LOOKUPs that are queued have begun before this reply
                await self._changed.wait_for_requests()
            names.moved(moved)
        finally:
            for entry in directories:
                entry.renaming = None
                done.set()
        for name in filter(names.is_cached, moved) if self.covers(tree) else ():
            if not tree.entry_is(locate(name[0])[1], name[1], locate(names.inode_of(name) or 0)[1]):
                names.invalidate(name)
                names.changed(name)

    async def _wait_for_revalidations(self, directories: Sequence[Entry]) -> None:
        """Waits until the entries have been valid for a while. Only subdirectories are worth that."""
        tasks, parents = self._host.tasks, self._names.subdirectory_counts
        ends_ns = max(one.expired_until_ns if one.inode in parents else 0 for one in directories) + _RENAME_NS
        if 0 < (left_ns := ends_ns - self._host.clock.time_ns()) <= _RENAME_NS:
            await tasks.wait(tasks.event(), left_ns / 1e9)

    def _want_timeouts(self, tree: Tree, directories: Sequence[Entry], caller: Caller | None) -> None:
        """Raises Stale, once, if an entry is about to expire. The repeated walk gives it a timeout."""
        now, soon_ns = self._ageing.now, self._host.clock.time_ns() + _RENAME_NS
        expires = any(one.wanted_until <= now and 0 < one.expires_ns < soon_ns for one in directories)
        for entry in directories:
            entry.wanted_until = now + SHORT_TICKS
        if expires and caller and self._coherence.timeouts(tree)[0] and not self._was_refused(caller.pid):
            if self.covers(tree):
                self.note_refused(caller)
            raise errors.Stale("the kernel must look this directory up again before it is renamed")

    # --- takeover ---

    def hand_over(self) -> None:
        """Leaves the cached and the outdated names to the daemon's successor, whose pause may be shorter than
        their timeout. Each has its inode, and whether it is one of `keep_inherited`. The calls go with them,
        because the successor must not refuse a repeated one.
        """
        usual = self._ageing.now + WALK_TICKS
        outdated = sorted(self._names.outdated - {self._unknown}, key=lambda one: (one.change, one.name))
        cached = () if self._coherence.alone else self._names.in_state(CACHED)
        names = {one.name: (one.inode, one.ends > usual) for one in (*outdated, *cached)}
        numbers = {(*one.name, one.inode): one.change for one in outdated}
        calls = {
            one.thread: (one.symlinks, one.refused_at, one.renewed, one.absent) for one in self.calls.values()
        }
        self._inodes.table("paths").update({"names": names, "calls": (self._ageing.changes, numbers, calls)})
        self._inodes.table("paths")["follows crash"] = self.follows_crash
        self._inodes.table("paths")["requests"] = {one.thread: (*one.request,) for one in self.calls.values()}

    def take_over(self) -> None:
        """Tracks the names that the previous daemon has left, and finds those that have changed since.
        A crash leaves none, so each path counts as outdated.
        """
        names, left, locate = self._names, self._inodes.table("paths"), self._inodes.locate
        self._ageing.changes, numbers, calls = left.pop("calls", (0, {}, {}))
        requests, walks = left.pop("requests", {}), dict(self._renewed)
        if "names" not in left:
            calls = {thread: ((), 0, *walks.get(thread, ())[:2]) for thread in self._refused}
        if (left.pop("follows crash", False) or "names" not in left) and not self._coherence.is_uncached:
            names.outdate(self._unknown, 0)
        for thread in self._refused.keys() - calls.keys() | {0}:  # release 0.4.0 has recorded hidden callers
            self._refused.pop(thread, None)
        self._renewed.clear()
        for thread in calls.keys() - {0}:
            call = self._keep(_Call(thread, *calls[thread]))
            walked, request, call.is_restarted = walks.get(thread, ())[2:] or ((), (), False)
            call.request = frozenset(requests.get(thread, request))
            self._note_walked(call, *walked)
        self._inodes.table("paths.left").clear()  # of release 0.4.0
        self.all_permissions_changed()
        kept, directories = left.pop("names", {}), dict(names.directories)
        replaced = [
            (step[:2], (step[2], False)) for step in numbers if kept.get(step[:2], (0,))[0] != step[2]
        ]
        for name, (inode, is_long) in (*replaced, *kept.items()):
            entry = names.given(name, inode, is_directory=directories.get(inode) == name)
            entry.expires_ns = 1  # its timeout may end at any moment
            tree, parent = locate(name[0])
            names.cache(entry, LONG_TICKS if is_long else WALK_TICKS)
            # `check_renamed` relies on the invalidation of a changed file's name, which may be unfinished.
            is_changed = numbers.get(step := (*name, inode)) and inode not in directories
            with suppress(errors.AspenError):  # a damaged state: every cache is invalidated after its repair
                if is_changed or not tree.entry_is(parent, name[1], locate(inode)[1]):
                    self._coherence.kernel.invalidate_entry(*name)
                    names.changed(name)
            if step in numbers:  # no invalidation, which would detach mounts inside
                names.contend(entry)
                names.outdate(entry, numbers[step])
        for inode, name in directories.items():
            if names.inode_of(name) != inode:  # an outdated entry that it had replaced has just displaced it
                names.given(name, inode, is_directory=True)


def _cached_steps(entries: Sequence[Entry]) -> list[Step]:
    return [(*one.name, one.inode) for one in entries if one.state == CACHED]
