"""Keeps a system call from acting on an inode that its path no longer named when the call began.

The kernel resolves a path from its cache, and a request names only the inode at which it has arrived. So this
module records the names that the kernel was given. When another node changes a cached one, that name is
*outdated* for a few seconds. A request that may have come through an outdated name is refused with ESTALE,
once: the kernel then looks up the whole path again and repeats the call (`retry_estale` in fs/namei.c).

The rule, its races and its limits are in docs/dev/design/coherence.md, "Calls by path". Invalidations
(`coherence.py`) only shorten the time in which the kernel uses such a name.

Requests are checked as follows:

1. OPEN, OPENDIR, SETATTR of a size without a handle, and each request that makes, removes or renames a name
   collect the recorded names of their inodes and of all directories above. A barrier covers the cached ones
   among them.
2. If one of these names is outdated, the request gets ESTALE. The kernel looks up each part of the path again
   and repeats the call, once. The daemon remembers the thread, and lets its next request pass.
3. A LOOKUP that finds nothing gets ESTALE if its path has an outdated name, and the name exists where that
   path leads now. Two lookups pass. One is that of a thread which has looked up the directory's new name. The
   other is the last lookup of mkdir(2) and its like, which the kernel would not repeat: the request that
   follows it gets ESTALE instead. A daemon that is root recognises it in `/proc/PID/stack`.
4. The kernel checks permissions against its cache too. If another host has just changed those of an inode of
   step 1, and they seem to deny the request, it gets ESTALE as well. The kernel then decides anew.
   The same holds for a removal or a rename that the sticky bit seems to forbid.
"""

import os
import stat
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, TypeVar

from aspenfs import errors
from aspenfs.host.local_user import LocalUser
from aspenfs.vfs.coherence import LONGEST_TIMEOUT_S, SHARED_TIMEOUT_S, STALE, CacheTimeouts, Coherence
from aspenfs.vfs.directory_moves import Name
from aspenfs.vfs.directory_names import DirectoryNames
from aspenfs.vfs.inodes import ROOT_INODE, MountInodes
from aspenfs.vfs.permissions import seems_denied
from aspenfs.vfs.processes import is_making_name
from aspenfs.vfs.tree import Attr, Caller, PathChanged, Step, Tree

Result = TypeVar("Result")

NAME_TICKS: Final = 6  # a name is recorded for longer than a walk can wait for a majority
_INHERITED_TICKS: Final = int(LONGEST_TIMEOUT_S / SHARED_TIMEOUT_S)
_SYMLINKS_MAX: Final = 40  # in one path (MAXSYMLINKS in linux/namei.h)
_UNKNOWN: Final[Step] = (0, b"", 0)  # stands for all names that a crashed daemon has given
_ANY_INODE: Final = 0

# While a request runs on a remote tree: the cached names through which its call may have come, with the
# kernel's inode numbers. The member checks them together with the request, which saves a round trip.
CACHED_PATH: Final[ContextVar[Sequence[Step]]] = ContextVar("cached_path", default=())
# Likewise the count of `permission_notices` by which its permissions were checked, or None if they are
# current. The member refuses the request if it has sent more by the end of its barrier.
CHECKED_NOTICES: Final[ContextVar[int | None]] = ContextVar("checked_notices", default=None)


@dataclass(slots=True)
class _Names:
    """The names that the kernel was given in one period."""

    of_inode: dict[int, set[Name]] = field(default_factory=dict)
    inodes: dict[Name, int] = field(default_factory=dict)
    cached: set[Name] = field(default_factory=set)  # given with a timeout, and not changed since
    contended: set[Name] = field(default_factory=set)  # changed by other nodes, and so given without one


@dataclass(slots=True)
class _Thread:
    """The tracked state of the system call that a thread is in. The kernel does not report where a
    call ends.
    """

    tick: int
    symlinks: tuple[int, ...] = ()  # that it has looked up
    refused_at: int | None = None  # if it is repeating a call: the number of the last change before that
    renewed: dict[Name, int] = field(default_factory=dict)  # what it has looked up since; 0: absent
    absent: Name | None = None  # the last of these, if it did not exist: only making it can follow
    # After a refusal for permissions: what the request acted on. The repeated call mostly ends with EACCES in
    # the kernel, so the next request may belong to another one.
    target: frozenset[int | bytes] = frozenset()
    removed: frozenset[Name] = frozenset()  # by that request; its repetition looks these names up last
    gone: int = 0  # the inode for which `check_gone` has refused the call

    def has_ended_before(self, name: Name) -> bool:
        """Whether the walk of the repeated call is complete, so that this lookup belongs to another call."""
        if self.removed and name not in self.removed and self.removed <= self.renewed.keys():
            return True
        return self.absent not in (None, name)


