"""Finds the names through which a walk may have come, and that another host has changed.

An OPEN of `live/page` names only the inode of `page`. `OutdatedNames.find` collects the cached names above
it, passes a barrier for them, and returns `live` if that has been renamed. A client sends these names with
its request instead, and the member checks them.
"""

import stat
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Final

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.coherence import STALE
from aspenfs.vfs.kernel.names import CACHED, OUTDATED, Entry, Name
from aspenfs.vfs.tree import Attr, PathChanged, Step, Tree

# While a request runs on a remote tree: the cached names through which its call may have come, with the
# kernel's inode numbers. The member checks them together with the request, which saves a round trip.
CACHED_PATH: Final[ContextVar[Sequence[Step]]] = ContextVar("cached_path", default=())
# Likewise the count of `permission_notices` by which its permissions were checked, or None if they are
# current. The member refuses the request if it has sent more by the end of its barrier.
CHECKED_NOTICES: Final[ContextVar[int | None]] = ContextVar("checked_notices", default=None)


class OutdatedNames:
    def __init__(self, inodes: MountInodes) -> None:
        self._inodes = inodes
        self._names = inodes.names
        self._coherence = inodes.coherence
        self.unknown = Entry((0, b""), 0)  # it stands for all names that a crashed daemon has given

    def above(self, inode: int) -> list[Entry]:
        """Returns the names on the way to an inode that are known to be outdated, without a barrier."""
        return [entry for entry in (*self._names.above([inode]), self.unknown) if entry.state == OUTDATED]

    @property
    def follows_crash(self) -> bool:
        """Whether the kernel may still use names that a crashed daemon has given."""
        return self.unknown.state == OUTDATED

    async def find(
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

        Another host's rename may have returned before this node has applied it. The barrier waits for that,
        and applying it marks the name as outdated. So this collects the names, passes one barrier in each of
        their trees, and reads their states again. The result may list a name twice.
        """
        tree = self._inodes.locate(reached[0])[0]
        locate = self._inodes.locate
        if not symlinks and tree.is_current():  # the names need no barrier
            if read is not None:
                await self._coherence.before_read(tree, locate(read)[1])  # it keeps the read lease
            if not self._names.outdated:
                return []
            return [entry for entry in (*self._names.above(reached), *more) if entry.state == OUTDATED]
        entries = (*self._names.above([*reached, *symlinks]), *more)
        # These are collected now, since the state OUTDATED may expire while the barrier waits.
        outdated = [entry for entry in entries if entry.state == OUTDATED]
        # A client mount's tree is remote: the member that serves the call waits instead (`check_path`).
        if self._coherence.mode == STALE or tree.is_remote:
            return outdated
        # A symbolic link may have led the walk from one tree into another.
        by_tree: dict[Tree, list[Step]] = {} if read is None else {tree: []}
        for parent, name, child in _cached_steps(entries):
            walked_tree, ino = locate(parent)
            by_tree.setdefault(walked_tree, []).append((ino, name, locate(child)[1]))
        for walked_tree, steps in by_tree.items():
            reads = (locate(read)[1],) if read is not None and walked_tree is tree else ()
            if not only_reads or self._coherence.reads_wait:  # `outage_reads` lets a read skip it
                # A tree without a barrier for single paths returns None, and needs the whole store's.
                barrier = walked_tree.before_path(steps, reads) or self._coherence.barrier()
                await (self._coherence.for_read(barrier) if only_reads else barrier)
        outdated += [entry for entry in entries if entry.state == OUTDATED]
        return outdated

    async def with_cached_path[Result](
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
        token = CACHED_PATH.set(cached)
        checked = CHECKED_NOTICES.set(notices)
        try:
            return await operation()
        except PathChanged as error:
            for name in error.names:
                self._names.changed(name)
            raise
        finally:
            CACHED_PATH.reset(token)
            CHECKED_NOTICES.reset(checked)

    async def exists_elsewhere(self, name: Name) -> bool:
        """Whether a recorded path to the name's directory now leads to another one that has the name."""
        entries = self._names.above([name[0]], with_dormant=self.follows_crash)
        steps = [(*entry.name, entry.inode) for entry in entries]
        # Maps each inode of the recorded paths to those that its path has led to, or leads to now.
        leads_to = {inode: {inode} for step in steps for inode in (step[0], step[2])}
        for parent, part, child in reversed(steps):  # the highest name comes first
            for directory in list(leads_to[parent]):
                if (attr := await self.look_up(directory, part)) is not None:
                    if stat.S_ISLNK(attr.mode):
                        return True  # only the kernel can follow it
                    leads_to[child].add(self._inodes.inode_of(self._inodes.locate(parent)[0], attr.ino))
        for directory in leads_to.get(name[0], set()) - {name[0]}:
            if await self.look_up(directory, name[1]) is not None:
                return True
        return False

    async def look_up(self, directory: int, name: bytes) -> Attr | None:
        tree, ino = self._inodes.locate(directory)
        try:
            await self._coherence.before_lookup(tree, ino, name)
            return await tree.lookup(ino, name)
        except errors.NotFound, errors.NotADirectory, errors.Stale:
            return None


def _cached_steps(entries: Sequence[Entry]) -> list[Step]:
    return [(*entry.name, entry.inode) for entry in entries if entry.state == CACHED]
