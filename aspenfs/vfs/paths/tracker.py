"""Keeps a system call from acting on a name, a permission or a size that was outdated when the call began.

The kernel resolves a path from its cache, and a request names only the inode at which it has arrived. A
request that may have relied on something outdated is refused with ESTALE, once: the kernel then looks up the
whole path again and repeats the call (`retry_estale` in fs/namei.c).

For example, another host runs `mv new config`, and this kernel opens the inode that `config` had before.
`PathTracker.call` finds the name outdated, and the repeated open(2) gets the new file.
docs/dev/design/coherence.md, "Calls by path", has all rules. The scenarios that the comments in this
package name are in tests/coherence/scenarios/paths/.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.ageing import LONG_TICKS, WALK_TICKS
from aspenfs.vfs.kernel.names import CACHED, OUTDATED, Entry, Name
from aspenfs.vfs.paths.calls import PathCall, Refusals, Subjects
from aspenfs.vfs.paths.outdated import OutdatedNames
from aspenfs.vfs.paths.permissions import PermissionChecks
from aspenfs.vfs.paths.renames import KernelRenames
from aspenfs.vfs.paths.walks import WalkChecks
from aspenfs.vfs.records import CallRecord
from aspenfs.vfs.tree import Caller, PathChanged, Step, Tree
from aspenfs.vfs.values.host import ValueHost
from aspenfs.vfs.values.whole_values import LeftToSuccessorError


class _SavedName(NamedTuple):
    """A name that a daemon leaves to its successor. The ledger stores it as a plain pair."""

    inode: int
    has_long_timeout: bool  # see `keep_inherited`


@dataclass(slots=True, eq=False)
class _FinalRequest:
    """The arguments of `PathTracker.call`, and what was known of the walk before the path's barrier."""

    caller: Caller
    tree: Tree
    inode: int | None
    access: int
    names: Sequence[Name]
    removes: bool
    only_reads: bool
    reached: list[int]  # the walk has arrived at these: `inode`, and the directories of `names`
    subjects: Subjects  # `inode` and `names` identify the request if it is repeated
    checks_permissions: bool  # the caller is not root, and the kernel may have judged it by cached modes
    moved_entries: Sequence[Entry] = ()  # the kernel will move these entries after the reply
    call: PathCall | None = None  # a thread has a record after a refusal or a symbolic link
    symlinks: tuple[int, ...] = ()
    has_fresh_walk: bool = False  # it repeats a refused request, and its path was looked up anew


