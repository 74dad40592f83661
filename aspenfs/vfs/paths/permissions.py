"""Keeps the kernel from admitting or denying a call by permissions that another host has changed.

After `chmod 700 d` on another host, this kernel may still let a user pass `d` by its cached mode. The OPEN of
`d/a` is then refused, the mode is dropped, and the repeated walk ends with EACCES. Where no repetition would
help, the request is denied here.
"""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.host.local_user import LocalUser
from aspenfs.host.processes.callers import CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.ageing import SHORT_TICKS
from aspenfs.vfs.kernel.coherence import SHARED_TIMEOUT_S
from aspenfs.vfs.kernel.names import Entry, Name
from aspenfs.vfs.paths.calls import PathCall, Refusals
from aspenfs.vfs.paths.outdated import OutdatedNames
from aspenfs.vfs.permissions import chooses_times, seems_denied, shown_by
from aspenfs.vfs.tree import Attr, Caller, SetAttr, Tree
from aspenfs.vfs.values.host import ValueHost

_EVERY_BIT: Final = os.R_OK | os.W_OK | os.X_OK


class PermissionChecks:
    """Checks requests against recently changed permissions. To *refuse* a request is to answer ESTALE, after
    which the kernel repeats the call once. To *deny* it is to answer EACCES or EPERM, which the program sees.
    """

    def __init__(
        self, inodes: MountInodes, host: ValueHost, refusals: Refusals, outdated: OutdatedNames
    ) -> None:
        self._inodes = inodes
        self._host = host
        self._refusals = refusals
        self._outdated = outdated
        self._names = inodes.names
        self._coherence = inodes.coherence
        self._ageing = inodes.coherence.ageing
        self._changed_inodes = inodes.coherence.inodes
        self._all_permissions_until = 0  # until this tick, any inode may have new permissions
        self._delayed_walks_until = 0  # until this tick, a hidden caller's walk may be a delayed one

    def note_delayed_walk(self) -> None:
        """Records that a hidden caller goes on with a walk that began before its refusal waited."""
        self.all_permissions_changed()
        self._delayed_walks_until = self._all_permissions_until

    def all_permissions_changed(self) -> None:
        """Records that changes of permissions may have been missed."""
        if not self._coherence.alone:
            self._all_permissions_until = self._ageing.now + SHORT_TICKS

    @property
    def has_new_permissions(self) -> bool:
        return max(self._changed_inodes.permissions_until, self._all_permissions_until) > self._ageing.now

    def may_be_delayed_walk(self, caller: Caller) -> bool:
        """Whether a hidden caller may have passed directories before a refusal that has waited."""
        return not caller.pid and self._delayed_walks_until > self._ageing.now

    def _recent_change(self, inode: int) -> int | None:
        """Returns the number of a recent change of an inode's permissions, or None if there is none.
        0 stands for a change that may have been missed.
        """
        change = self._changed_inodes.new_permissions(inode)
        return 0 if change is None and self._all_permissions_until > self._ageing.now else change

    def may_be_outdated(self, inode: int, uid: int) -> bool:
        """Whether the kernel may have admitted a user to an inode by outdated permissions."""
        if not uid:  # root is admitted by any mode
            return False
        if inode in self._changed_inodes.unsure_modes:
            return True
        if not self.has_new_permissions:
            return False
        if not self._coherence.checks_paths(self._inodes.locate(inode)[0]):
            return False
        passed = inode, *(entry.parent for entry in self._names.above([inode]))
        return any(self._recent_change(checked) is not None for checked in passed)

    async def check_mode(self, inode: int, access: int, caller: Caller, *, or_owner: bool = False) -> None:
        """Raises AccessDenied for an access that the kernel has allowed by former permissions.

        The kernel discards all attributes during a local write or truncation, so repeating the call would not
        help. A hidden caller counts as having no capabilities, so only a certain change of an open file
        denies it. `or_owner` means that the file's owner needs no permission for this call.
        """
        unsure = self._changed_inodes.unsure_modes
        is_open = inode in self._inodes.open_counts
        if inode not in unsure or not caller.uid:
            return
        tree, ino = self._inodes.locate(inode)
        is_change_certain = is_open and unsure[inode]
        view = self._inodes.view
        if tree.checks_paths and await seems_denied(tree, ino, access, caller, view):
            _, uid, gid = shown_by(view, await tree.getattr(ino))
            if or_owner and caller.uid == uid:
                return
            capabilities = _overriding_capabilities(access, or_owner=or_owner)
            overrides = self._host.callers.is_capable(caller.pid, capabilities, uid, gid)
            if overrides is None and is_change_certain:  # the caller's capabilities are unknown
                overrides = not await seems_denied(tree, ino, access, caller, view, in_any_group=True)
            if overrides is False:
                raise errors.AccessDenied(f"the permissions of inode {inode} have changed")
        if not is_open and self._recent_change(inode) is None:
            unsure.pop(inode, None)  # the kernel's copy of the former mode has expired

    async def check_touch(self, inode: int, wanted: SetAttr, caller: Caller) -> None:
        """Applies `check_mode` to a change of the times to now. For other times the tree checks the owner."""
        if wanted.size is None and wanted.atime_ns and not chooses_times(wanted, self._host.clock.time_ns()):
            await self.check_mode(inode, os.W_OK, caller, or_owner=True)

    async def check_permissions(
        self,
        caller: Caller,
        call: PathCall | None,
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

        It checks the modes of the path and of what the request acts on, and then the sticky bit. Before a
        refusal it drops the kernel's copies of the modes that deny (scenario `new_permissions`).
        """
        repeated = call if call and call.is_repetition(names) else None
        wanted = self._wanted_bits(inode, access, names)
        reached = [*wanted, *(call.symlinks if call else ())]
        # Dormant names are those that no recent walk has used. A walk that a refusal has kept waiting is
        # older, so it may have come through them.
        entries = self._names.above(reached, with_dormant=self.may_be_delayed_walk(caller))
        searched = {entry.parent: os.X_OK for entry in entries}
        denied = await self._check_modes(searched | wanted, caller, repeated, inode, names)
        if removes:
            denied += await self._check_sticky_bits(names, caller, is_repeated=repeated is not None)
        if not denied:
            return
        error = await self._refusals.stale_error(caller, f"the permissions of inode {denied[0]}")
        for denying_inode in denied:
            await self._drop_mode(denying_inode, caller.pid)
        # For a while, `contend` lets these names get no new cache timeout, so that walks show themselves by
        # LOOKUPs. Otherwise a later call for the same target would pass for the repeated one.
        for entry in entries:
            self._names.contend(entry)
        call = self._refusals.note_refused(caller)
        call.permission_targets = self.targets_of(inode, names)
        call.removed_names = frozenset(names if removes else ())
        call.mark_restarted()
        raise error

    def _wanted_bits(self, inode: int | None, access: int, names: Sequence[Name]) -> dict[int, int]:
        """Maps each inode on which a request acts to the permission bits that it needs."""
        wanted = {parent: os.W_OK | os.X_OK for parent, _ in names}
        if len(wanted) > 1:  # a directory's `..` changes when it moves to another one
            wanted |= {moved.inode: os.W_OK for moved in map(self._names.directory_at, names) if moved}
        if inode is not None:
            wanted[inode] = access
        return wanted

    async def _check_modes(
        self,
        wanted: dict[int, int],
        caller: Caller,
        repeated: PathCall | None,
        inode: int | None,
        names: Sequence[Name],
    ) -> list[int]:
        """Returns the inodes whose new permissions seem to deny the `wanted` bits, and call for a refusal.
        Raises AccessDenied instead where a repeated call has had its refusal.
        """
        rechecked = _rechecked_by_kernel(repeated, inode)
        parents = [parent for parent, _ in names]
        denied = []
        for checked, bits in wanted.items():
            if (change := self._recent_change(checked)) is None:
                continue
            if repeated and (rechecked or _has_walked_since(repeated, checked, change)):
                # The call has had its refusal for this change, so it can only be denied or admitted.
                # Only a directory that the call changes or has searched denies it for certain. Any other may
                # lie above the start of its walk. No LOOKUP renews that start, so any search of it counts.
                may_be_start = rechecked and checked not in rechecked
                if checked in parents:
                    await self._deny_by_mode(checked, os.W_OK | os.X_OK, caller)
                elif repeated.has_searched(checked, since=0 if may_be_start else change):
                    await self._deny_by_mode(checked, os.X_OK, caller)
            elif await seems_denied(*self._inodes.locate(checked), bits, caller, self._inodes.view):
                denied.append(checked)
        return denied

    async def _check_sticky_bits(
        self, names: Sequence[Name], caller: Caller, *, is_repeated: bool
    ) -> list[int]:
        """Returns the directory and the file of each name that the sticky bit seems to protect. A repeated
        call gets NotPermitted instead, if its caller is known to lack CAP_FOWNER.
        """
        denied: list[int] = []
        for name in names:
            if (child := await self._protected_by_sticky_bit(name, caller)) is None:
                continue
            directory, basename = name
            if is_repeated:
                if await self._lacks_capabilities(CAP_FOWNER, child, caller):
                    raise errors.NotPermitted(f"the sticky bit protects {basename!r}")
            # Without timeouts the kernel has a former owner only if it has discarded a reply.
            elif not self._coherence.is_uncached or self._recent_change(child) is not None:
                denied += directory, child
        return denied

    async def _deny_by_mode(self, directory: int, bits: int, caller: Caller) -> None:
        """Raises AccessDenied if a directory's mode denies these bits, and the caller is known to have no
        capability that overrides it.
        """
        capabilities = CAP_DAC_OVERRIDE
        if bits == os.X_OK:
            capabilities |= CAP_DAC_READ_SEARCH
        is_denied = await seems_denied(*self._inodes.locate(directory), bits, caller, self._inodes.view)
        if is_denied and await self._lacks_capabilities(capabilities, directory, caller):
            raise errors.AccessDenied(f"another host has changed the permissions of inode {directory}")

    async def _lacks_capabilities(self, capabilities: int, inode: int, caller: Caller) -> bool:
        """Whether the caller is known to have none of these capabilities for an inode."""
        tree, ino = self._inodes.locate(inode)
        try:
            _, uid, gid = shown_by(self._inodes.view, await tree.getattr(ino))
        except errors.NotFound, errors.Stale:
            return False  # the request reports it
        return self._host.callers.is_capable(caller.pid, capabilities, uid, gid) is False

    async def drop_denying_modes(self, directories: Sequence[int], caller: Caller) -> None:
        """Makes the kernel drop the changed modes that would deny a walk through these directories.

        Call it before that walk is refused. The repeated call cannot be refused for the permissions that have
        changed by now, so the kernel must judge it by the new ones.
        """
        if not (caller.uid and caller.pid and self.has_new_permissions):
            return
        symlinks = call.symlinks if (call := self._refusals.calls.get(caller.pid)) else ()
        passed = {entry.parent: os.X_OK for entry in self._names.above([*directories, *symlinks])}
        for directory, bits in (passed | dict.fromkeys(directories, os.W_OK | os.X_OK)).items():
            if self._recent_change(directory) is None:
                continue
            if await seems_denied(*self._inodes.locate(directory), bits, caller, self._inodes.view):
                await self._drop_mode(directory, caller.pid)

    async def _drop_mode(self, inode: int, thread: int) -> None:
        """Makes a repeated walk ask for an inode's mode. No LOOKUP renews the directory at its start."""
        self._changed_inodes.hold(inode, thread)
        await self._changed_inodes.wait_invalidated(inode)
        self._changed_inodes.drop_old_attributes(inode, despite_holds=True)

    async def _protected_by_sticky_bit(self, name: Name, caller: Caller) -> int | None:
        """Returns the inode of a name if the sticky bit protects it from the caller. It does not rely on the
        recorded changes, because the name may lead to another file than the kernel has checked.
        """
        parent, last_name = name
        tree, ino = self._inodes.locate(parent)
        if tree.may_lag(ino):  # under `nowsync`, the barrier of its path may not cover the directory
            await self._coherence.before_lookup(tree, ino, last_name)
        try:
            directory = await tree.getattr(ino)
        except errors.NotFound, errors.Stale:
            return None  # the request reports it
        if not directory.mode & stat.S_ISVTX or (child := await self._outdated.look_up(*name)) is None:
            return None
        owners = (shown_by(self._inodes.view, attr).uid for attr in (directory, child))
        if LocalUser.of(caller.uid, caller.gid).passes_sticky_bit(directory.mode, *owners):
            return None
        return self._inodes.inode_of(tree, child.ino)

    def targets_of(self, inode: int | None, names: Sequence[Name]) -> frozenset[int | bytes]:
        """Returns the inode and the last names of a request. Its repetition has at least one of them."""
        parts: list[int | bytes] = [name for _, name in names]
        if inode is not None:
            parts += (inode, *(entry.basename for entry in self._names.of(inode)))
        return frozenset(parts)

    async def check_getattr(self, tree: Tree, attr: Attr, caller: Caller, *, may_lag: bool) -> None:
        """Passes a barrier if the kernel may deny a call by the reply to this GETATTR. fstat(2) and walks
        must go on without a majority, so the wait is short and never fails. Raises Stale if the call is an
        open that would be denied by an inode which its path no longer names.

        No request follows a denial, so this is the only chance to show a permission that was just granted.
        A GETATTR does not name its purpose. So the mode is first tried with every bit, and only if it lacks
        one, with the bits of the caller's system call, which are read from /proc.
        """
        coherence = self._coherence
        inode = self._inodes.inode_of(tree, attr.ino)
        search_bit = _search_bit(attr)
        if not coherence.reads_wait or coherence.cut_off:  # reads pass no barrier now
            return
        # Without timeouts each walk must be current by itself, and no LOOKUP renews its first directory. So a
        # user's GETATTR of a directory needs the barrier even if the mode admits that user.
        always_needs_barrier = search_bit and caller.uid and coherence.gives_no_timeouts
        if not always_needs_barrier and not await self._would_deny(tree, attr, _EVERY_BIT, caller):
            return
        wanted = self._host.callers.wanted_access(caller.pid)
        is_opening = bool(wanted)  # stat(2) needs no bit, and the needs of other calls are unknown (None)
        if wanted is not None and not always_needs_barrier:
            is_denied = await self._would_deny(tree, attr, wanted | search_bit, caller)
            if not is_denied:
                return
        if may_lag:
            await self._try_barrier(tree, attr.ino, inode)
        if wanted is None:
            wanted = await self._guess_access(tree, attr, inode, caller)
        outdated = self._outdated.above(inode)
        if not wanted or not outdated:  # the call needs no permission, or its path is current
            return
        if self._repeats_getattr(caller.pid, inode, attr, outdated):
            return
        if await self._would_deny(tree, attr, wanted | search_bit, caller):
            # Another host has changed the path, and the inode that it has led to would deny the call before
            # any OPEN could be refused (scenario `former_mode`).
            await self.drop_denying_modes([entry.parent for entry in self._names.of(inode)], caller)
            call = self._refusals.note_refused(caller, is_certain=is_opening)
            if search_bit:  # the first attempt may still look a name up in it; see `check_absent`
                call.denying_directory = inode
            else:
                self._refusals.note_request(call, frozenset([inode]), is_restarted=True)
            raise await self._refusals.stale_error(caller, repr(outdated[0].basename))

    async def _would_deny(self, tree: Tree, attr: Attr, bits: int, caller: Caller) -> bool:
        """Whether the kernel would probably deny the caller one of these bits."""
        if not bits:
            return False
        if bits & os.X_OK and not (stat.S_ISDIR(attr.mode) or attr.mode & 0o111):
            return True  # not even root may execute a file without any x bit
        return await seems_denied(tree, attr.ino, bits, caller, self._inodes.view)

    async def _try_barrier(self, tree: Tree, ino: int, inode: int) -> None:
        """Waits for an inode's barrier, for SHARED_TIMEOUT_S at most, and ignores its failure."""
        tasks = self._host.tasks
        passed = tasks.event()

        async def pass_barrier() -> None:
            with suppress(errors.AspenError):
                if tree.is_remote:
                    await self._coherence.before_read(tree, ino)
                else:
                    await self._outdated.find([inode], read=inode, only_reads=True)
            passed.set()

        tasks.spawn(pass_barrier)
        await tasks.wait(passed, SHARED_TIMEOUT_S)

    async def _guess_access(self, tree: Tree, attr: Attr, inode: int, caller: Caller) -> int:
        """Returns the bits that an unknown system call may need. That is 0 if it may be fstat(2), which the
        kernel does not repeat, and which must therefore not be refused.
        """
        if stat.S_ISDIR(attr.mode):
            cannot_open = await self._would_deny(tree, attr, os.R_OK, caller)
            return os.X_OK if cannot_open else 0
        return 0 if inode in self._inodes.open_counts else os.R_OK | os.W_OK

    def _repeats_getattr(self, thread: int, inode: int, attr: Attr, outdated: Sequence[Entry]) -> bool:
        """Whether a GETATTR belongs to a call that has been refused already."""
        if not self._refusals.was_refused(thread):
            return False
        call = self._refusals.calls[thread]
        if stat.S_ISDIR(attr.mode) or not call.visited:
            return True
        # A repeated walk has looked its file up. Otherwise it has ended on the way, and this is a new call.
        file_names = [entry for entry in outdated if entry.inode == inode]
        return inode in call.visited and call.is_repetition((), file_names)


def _overriding_capabilities(access: int, *, or_owner: bool) -> int:
    """Returns the capabilities of which any one permits an access that a file's mode denies."""
    capabilities = CAP_DAC_OVERRIDE
    if access == os.R_OK:
        capabilities |= CAP_DAC_READ_SEARCH
    if or_owner:
        capabilities |= CAP_FOWNER
    return capabilities


def _search_bit(attr: Attr) -> int:
    """Returns the permission bit that a walk needs to pass an inode, or 0 if that is no directory."""
    return os.X_OK if stat.S_ISDIR(attr.mode) else 0


def _rechecked_by_kernel(repeated: PathCall | None, inode: int | None) -> set[int]:
    """Returns the inodes that a walk has looked up after its refusal by `check_permissions`. The kernel has
    checked their modes again, but not that of the directory at the walk's start.
    """
    if repeated is None or not repeated.permission_targets:
        return set()
    rechecked = set(repeated.looked_up.values())
    if inode is not None and inode not in rechecked:
        return set()  # the repetition may have ended with EACCES, and this may be the thread's next call
    return rechecked


def _has_walked_since(repeated: PathCall, inode: int, change: int) -> bool:
    """Whether a repeated call has looked an inode up after a change. Without a LOOKUP, its refusal counts."""
    return change <= repeated.looked_up_at.get(inode, repeated.refused_at)
