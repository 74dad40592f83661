"""Records and checks the LOOKUPs and GETATTRs of a walk, since some calls end without a further request.

Another host replaces the directory `live`, and only the new one has `page`. This kernel looks for `page` in
the old one, and ENOENT would end the call. `WalkChecks.check_absent` answers ESTALE instead.
"""

import stat
from typing import Final, NoReturn

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.coherence import CacheTimeouts
from aspenfs.vfs.kernel.names import OUTDATED, Entry, Name
from aspenfs.vfs.paths.calls import PathCall, Refusals
from aspenfs.vfs.paths.outdated import OutdatedNames
from aspenfs.vfs.paths.permissions import PermissionChecks
from aspenfs.vfs.tree import Attr, Caller
from aspenfs.vfs.values.host import ValueHost

_SYMLINKS_MAX: Final = 40  # Linux follows no more in one path (MAXSYMLINKS in linux/namei.h)


class WalkChecks:
    """Checks the requests within a walk. `calls.py` explains how a refused call is repeated."""

    def __init__(
        self,
        inodes: MountInodes,
        host: ValueHost,
        refusals: Refusals,
        outdated: OutdatedNames,
        permissions: PermissionChecks,
    ) -> None:
        self._inodes = inodes
        self._host = host
        self._refusals = refusals
        self._outdated = outdated
        self._permissions = permissions
        self._names = inodes.names
        self._coherence = inodes.coherence
        self._ageing = inodes.coherence.ageing
        self._changed_inodes = inodes.coherence.inodes

    def record_entry(
        self, name: Name, inode: int, mode: int, timeouts: CacheTimeouts, thread: int = 0
    ) -> CacheTimeouts:
        """Records an entry of a tree that checks paths, and returns its timeouts. `thread` is set for a reply
        to that thread's LOOKUP.

        A name with a timeout is used without a request, so it gets one only if a later check can make up for
        that (docs/dev/design/coherence.md, "Names"). This records the name, decides on its timeout, adds it
        to the thread's repeated walk, and notes for `KernelRenames` when a directory's entry expires.
        """
        names = self._names
        is_directory = stat.S_ISDIR(mode)
        call = self._refusals.calls.get(thread)
        if self._coherence.alone and not is_directory:  # no other host can change a file's name
            names.dropped(name)
            return timeouts
        is_revalidated = is_directory and names.directories.get(inode) == name
        entry = names.given(name, inode, is_directory=is_directory)
        is_cached = self._may_cache(name, inode, thread)
        if stat.S_ISLNK(mode):  # the kernel caches its target, so no request would show that a walk used it
            is_cached = False
            if thread:
                call = self._add_symlink(call or PathCall(thread), inode)
        elif thread and is_directory and not is_cached:
            self._bypass_former_names(inode, thread)
        if call is not None and call.is_refused:
            is_cached = self._add_to_repeated_walk(call, name, inode, may_cache=is_cached)
        # A directory that is about to be renamed keeps its timeout (`KernelRenames._want_timeouts`).
        if not is_cached and entry.wanted_until <= self._ageing.now:
            timeouts = timeouts._replace(entry_timeout_s=0.0)
        if timeouts.entry_timeout_s:
            names.cache(entry)
        if is_directory:
            now_ns = self._host.clock.time_ns()
            if is_revalidated and entry.expires_ns < now_ns:  # other threads may have found it expired too
                entry.expired_until_ns = now_ns
            entry.expires_ns = now_ns + int(timeouts.entry_timeout_s * 1e9)
        return timeouts

    def _add_symlink(self, call: PathCall, inode: int) -> PathCall:
        """Records that a call follows a symbolic link, whose path its final request must check too."""
        self._refusals.track(call)
        earlier_links = (link for link in call.symlinks if link != inode)
        call.symlinks = (*earlier_links, inode)[-_SYMLINKS_MAX:]
        return call

    def _bypass_former_names(self, directory: int, thread: int) -> None:
        """Records that a thread has looked up a directory's new name. The kernel moves the directory's only
        entry there, so this thread cannot use the outdated names.
        """
        for former in self._names.of(directory):
            if former.state == OUTDATED:
                former.bypassers |= {thread}

    def _add_to_repeated_walk(self, call: PathCall, name: Name, inode: int, *, may_cache: bool) -> bool:
        """Records the LOOKUP of a thread that has been refused. Returns whether the name may be cached."""
        if call.record_lookup(name, inode):  # it must not become outdated before the repeated request
            may_cache = False
            call.looked_up_at[inode] = self._ageing.changes
        elif may_cache:
            # The thread has looked this name up before, or is in another call by now. The name may get a
            # timeout and become outdated, and then the earlier LOOKUP must not excuse its use.
            call.looked_up.pop(name, None)
        self._refusals.save_progress(call, name, inode)
        return may_cache

    def will_check(self, name: Name, inode: int, mode: int, thread: int) -> bool:
        """Whether `record_entry` would record an entry as cached, so that the calls which come through it are
        checked. Any other entry must be current.
        """
        if stat.S_ISLNK(mode) or self._coherence.gives_no_timeouts:
            return False
        return not self._refusals.was_refused(thread) and self._may_cache(name, inode, thread)

    def _may_cache(self, name: Name, inode: int, thread: int) -> bool:
        """Whether a name may get a timeout in the reply to a thread.

        One that another thread's repeated call has looked up gets none. That call may have ended in the
        kernel, and its thread's next one would pass through the name.
        """
        if self._refusals.saved_walks:  # there are mostly none, and each LOOKUP passes here
            for other_thread, walk in self._refusals.saved_walks.items():
                if other_thread != thread and name in walk.renewed:
                    return False
        return self._names.may_cache(name, inode)

    async def check_absent(self, name: Name, caller: Caller) -> None:
        """Checks a failed LOOKUP. Raises Stale if the walk may have come through an outdated name, and the
        name exists where the path leads now. The kernel does not repeat the last lookup of mkdir(2) and its
        like, so the name must be invalidated before the thread's next call passes for a repetition.
        """
        directory, _ = name
        call = self._refusals.calls.get(caller.pid)
        outdated = await self._outdated.find([directory], only_reads=True)
        outdated = [entry for entry in outdated if caller.pid not in entry.bypassers]
        if self._outdated.follows_crash:
            outdated.append(self._outdated.unknown)
        # After a refused revalidation the kernel asks again in the same directory. Only a second refusal
        # repeats the walk (scenario `absent_name`).
        is_second_lookup = call is not None and call.expected_lookup == name and not call.visited
        is_repeated = call and call.is_repetition([name], outdated) and not is_second_lookup
        if outdated and not is_repeated and await self._outdated.exists_elsewhere(name):
            await self._changed_inodes.wait_queued()
            await self._permissions.drop_denying_modes([directory], caller)
            is_revalidation = not is_second_lookup and await self._revalidates_removed(name)
            refused = self._refusals.note_refused(caller, name)
            refused.expected_lookup = name if is_revalidation else None
            raise await self._refusals.stale_error(caller, repr(outdated[0].basename))
        if call is not None and call.is_refused:
            # After a refused GETATTR of this directory, the first attempt of an open still looks up the name
            # that it would create. That LOOKUP is not part of the repeated walk.
            is_in_repeated_walk = call.visited or (call.is_certain and call.denying_directory != directory)
            if is_in_repeated_walk:
                call.record_lookup(name, 0)
            if self._refusals.calls.get(caller.pid) is call:  # it may have expired during the waits
                self._refusals.save_progress(call, name)

    async def _revalidates_removed(self, name: Name) -> bool:
        """Whether the kernel seems to have an entry in a removed directory, since it keeps its file."""
        child = self._names.inode_of(name) or 0
        if not self._inodes.knows(child) or child in self._inodes.open_counts:
            return False
        directory, _ = name
        tree, ino = self._inodes.locate(directory)
        try:
            return not (await tree.getattr(ino)).nlink
        except errors.NotFound, errors.Stale:
            return True

    async def check_renamed(self, name: Name, inode: int, attr: Attr, caller: Caller) -> bool:
        """Checks a LOOKUP that has found an inode. Raises Stale if its call keeps the file's outdated name
        from being invalidated, since a rename(2) between the two would succeed without any request.
        Returns True if it may have waited.

        For example, two hosts claim a job by `mv job claimed`. The slower kernel still has `job`, and this
        LOOKUP gives it the same file as `claimed`, so both would succeed (scenario `renamed_file`).
        """
        call = self._refusals.calls.get(caller.pid)
        may_have_lost_name = self._may_have_unrecorded_name(name, inode, attr, caller)
        if may_have_lost_name and not (call and call.is_lookup_repeated(name)):
            if self._may_be_renaming(caller):  # its source may be that name
                await self._refuse_after_crash(name, caller, call)
            return False
        former = [entry for entry in self._names.of(inode) if entry.state == OUTDATED and entry.name != name]
        if not former:
            return False
        if stat.S_ISDIR(attr.mode):
            # A directory has only one entry. If the kernel cannot move that, it repeats the call by itself.
            self._refusals.suspect_refusal(caller, name)
            return False
        # If this very LOOKUP has been refused, it passes now whatever names its walk has used.
        is_repeated = call and call.is_repetition([name], () if name in call.subjects else former)
        if attr.nlink != 1 or is_repeated:  # with several links, both names may be right
            return False
        self._invalidate_suspected(former)
        if not self._may_be_renaming(caller):  # its lock of the directory would only hold up the invalidation
            return False
        if (
            not await self._changed_inodes.wait_queued()
        ):  # the invalidation seems to wait for this call's locks
            self._note_blocking_lookup(name, inode, caller)
            raise await self._refusals.stale_error(caller, repr(former[0].basename))
        return True

    def _may_be_renaming(self, caller: Caller) -> bool:
        """Whether the caller is in rename(2), or its system call is unknown."""
        return self._host.callers.is_renaming(caller.pid) is not False

    def _may_have_unrecorded_name(self, name: Name, inode: int, attr: Attr, caller: Caller) -> bool:
        """Whether the kernel may have a file under another name, which a crashed daemon has given it."""
        if not (self._outdated.follows_crash and stat.S_ISREG(attr.mode)):
            return False
        call = self._refusals.calls.get(caller.pid)
        was_refused = call and name in call.subjects  # the kernel may have forgotten the file at that refusal
        if not (self._inodes.knows(inode) or was_refused):
            return False
        # Such a name stays beside those that were looked up since, so a known rename(2) is always doubted.
        return not self._names.of(inode) or bool(self._host.callers.is_renaming(caller.pid))

    async def _refuse_after_crash(self, name: Name, caller: Caller, call: PathCall | None) -> NoReturn:
        """Refuses a LOOKUP, so that a rename(2) looks its source up again. The first refusal may meet a
        revalidation, and then only the second one of that name makes the kernel repeat the call.
        """
        directory, basename = name
        await self._permissions.drop_denying_modes([directory], caller)
        is_second = bool(call and name in call.subjects)
        refused = self._refusals.note_refused(caller)
        self._refusals.note_request(refused, frozenset([name]), is_restarted=is_second)
        error = await self._refusals.stale_error(caller, repr(basename))
        if not caller.pid:  # if this was a revalidation, its walk goes on after that wait
            self._permissions.note_delayed_walk()
        elif not is_second:
            self._changed_inodes.hold(directory, caller.pid)  # so `before_getattr` sees the repetition
        raise error

    def _invalidate_suspected(self, former: list[Entry]) -> None:
        """Invalidates those former names of a file whose change was only suspected, as at a reconnection. Its
        one link has been found under another name, so their change is certain now.
        """
        for entry in former:
            is_only_suspected = not entry.change
            if is_only_suspected and self._names.get(entry.name) is entry:
                self._names.outdate(entry, self._ageing.next_change())
                self._names.invalidate(entry.name)

    def _note_blocking_lookup(self, name: Name, inode: int, caller: Caller) -> None:
        """Records the refusal of a LOOKUP whose call holds up an invalidation."""
        # After an error for a name that it has, the kernel only looks it up anew, with its locks. It can have
        # any name, since it keeps an expired one for longer than its record lasts.
        is_revalidation = not self._refusals.was_refused(caller.pid)
        self._refusals.suspect_refusal(caller)
        if caller.pid:
            directory, _ = name
            call = self._refusals.calls[caller.pid]
            if is_revalidation:
                call.revalidated = frozenset((name, inode))
            else:
                call.subjects = frozenset((name, inode))
            self._changed_inodes.hold(directory, caller.pid)  # so `before_getattr` sees the repetition

    async def before_getattr(self, inode: int, thread: int) -> None:
        """Recognises a repeated rename(2) by its check of a directory's mode. For names in the working
        directory, that is the only request before it takes its locks again.
        """
        if self._refusals.was_refused(thread) and self._host.callers.is_renaming(thread):
            call = self._refusals.calls[thread]
            subjects = call.subjects or call.revalidated
            names = (subject for subject in subjects if not isinstance(subject, int))
            if not call.visited and any(directory == inode for directory, _ in names):
                self._refusals.note_request(call, subjects, is_restarted=True)
            await self._refusals.wait_for_invalidations(thread)
        elif thread in self._refusals.calls and self._refusals.calls[thread].revalidated:
            await self._refusals.wait_for_invalidations(thread)  # an unknown caller may take locks too

    async def check_deleted(self, inode: int, caller: Caller) -> Attr | None:
        """Checks a GETATTR of an inode that is gone. Raises Stale, because the name that a walk has used can
        lead to another inode by now. A repetition passes, such as one in a removed directory.

        Directories of keys vanish often, and fstat(2) is not repeated, so these are refused only if their
        path leads elsewhere. Returns the attributes of one that exists again.
        """
        call = self._refusals.calls.get(caller.pid)
        if call is not None and call.deleted_inode == inode:
            return None  # this GETATTR has had its refusal
        tree, ino = self._inodes.locate(inode)
        if tree.has_keys:
            outdated = self._outdated.above(inode)
            entries = self._names.of(inode)
            if not (outdated and entries):
                return None  # no outdated name can have led here
            if call and call.is_repetition((), outdated):
                return None
            name = entries[-1].name
            attr = await self._outdated.look_up(*name)
            if attr is not None and attr.ino == ino:
                return attr  # a new key has brought the directory back
            if attr is None and not await self._outdated.exists_elsewhere(name):
                return None  # a repeated walk would find nothing either
        await self._permissions.drop_denying_modes([entry.parent for entry in self._names.of(inode)], caller)
        # If no recent walk can have led to the inode, the call is mostly fstat(2).
        is_walk = self._outdated.follows_crash or bool(self._names.above([inode]))
        refused = self._refusals.note_refused(caller, is_certain=is_walk)
        refused.deleted_inode = inode
        if self._coherence.is_uncached:  # no name can make the repeated call fail, so it need not wait
            raise errors.Stale(f"another host has removed or replaced inode {inode}")
        raise await self._refusals.stale_error(caller, f"the name of inode {inode}")