class PathTracker:
    """Checks the final request of each call by path. It uses the kernel's inode numbers."""

    def __init__(self, inodes: MountInodes, host: ValueHost) -> None:
        self._inodes = inodes
        self._names = inodes.names
        self._coherence = inodes.coherence
        self._ageing = inodes.coherence.ageing
        self._changed_inodes = inodes.coherence.inodes
        self.refusals = Refusals(inodes, host)
        self.outdated = OutdatedNames(inodes)
        self.permissions = PermissionChecks(inodes, host, self.refusals, self.outdated)
        self.walks = WalkChecks(inodes, host, self.refusals, self.outdated, self.permissions)
        self.renames = KernelRenames(inodes, host, self.refusals)
        self.calls = self.refusals.calls
        self.covers = inodes.coherence.checks_paths  # returns whether the paths of a tree are checked
        self.permission_notices = 0  # a client counts the changes of permissions that its member reports

    def has_current_path(self, thread: int) -> bool:
        """Whether a thread's path is current, provided that this node's state is."""
        return not self._names.outdated and thread not in self.calls

    def may_refuse(self, tree: Tree, caller: Caller, inode: int) -> bool:
        """Whether a request has to go through `call`. If not, its path is known to be current."""
        if not tree.checks_paths or self._coherence.alone:
            return False
        is_current = self.has_current_path(caller.pid) and tree.is_current()
        return (
            not is_current
            or bool(self._names.removed(inode))
            or self.permissions.may_be_outdated(inode, caller.uid)
        )

    async def call[Result](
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

        The kernel repeats a call only once, so a second ESTALE would reach the program. The steps are:

        1. `_resume_call` decides whether the request repeats one that was refused.
        2. `_check_path` passes the barrier, and refuses the request for outdated names or permissions.
        3. The operation runs. If it or the check raises Stale, `_expect_repetition` records that.
        """
        reached = [parent for parent, _ in names]
        if inode is not None:
            reached.insert(0, inode)
        tree = self._inodes.locate(reached[0])[0]
        if not only_reads and tree.shows_store:
            await self._coherence.before_change()
        if not self.covers(tree) or caller is None:
            return await operation()
        if not caller.pid:
            self._coherence.note_hidden_caller()
        subjects: Subjects = frozenset(filter(None, (inode, *names)))
        checks_permissions = caller.uid != 0 and not self._coherence.is_uncached
        request = _FinalRequest(
            caller, tree, inode, access, names, removes, only_reads, reached, subjects, checks_permissions
        )
        if caller.pid in self.calls:
            self._resume_call(request)
        if moves:
            request.moved_entries = [entry for entry in map(self._names.get, names) if entry and entry.inode]
        return await self._run_checked(request, operation)

    def _resume_call(self, request: _FinalRequest) -> None:
        """Moves the thread's record from `calls` to its request. The ledger keeps it until that has run."""
        call = self.calls.pop(request.caller.pid)
        self._ageing.drop(call)
        self._finish_if_unrelated(call, request)
        request.call = call
        request.symlinks = call.symlinks
        # A repeated walk looks up all that it uses, which is nothing above a working directory. So a name up
        # there that becomes outdated meanwhile, as at a client's reconnection, must not refuse it again.
        is_same_request = not call.subjects.isdisjoint(request.subjects)
        request.has_fresh_walk = (
            is_same_request and bool(call.looked_up) and call.is_repetition(request.names)
        )

    async def _run_checked[Result](
        self, request: _FinalRequest, operation: Callable[[], Awaitable[Result]]
    ) -> Result:
        """Checks and runs a request. A client has no barrier of its own: it sends the cached path with the
        request, and checks again if its member reports a change.
        """
        call = request.call
        thread = request.caller.pid
        notices = self.permission_notices if request.checks_permissions else None
        while True:
            try:
                await self._check_path(request)
                if not request.tree.is_remote:
                    return await operation()
                reached = [*request.reached, *request.symlinks]
                return await self.outdated.with_cached_path(
                    reached, operation, request.moved_entries, notices
                )
            except PathChanged:
                # The member has not run the request. The changes of names and permissions from before this
                # call are recorded now, so later notices need not send it back again.
                notices = None
            except errors.Stale:  # a refusal by the tree also uses up the one repetition
                await self._expect_repetition(request)
                raise
            except BaseException as error:
                is_cancelled = not isinstance(error, Exception)
                goes_to_successor = is_cancelled or isinstance(error, LeftToSuccessorError)
                if goes_to_successor and call is not None:  # the successor must not refuse it again
                    self.refusals.track(call)
                raise
            finally:
                if call is not None and thread not in self.calls:
                    self.refusals.remove_from_ledger(thread)

    async def _check_path(self, request: _FinalRequest) -> None:
        """Raises Stale if the walk may have used an outdated name (scenario `outdated_name`), or former
        permissions (scenario `new_permissions`).
        """
        caller = request.caller
        inode = request.inode
        outdated = await self.outdated.find(
            request.reached, request.symlinks, inode, request.moved_entries, only_reads=request.only_reads
        )
        if self.outdated.follows_crash:
            # The records of the kernel's names were lost with the daemon (scenario `after_crash`).
            outdated.append(self.outdated.unknown)
        if inode and caller.pid:
            # Another thread has replaced the file, and other hosts see that before this kernel has moved its
            # entries (scenario `local_replacement`).
            outdated += self._names.removed(inode)
        if caller.uid and self._needs_permission_check(request):
            await self.permissions.check_permissions(
                caller, request.call, inode, request.access, request.names, removes=request.removes
            )
            if request.tree.is_remote:
                # A name that has become outdated during that check is not sent to the member as cached.
                outdated += await self.outdated.find(
                    request.reached, request.symlinks, None, request.moved_entries, only_reads=True
                )
        if outdated and request.call:
            outdated = self._possibly_used(request, request.call, outdated)
        if outdated:
            raise await self.refusals.stale_error(caller, repr(outdated[0].basename))

    def _needs_permission_check(self, request: _FinalRequest) -> bool:
        """Whether the kernel may have admitted a user's request by former modes or owners."""
        permissions = self.permissions
        if request.checks_permissions:
            # A name may lead to another user's file by now, which matters to the sticky bit.
            removes_on_member = request.removes and not request.tree.is_remote
            return permissions.has_new_permissions or removes_on_member
        if permissions.may_be_delayed_walk(request.caller):
            return True
        # Without timeouts each walk gets current modes, but the sticky bit may be judged by a former owner.
        return request.removes and permissions.has_new_permissions

    def _possibly_used(self, request: _FinalRequest, call: PathCall, outdated: list[Entry]) -> list[Entry]:
        """Returns the outdated names for which to refuse a request whose thread has a record. The list is
        empty for a repeated walk that cannot have used any of them.
        """
        if call.looked_up:
            # A moved directory is still recorded under its former path, which this walk has not taken.
            former = self._former_paths(call, [*request.reached, *request.symlinks])
            unused = former.difference(request.moved_entries)
            outdated = [entry for entry in outdated if entry not in unused]
            if call.has_found_ancestor_absent(self._names.above(request.reached), unused=unused):
                call.mark_finished()  # the repetition has ended with ENOENT, so this is a new call
        if request.has_fresh_walk or call.is_repetition(request.names, outdated):
            return []
        return outdated

    async def _expect_repetition(self, request: _FinalRequest) -> None:
        """Records that a request gets ESTALE, and prepares its inode for the repeated call."""
        thread = request.caller.pid
        if thread not in self.calls:  # `check_permissions` records its own refusals
            call = self.refusals.note_refused(request.caller)
            self.refusals.note_request(call, request.subjects, is_restarted=True)
        if request.inode is not None:
            # After a crash during this wait the successor gets the same request, and must not take it for
            # the repetition. So the ledger lacks the refusal until it is about to be sent.
            self.refusals.refusal_ticks.pop(thread, None)
            await self.expect_open(request.inode, thread, is_last_attempt=True)
            if thread in self.calls:
                self.refusals.refusal_ticks[thread] = self._ageing.now

    def _finish_if_unrelated(self, call: PathCall, request: _FinalRequest) -> None:
        """Marks a repeated call as finished if its thread's request cannot belong to it."""
        if self._has_other_targets(call, request) or not call.may_end_with(request.subjects):
            call.mark_finished()
        has_two_paths = len(request.subjects) > 1  # it is a rename or a link
        if has_two_paths:
            ancestors = self._names.above(request.reached)
            if not call.may_have_restarted_both_paths(request.names, ancestors):
                call.mark_finished()
                call.looked_up = {}

    def _has_other_targets(self, call: PathCall, request: _FinalRequest) -> bool:
        """Whether `check_permissions` has refused the call for other files than those of this request."""
        refused = call.permission_targets
        if not refused:
            return False
        has_only_inodes = all(isinstance(target, int) for target in refused)
        if has_only_inodes and request.inode in call.visited:
            return False  # a crash has lost the refused file's name, which may lead here now
        return refused.isdisjoint(self.permissions.targets_of(request.inode, request.names))

    def _former_paths(self, call: PathCall, reached: list[int]) -> set[Entry]:
        """Returns the names that only lead to inodes which a call has looked up elsewhere."""
        names = self._names
        walked = {
            name for name, inode in call.looked_up.items() if names.directories.get(inode, name) == name
        }
        return set(names.above(reached)).difference(names.above(reached, walked=walked))

    async def expect_open(self, inode: int, thread: int, *, is_last_attempt: bool = False) -> bool:
        """Prepares a LOOKUP's reply or a refusal. Returns True if the kernel must ask for the attributes
        again before an OPEN. In its last attempt a call cannot be refused any more, so its inode gets a hold
        against invalidations instead.
        """
        changed = self._changed_inodes
        tree = self._inodes.locate(inode)[0]
        is_plain_file = not (tree.has_values or inode in self._names.directories)
        is_resized = is_plain_file and changed.is_size_in_doubt(inode)
        is_last_attempt = is_last_attempt or not thread or self.refusals.is_repeated(thread, inode)
        has_old_attributes = is_resized or (is_last_attempt and changed.new_permissions(inode))
        if not has_old_attributes:
            return changed.is_held(inode)
        if is_last_attempt:
            changed.hold(inode, thread)
            await changed.wait_invalidated(inode)
        changed.expect_getattr(inode, thread)
        return True

    async def check_size(self, inode: int, caller: Caller, *, is_repeated: bool) -> None:
        """Checks an OPEN for reading, after its barrier. Raises Stale if the kernel may have a former size,
        at which sendfile(2) would end without asking.
        """
        changed = self._changed_inodes
        thread = caller.pid
        has_fresh_walk = is_repeated
        if not thread:  # a hidden caller has no record, but its LOOKUP has left a hold for the thread 0
            has_fresh_walk = self._coherence.is_uncached or changed.is_held(inode, 0)
        if not has_fresh_walk and changed.is_size_in_doubt(inode, thread):
            error = await self.refusals.stale_error(caller, f"the size of inode {inode}")
            await self.expect_open(inode, thread, is_last_attempt=True)
            raise error
        changed.opened(inode, thread)

    def keep_inherited(self, name: Name) -> None:
        """Keeps checking a name that got a long timeout while this node was alone. This is for kernels that
        cannot expire a name early.
        """
        if (entry := self._names.get(name)) is not None and entry.inode and entry.state != OUTDATED:
            self._names.cache(entry, LONG_TICKS)

    def hand_over(self) -> None:
        """Leaves the cached and the outdated names to the daemon's successor, whose pause may be shorter than
        their timeout. Each has the fields of `_SavedName`. The calls are saved too, because the successor
        must not refuse a repeated one.
        """
        usual_end = self._ageing.now + WALK_TICKS  # only `keep_inherited` keeps a name for longer
        outdated = sorted(
            self._names.outdated - {self.outdated.unknown}, key=lambda entry: (entry.change, entry.name)
        )
        cached = () if self._coherence.alone else self._names.in_state(CACHED)
        names = {entry.name: (entry.inode, entry.ends > usual_end) for entry in (*outdated, *cached)}
        change_numbers = {(*entry.name, entry.inode): entry.change for entry in outdated}
        calls = {}
        for call in self.calls.values():
            refused_at = call.refused_at if call.is_refused else None
            calls[call.thread] = CallRecord(call.symlinks, refused_at, call.looked_up, call.absent_name)
        table = self._inodes.table("paths")
        table.update({"names": names, "calls": (self._ageing.changes, change_numbers, calls)})
        table["follows crash"] = self.outdated.follows_crash
        table["requests"] = {call.thread: (*call.subjects,) for call in self.calls.values()}

    def take_over(self) -> None:
        """Tracks the names that the previous daemon has left, and finds those that have changed since.
        A crash leaves none, so each path counts as outdated.
        """
        table = self._inodes.table("paths")
        has_crashed = "names" not in table
        self._ageing.changes, change_numbers, calls = table.pop("calls", (0, {}, {}))
        follows_crash = table.pop("follows crash", False) or has_crashed
        if follows_crash and not self._coherence.is_uncached:
            self._names.outdate(self.outdated.unknown, 0)
        self.refusals.take_over(None if has_crashed else calls, table.pop("requests", {}))
        self.permissions.all_permissions_changed()
        saved = {name: _SavedName(*fields) for name, fields in table.pop("names", {}).items()}
        self._restore_names(saved, change_numbers)

    def _restore_names(self, saved: dict[Name, _SavedName], change_numbers: dict[Step, int]) -> None:
        """Records the names of `hand_over`. `change_numbers` has the outdated ones, each with its inode."""
        names = self._names
        locate = self._inodes.locate
        directories = dict(names.directories)
        # An outdated name may have been given another inode since. Its former entry is recorded first.
        replaced = []
        for directory, basename, inode in change_numbers:
            newest = saved.get((directory, basename))
            newest_inode = newest.inode if newest else 0
            if newest_inode != inode:
                replaced.append(((directory, basename), _SavedName(inode, has_long_timeout=False)))
        for name, (inode, has_long_timeout) in (*replaced, *saved.items()):
            entry = names.given(name, inode, is_directory=directories.get(inode) == name)
            entry.expires_ns = 1  # its timeout may end at any moment
            directory, basename = name
            tree, parent = locate(directory)
            names.cache(entry, LONG_TICKS if has_long_timeout else WALK_TICKS)
            # `check_renamed` relies on the invalidation of a changed file's name, which may be unfinished.
            step = (directory, basename, inode)
            is_changed_file = change_numbers.get(step) and inode not in directories
            # If the state is damaged, every cache is invalidated after its repair.
            with suppress(errors.AspenError):
                # On a client `entry_is` returns None: it counts all its names as outdated when it connects.
                if is_changed_file or tree.entry_is(parent, basename, locate(inode)[1]) is False:
                    self._coherence.kernel.invalidate_entry(*name)
                    names.changed(name)
            if step in change_numbers:  # it is only outdated, since an invalidation would detach mounts
                names.contend(entry)
                names.outdate(entry, change_numbers[step])
        for inode, name in directories.items():
            if names.inode_of(name) != inode:  # an outdated entry that it had replaced has just displaced it
                names.given(name, inode, is_directory=True)