def _cached(period: _Names) -> Iterator[tuple[Name, int]]:
    return ((name, period.inodes[name]) for name in period.cached)


class PathTracker:
    """Tracks the names in the kernel's cache, and refuses requests that may have come through an outdated
    one. It uses the kernel's inode numbers, and is idle on a single node.
    """

    def __init__(self, inodes: MountInodes, coherence: Coherence) -> None:
        self._inodes, self._coherence = inodes, coherence
        self.directories = DirectoryNames(inodes)
        self._periods = [_Names(), _Names()]  # this one, the last, and perhaps that of `keep_inherited`
        self._outdated: dict[Step, tuple[int, int]] = {}  # -> the number of the change, and its tick
        self._new_permissions: dict[int, tuple[int, int]] = {}  # the same, by inode
        self._bypassed: dict[Step, set[int]] = {}  # outdated name -> threads that have used the new one
        self._threads: dict[int, _Thread] = {}
        # Thread -> tick of its ESTALE, until the repeated call ends. A successor must not refuse that again.
        self._refused: dict[int, int] = inodes.table("paths.refused")
        self._changes = self._ticks = self._period_began = self._inherited_until = 0
        self.permission_notices = 0  # on a client: the changes of permissions that its member has reported

    def covers(self, tree: Tree) -> bool:
        """Whether this tree's names are tracked now: it opts in, and the node is in a cluster."""
        return tree.checks_paths and not self._coherence.alone

    # --- what the kernel caches ---

    def given(
        self, name: Name, inode: int, mode: int, timeouts: CacheTimeouts, thread: int | None = None
    ) -> CacheTimeouts:
        """Records an entry that is sent to the kernel, and returns its timeouts. `thread` is set for a reply
        to that thread's LOOKUP.

        A name is not cached if other nodes keep changing it, or if it is part of a repeated walk. So it
        cannot become outdated between a refusal and the repeated call. Nor is a symbolic link cached: the
        kernel caches its target, so no request would show that a walk has used it.
        """
        now = self._record(name, inode)
        self.directories.given(name, inode, is_directory=stat.S_ISDIR(mode))
        is_cached = name not in now.contended and name not in self._periods[1].contended
        if stat.S_ISLNK(mode):
            is_cached = False
            if thread is not None:
                self._note_symlink(inode, thread)
        elif self._outdated and stat.S_ISDIR(mode):
            # The kernel moves a directory's only entry to this name, so this thread cannot use a former one
            # again. Without a timeout, each other thread that comes this way shows itself too.
            for step in self._outdated_names(inode):
                is_cached = False
                if thread:
                    self._bypassed.setdefault(step, set()).add(thread)
        state = None if thread is None else self._threads.get(thread)
        if state is not None and state.refused_at is not None:
            if state.has_ended_before(name):
                state.refused_at = None
            elif state.renewed.get(name) != inode:
                state.renewed[name] = inode
                is_cached = False
            elif is_cached:
                del state.renewed[name]
            state.absent = None
        if not is_cached:
            return timeouts._replace(entry_timeout_s=0.0)
        if timeouts.entry_timeout_s:
            now.cached.add(name)
        return timeouts

    def will_check(self, name: Name, inode: int, mode: int, thread: int) -> bool:
        """Whether `given` would record an entry as cached, so that the calls which come through it are
        checked. Any other entry must be current.
        """
        state = self._threads.get(thread)
        if stat.S_ISLNK(mode) or (state is not None and state.refused_at is not None):
            return False
        is_contended = name in self._periods[0].contended or name in self._periods[1].contended
        return not (is_contended or (self._outdated and self._outdated_names(inode)))

    def _outdated_names(self, inode: int) -> list[Step]:
        steps = ((*name, inode) for period in self._periods for name in period.of_inode.get(inode, ()))
        return [step for step in steps if step in self._outdated]

    def _note_symlink(self, inode: int, thread: int) -> None:
        """Records that a thread has looked up a symbolic link, so that its next request also checks the path
        to that link.
        """
        state = self._threads.setdefault(thread, _Thread(self._ticks))
        state.tick = self._ticks
        if inode not in state.symlinks:
            state.symlinks = (*state.symlinks[1 - _SYMLINKS_MAX :], inode)

    def entry_of(self, name: Name) -> int | None:
        """Returns the inode that the kernel last received for a name, or None."""
        for period in self._periods:
            if name in period.inodes:
                return period.inodes[name]
        return None

    def is_cached(self, name: Name) -> bool:
        """Whether the kernel was given a timeout for a name, and the name has not changed since."""
        periods = self._periods
        return name in periods[0].cached or name in periods[1].cached or name in periods[-1].cached

    def moved(self, name: Name, inode: int | None, *, is_cached: bool) -> None:
        """Records that the kernel is about to move its entry for `inode` (None: no entry) to this name,
        keeping its timeout if `is_cached`. Invalidates the name if another node has already changed it.
        """
        self.removed(name)
        if inode is not None:
            now = self._record(name, inode)
            if not is_cached:
                return
            now.cached.add(name)
            tree, parent = self._inodes.locate(name[0])
            if not tree.entry_is(parent, name[1], self._inodes.locate(inode)[1]):
                self._coherence.entry_changed(*name, None)
                self.changed(name)

    def _record(self, name: Name, inode: int) -> _Names:
        now = self._periods[0]
        now.inodes[name] = inode
        if inode in now.of_inode:
            now.of_inode[inode].add(name)
        else:
            now.of_inode[inode] = {name}
        return now

    def removed(self, name: Name) -> None:
        """Records that the kernel has dropped a name from its cache."""
        for period in self._periods:
            period.cached.discard(name)

    def changed(self, name: Name) -> None:
        """Records that another node has changed a name, and marks it as outdated if the kernel has
        it cached.
        """
        inode = self.entry_of(name)
        if inode is None:
            return
        self._periods[0].contended.add(name)
        if self.is_cached(name):
            self.removed(name)
            self._changes += 1
            self._outdated[(*name, inode)] = self._changes, self._ticks
            self._bypassed.pop((*name, inode), None)

    def all_changed(self, directory: int | None = None) -> None:
        """Marks every cached name as outdated, or those in one directory."""
        for name in [name for period in self._periods for name in period.cached]:
            if directory in (None, name[0]):
                self.changed(name)

    def permissions_changed(self, inode: int) -> None:
        """Records that the mode, owner or ACL of an inode has changed, and not through this kernel."""
        self._changes += 1
        self._new_permissions[inode] = self._changes, self._ticks

    def all_permissions_changed(self) -> None:
        """Records that such changes may have been missed. Where mount options replace the owners, that would
        refuse every call, so it is left to the invalidations.
        """
        if self._inodes.owners_shown and not self._coherence.alone:
            self._new_permissions[_ANY_INODE] = 0, self._ticks  # 0: no repeated call is refused for it

    def keep_inherited(self) -> None:
        """Tracks the names of the period that begins now for the long timeout of a single node. For kernels
        that cannot expire the names which they cached before other nodes joined.
        """
        self._periods[2:] = self._periods[:1]
        self._period_began, self._inherited_until = self._ticks, self._ticks + _INHERITED_TICKS

    def tick(self) -> None:
        """Ages the records of names and threads. Call it at intervals longer than SHARED_TIMEOUT_S."""
        self._ticks = now = self._ticks + 1
        self.directories.prune()
        self._outdated = {step: change for step, change in self._outdated.items() if change[1] >= now - 1}
        self._new_permissions = {key: one for key, one in self._new_permissions.items() if one[1] >= now - 1}
        self._bypassed = {step: pids for step, pids in self._bypassed.items() if step in self._outdated}
        self._threads = {pid: state for pid, state in self._threads.items() if state.tick >= now - NAME_TICKS}
        for pid in [pid for pid, tick in self._refused.items() if tick < now - NAME_TICKS]:
            del self._refused[pid]
        if now - self._period_began >= NAME_TICKS:
            self._periods[:2] = _Names(), self._periods[0]
            self._period_began = now
            self.directories.moves.tick()
        if now >= self._inherited_until:
            del self._periods[2:]

    def hand_over(self) -> None:
        """Leaves the cached and the outdated names to the daemon's successor, whose pause may be shorter than
        their timeout. Each has its inode, and whether it is one of `keep_inherited`. The threads go with
        them, because the successor must not refuse the repetition of a refused call.
        """
        names = {name: (inode, False) for period in self._periods[1::-1] for name, inode in _cached(period)}
        names |= {name: (inode, True) for period in self._periods[2:] for name, inode in _cached(period)}
        names |= {step[:2]: (step[2], False) for step in self._outdated if step != _UNKNOWN}
        numbers = {step: number for step, (number, _) in self._outdated.items()}
        threads = {
            pid: (one.symlinks, one.refused_at, one.renewed, one.absent) for pid, one in self._threads.items()
        }
        self._inodes.table("paths")["names"] = names
        self._inodes.table("paths")["calls"] = self._changes, numbers, threads

    def take_over(self) -> None:
        """Tracks the names that the previous daemon has left, and finds those that have changed since.
        A crash leaves none, so all names that this daemon has not given count as outdated.
        """
        if "names" not in self._inodes.table("paths"):
            self._outdated[_UNKNOWN] = 0, self._ticks
        self.all_permissions_changed()
        names = self._inodes.table("paths").pop("names", {})
        self._changes, numbers, threads = self._inodes.table("paths").pop("calls", (0, {}, {}))
        self._threads = {pid: _Thread(self._ticks, *fields) for pid, fields in threads.items()}
        for pid in list(self._refused):
            self._refused[pid] = self._ticks
            if _UNKNOWN in self._outdated:
                self._threads[pid] = _Thread(self._ticks, refused_at=0)
        if any(is_long for _, is_long in names.values()):
            self.keep_inherited()
        for name, (inode, _) in names.items():
            tree, parent = self._inodes.locate(name[0])
            self._record(name, inode).cached.add(name)
            with suppress(errors.AspenError):  # a damaged state: every cache is invalidated after its repair
                if not tree.entry_is(parent, name[1], self._inodes.locate(inode)[1]):
                    self._coherence.kernel.invalidate_entry(*name)
                    self.changed(name)
            if (step := (*name, inode)) in numbers:  # no invalidation, which would detach mounts inside
                self.changed(name)
                self._outdated[step] = numbers[step], self._ticks

    # --- calls ---

    def is_settled(self, thread: int) -> bool:
        """Whether a thread's path is current, provided that this node's state is."""
        return not self._outdated and thread not in self._threads

    def doubts_permissions(self, inode: int, uid: int) -> bool:
        """Whether the kernel may have admitted a user to an inode by outdated permissions."""
        if not (uid and (changed := self._new_permissions)) or not self.covers(self._inodes.locate(inode)[0]):
            return False
        return not changed.keys().isdisjoint((_ANY_INODE, inode, *(step[0] for step in self._steps([inode]))))

    def may_refuse(self, tree: Tree, caller: Caller, inode: int) -> bool:
        """Whether a request has to go through `call`. If not, its path is known to be current."""
        if not tree.checks_paths or self._coherence.alone:
            return False
        if self._new_permissions and self.doubts_permissions(inode, caller.uid):
            return True
        return bool(self._outdated) or caller.pid in self._threads or not tree.is_current()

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
        # Threads of a pid namespace that the daemon cannot see all have the number 0, and share one state.
        state = self._threads.pop(caller.pid, None) if caller.pid else self._threads.get(0)
        moved = [(*name, child) for name in names if (child := self.entry_of(name))] if moves else []
        if state is not None and state.target and state.target.isdisjoint(self._target(inode, names)):
            state.refused_at = None
        notices = self.permission_notices if caller.uid else None
        while True:
            outdated = await self._outdated_steps(reached, state, inode, moved, only_reads=only_reads)
            if _UNKNOWN in self._outdated and not self._has_whole_paths(tree, reached):
                outdated.append(_UNKNOWN)
            if caller.uid and (self._new_permissions or (removes and not tree.is_remote)):
                await self._check_permissions(caller, state, inode, access, names, removes=removes)
            try:
                if outdated and not self._is_renewed(state, outdated, names):
                    raise errors.Stale(f"another host has changed {outdated[0][1]!r}")
                if not tree.is_remote:
                    return await operation()
                symlinks = state.symlinks if state else ()
                return await self.with_cached_path([*reached, *symlinks], operation, moved, notices)
            except PathChanged:
                notices = None  # the changes from before this call are recorded now, also those of names
            except errors.Stale:  # also that of the tree, because the kernel repeats a call only once
                self.note_refused(caller)
                raise
            finally:
                if caller.pid in self._refused and caller.pid not in self._threads:
                    del self._refused[caller.pid]

    async def _check_permissions(
        self,
        caller: Caller,
        state: _Thread | None,
        inode: int | None,
        access: int,
        names: Sequence[Name],
        *,
        removes: bool,
    ) -> None:
        """Raises Stale if recently changed permissions seem to deny a request. Only the kernel can tell: it
        knows the caller's capabilities, and the directory at which the walk began.
        """
        repeated = state if self._is_renewed(state, (), names) else None
        if repeated and repeated.target:
            return
        wanted = {parent: os.W_OK | os.X_OK for parent, _ in names}
        if inode is not None:
            wanted[inode] = access
        steps = self._steps([*wanted, *(state.symlinks if state else ())])
        denied = []
        for one, bits in ({step[0]: os.X_OK for step in steps} | wanted).items():
            if (change := self._new_permissions.get(one) or self._new_permissions.get(_ANY_INODE)) is None:
                continue
            if repeated and (change[0] <= (repeated.refused_at or 0) or one in repeated.renewed.values()):
                continue
            if not self._inodes.owners_shown or await seems_denied(*self._inodes.locate(one), bits, caller):
                denied.append(one)
        if removes and not repeated and self._inodes.owners_shown:
            for name in names:
                if (child := await self._sticky_child(name, caller)) is not None:
                    denied += name[0], child
        if not denied:
            return
        for one in denied:  # no LOOKUP renews the directory at which a walk begins
            await self._coherence.wait_invalidated(one)
            self._coherence.drop_old_attributes(one)
        # A later call for the same target would pass for the repeated one, so it must look its path up too.
        self._periods[0].contended.update(step[:2] for step in steps)
        self.note_refused(caller)
        if caller.pid:
            self._threads[caller.pid].target = self._target(inode, names)
            self._threads[caller.pid].removed = frozenset(names if removes else ())
        raise errors.Stale(f"another host has changed the permissions of inode {denied[0]}")

    async def _sticky_child(self, name: Name, caller: Caller) -> int | None:
        """Returns the inode of a name if the sticky bit protects it from the caller. It does not rely on the
        recorded changes, because the name may lead to another file than the kernel has checked.
        """
        tree, ino = self._inodes.locate(name[0])
        try:
            directory = await tree.getattr(ino)
        except (errors.NotFound, errors.Stale):
            return None  # the request reports it
        if not directory.mode & stat.S_ISVTX or (child := await self._look_up(*name)) is None:
            return None
        if LocalUser.of(caller.uid, caller.gid).passes_sticky_bit(directory.mode, directory.uid, child.uid):
            return None
        return self._inodes.inode_of(tree, child.ino)

    def _target(self, inode: int | None, names: Sequence[Name]) -> frozenset[int | bytes]:
        """Returns the inode and the last names of a request. Its repetition has at least one of them."""
        found: list[int | bytes] = [name for _, name in names]
        if inode is not None:
            found += (inode, *(name for each in self._periods for _, name in each.of_inode.get(inode, ())))
        return frozenset(found)

    async def with_cached_path(
        self,
        reached: Sequence[int],
        operation: Callable[[], Awaitable[Result]],
        more: Sequence[Step] = (),
        notices: int | None = None,
    ) -> Result:
        """Runs a request of a remote tree with `CACHED_PATH` set to the names above these inodes. Records the
        names that the member has found changed, and raises PathChanged then. See also `CHECKED_NOTICES`.
        """
        steps = (*self._steps(reached), *more)
        cached = [step for step in steps if self.is_cached(step[:2]) and self.entry_of(step[:2]) == step[2]]
        token, checked = CACHED_PATH.set(cached), CHECKED_NOTICES.set(notices)
        try:
            return await operation()
        except PathChanged as found:
            for name in found.names:
                self.changed(name)
            raise
        finally:
            CACHED_PATH.reset(token)
            CHECKED_NOTICES.reset(checked)

    async def check_absent(self, name: Name, caller: Caller) -> None:
        """Checks a failed LOOKUP. Raises Stale if the walk may have come through an outdated name, and the
        name exists where the path leads now.

        mkdir(2) and similar calls do not repeat their last lookup, so it passes; their next request is
        checked instead. The other conditions keep ESTALE rare where such a lookup cannot be recognised.
        """
        state = self._threads.get(caller.pid)
        outdated = await self._outdated_steps([name[0]], None, None, only_reads=True)
        outdated = [step for step in outdated if caller.pid not in self._bypassed.get(step, ())]
        if (
            outdated
            and not self._is_renewed(state, outdated, [name])
            and await self._exists_elsewhere(name)
            and not is_making_name(caller.pid)
        ):
            self.note_refused(caller)
            raise errors.Stale(f"another host has replaced {outdated[0][1]!r}")
        if state is not None and state.refused_at is not None and caller.pid:
            if state.absent in (None, name):
                state.absent, state.renewed[name] = name, 0
            else:
                state.refused_at = None

    def check_gone(self, inode: int, caller: Caller) -> None:
        """Checks a GETATTR of an inode that is gone. Raises Stale if the walk may have used a cached name,
        which can lead to another inode by now. A repetition passes, such as one in a removed directory.
        """
        if (state := self._threads.get(caller.pid)) is not None and state.gone == inode:
            return
        steps = self._steps([inode])
        if any(step in self._outdated or self.is_cached(step[:2]) for step in (_UNKNOWN, *steps)):
            self.note_refused(caller)
            self._threads[caller.pid].gone = inode
            raise errors.Stale(f"another host has removed or replaced inode {inode}")

    def note_refused(self, caller: Caller) -> None:
        """Records that the caller's request gets ESTALE, so that its next requests count as the repeated
        call.
        """
        self._threads[caller.pid] = _Thread(self._ticks, refused_at=self._changes)
        self._refused[caller.pid] = self._ticks

    def _is_renewed(self, state: _Thread | None, outdated: Sequence[Step], names: Sequence[Name]) -> bool:
        """Whether a request repeats a refused call, and its walk has not used these outdated names."""
        if state is None or state.refused_at is None or not (state.absent is None or state.absent in names):
            return False
        later = [step for step in outdated if self._outdated.get(step, (0,))[0] > state.refused_at]
        return all(step[:2] in state.renewed or step[2] in state.renewed.values() for step in later)

    async def _outdated_steps(
        self,
        reached: list[int],
        state: _Thread | None,
        read: int | None,
        more: Sequence[Step] = (),
        *,
        only_reads: bool,
    ) -> list[Step]:
        """Returns the outdated names through which a walk may have reached these inodes, after a barrier for
        its cached names and for the inode `read`. `more` lists further names to check.
        """
        tree, locate = self._inodes.locate(reached[0])[0], self._inodes.locate
        if (state is None or not state.symlinks) and tree.is_current():  # the names need no barrier
            if read is not None:
                await self._coherence.before_read(tree, locate(read)[1])  # it keeps the read lease
            if not self._outdated:
                return []
            return [step for step in (*self._steps(reached), *more) if step in self._outdated]
        steps = self._steps(reached if state is None else [*reached, *state.symlinks])
        steps += more
        outdated = [step for step in steps if step in self._outdated] if self._outdated else []
        if self._coherence.mode != STALE and not tree.is_remote:
            by_tree: dict[Tree, list[Step]] = {} if read is None else {tree: []}
            for parent, name, child in steps:
                if self.is_cached((parent, name)):
                    owner, ino = locate(parent)
                    by_tree.setdefault(owner, []).append((ino, name, locate(child)[1]))
            for owner, cached in by_tree.items():
                reads = () if read is None or owner is not tree else (locate(read)[1],)
                if not only_reads or self._coherence.reads_wait:
                    barrier = owner.before_path(cached, reads) or self._coherence.barrier()
                    await (self._coherence.for_read(barrier) if only_reads else barrier)
        if self._outdated:
            outdated += [step for step in steps if step in self._outdated]
        return outdated

    def _steps(self, inodes: Sequence[int]) -> list[Step]:
        """Returns the recorded names of these inodes and of all their ancestor directories."""
        steps: list[Step] = []
        seen = set(inodes)
        queue = list(seen)
        for inode in queue:
            names: set[Name] | None = None
            for period in self._periods:
                if (some := period.of_inode.get(inode)) is not None:
                    names = some if names is None else names | some
            for parent, name in names or ():
                steps.append((parent, name, inode))
                if parent not in seen:
                    seen.add(parent)
                    queue.append(parent)
        return steps

    def _has_whole_paths(self, tree: Tree, inodes: Sequence[int]) -> bool:
        """Whether recorded names lead from the tree's root to each of these inodes."""
        steps = self._steps(inodes)
        named = {ROOT_INODE, self._inodes.inode_of(tree, tree.root), *(step[2] for step in steps)}
        return named >= {*inodes, *(step[0] for step in steps)}

    async def _exists_elsewhere(self, name: Name) -> bool:
        """Whether a recorded path to the name's directory now leads to another one that has the name."""
        steps = self._steps([name[0]])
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

    async def _look_up(self, directory: int, name: bytes) -> Attr | None:
        tree, ino = self._inodes.locate(directory)
        try:
            await self._coherence.before_lookup(tree, ino, name)
            return await tree.lookup(ino, name)
        except (errors.NotFound, errors.NotADirectory, errors.Stale):
            return None
