"""Moves the records of names with this kernel's own renames, and keeps the mounts inside a moved directory.

If a thread revalidates `a` during `mv a b`, it gets ENOENT, and the kernel detaches a bind mount at `b/data`.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.ageing import SHORT_TICKS
from aspenfs.vfs.kernel.names import Entry, Name
from aspenfs.vfs.paths.calls import Refusals
from aspenfs.vfs.tree import Caller, Tree
from aspenfs.vfs.values.host import ValueHost

_RENAME_NS: Final = 50_000_000  # a directory's entry must be valid for this long before and after its RENAME


class KernelRenames:
    def __init__(self, inodes: MountInodes, host: ValueHost, refusals: Refusals) -> None:
        self._inodes = inodes
        self._host = host
        self._refusals = refusals
        self._names = inodes.names
        self._coherence = inodes.coherence
        self._ageing = inodes.coherence.ageing
        self._changed = inodes.coherence.inodes

    async def rename(
        self, targets: dict[Name, Name], caller: Caller | None, run: Callable[[], Awaitable[None]]
    ) -> None:
        """Runs a RENAME, after which the kernel moves each entry from its key in `targets` to the value.

        The kernel revalidates an expired entry without its parent's lock, and after ENOENT it would drop the
        moved directory with all mounts in it. So a directory's entry must not be expired while it moves, and
        the threads that have found it expired must have asked by then.
        """
        names = self._names
        source_parent, _ = next(iter(targets))
        tree, _ = self._inodes.locate(source_parent)
        moved = {new: names.get(old) for old, new in targets.items()}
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
        if self._coherence.checks_paths(tree):
            for name in filter(names.is_cached, moved):
                self._drop_if_replaced(tree, name)

    def _drop_if_replaced(self, tree: Tree, name: Name) -> None:
        """Takes the new name of a renamed entry from the kernel, if another host has changed it since."""
        names = self._names
        _, parent = self._inodes.locate(name[0])
        _, child = self._inodes.locate(names.inode_of(name) or 0)
        is_current = tree.entry_is(parent, name[1], child)
        if is_current is False:
            names.invalidate(name)
            names.changed(name)
        elif is_current is None and names.directory_at(name) is None:
            # A client cannot know. A file costs only a LOOKUP, but a directory would lose the mounts in it.
            # Either name stays recorded as cached, so the member checks each call that may have used it.
            names.invalidate(name)

    async def _wait_for_revalidations(self, directories: Sequence[Entry]) -> None:
        """Waits until the entries have been valid for a while. Only subdirectories are worth that."""
        tasks = self._host.tasks
        parents = self._names.subdirectory_counts
        renewed_ns = max(entry.expired_until_ns if entry.inode in parents else 0 for entry in directories)
        ends_ns = renewed_ns + _RENAME_NS
        if 0 < (left_ns := ends_ns - self._host.clock.time_ns()) <= _RENAME_NS:
            await tasks.wait(tasks.event(), left_ns / 1e9)

    def _want_timeouts(self, tree: Tree, directories: Sequence[Entry], caller: Caller | None) -> None:
        """Raises Stale, once, if an entry is about to expire. The repeated walk gives it a timeout."""
        now = self._ageing.now
        soon_ns = self._host.clock.time_ns() + _RENAME_NS
        expires = any(entry.wanted_until <= now and 0 < entry.expires_ns < soon_ns for entry in directories)
        for entry in directories:
            entry.wanted_until = now + SHORT_TICKS
        is_first = caller and not self._refusals.was_refused(caller.pid)
        if expires and caller and is_first and self._coherence.timeouts(tree).entry_timeout_s:
            if self._coherence.checks_paths(tree):
                self._refusals.note_refused(caller)
            raise errors.Stale("the kernel must look this directory up again before it is renamed")
