"""Answers LOOKUP and READLINK, and builds each reply that gives the kernel an entry.

The kernel keeps what such a reply says, so each one must be counted, recorded and given the right timeouts.
For `cat files/a`, `Lookups.lookup` waits for a barrier, asks the tree for `a`, records that the kernel has
that name, and lets it cache the name for a second.
"""

import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from aspenfs import errors
from aspenfs.vfs.inodes import ROOT_INODE, SNAPSHOTS_NAME, MountInodes
from aspenfs.vfs.kernel.coherence import (
    SHARED_TIMEOUT_S,
    UNCACHED,
    CacheTimeouts,
)
from aspenfs.vfs.kernel.generated import GeneratedFiles
from aspenfs.vfs.kernel.guests import Guests
from aspenfs.vfs.kernel.names import Entry, Name
from aspenfs.vfs.paths.tracker import PathTracker
from aspenfs.vfs.tree import (
    Attr,
    Caller,
    PathChanged,
    Tree,
)
from aspenfs.vfs.values.whole_values import WholeValues


@dataclass(eq=False, repr=False)
class Lookups:
    inodes: MountInodes
    paths: PathTracker
    values: WholeValues
    guests: Guests
    generated: GeneratedFiles

    def __post_init__(self) -> None:
        self.coherence = self.inodes.coherence
        self._changed = self.inodes.coherence.inodes
        self.names = self.inodes.names
        self.journals = self.inodes.journals

    def timeouts(self, inode: int) -> CacheTimeouts:
        """Returns the cache timeouts of the tree that contains an inode."""
        timeouts = self.coherence.timeouts(self.inodes.locate(inode)[0])
        if self.names.is_full:  # when other nodes join, each negative entry with a long timeout must be found
            return timeouts._replace(negative_timeout_s=min(timeouts.negative_timeout_s, SHARED_TIMEOUT_S))
        return timeouts

    async def lookup(
        self, parent: int, name: bytes, caller: Caller | None = None
    ) -> tuple[int, CacheTimeouts, Attr]:
        directory, thread = self.names.directory_at((parent, name)), caller.pid if caller else 0
        moves = directory.moves if directory else 0
        if self.values.storing_late:
            await self.values.wait_for_late()
        tree, ino = self.inodes.locate(parent)
        if caller is not None and not thread:
            self.coherence.note_hidden_caller()
        if self.paths.calls:
            await self.paths.refusals.before_walk(thread)
        if tree.shows_store:
            if self.coherence.cut_off and (kept := await self._lookup_local(tree, ino, name, caller)):
                return kept
            try:
                await self.coherence.before_lookup(tree, ino, name)
            except errors.AspenError:
                if kept := await self._lookup_local(tree, ino, name, caller):
                    return kept
                raise
        try:
            if tree is self.inodes.root_tree:
                tree, attr = await self.inodes.walk(tree, ino, name)
            elif tree.is_remote:
                attr = await self._lookup_remote((parent, name), partial(tree.lookup_by, ino, name, caller))
            else:
                attr = await tree.lookup_by(ino, name, caller)
                if self.is_hidden(tree, attr.ino):
                    raise errors.NotFound(name)
        except errors.NotFound:
            if name == SNAPSHOTS_NAME and parent == ROOT_INODE and tree is not self.inodes.root_tree:
                with suppress(errors.NotFound):
                    return self.entry(*await self.inodes.snapshots_of_subtree())
            if directory is not None and (moved := await self._revalidated(tree, directory, moves)):
                return moved
            if self.coherence.timeouts(tree).negative_timeout_s:
                self.names.absent((parent, name))
            if caller is not None and self.paths.covers(tree):
                await self.paths.walks.check_absent((parent, name), caller)
            raise
        except errors.Stale:
            if caller is not None and self.paths.covers(tree):
                self.paths.refusals.note_refused(caller, (parent, name))
            raise
        except errors.Diverged:
            if tree is not self.inodes.root_tree:
                raise
            # The tree exists even if the state is damaged, and GETATTR reports the damage before any lookup
            # in it. An error now would detach all mounts inside the tree, see `_lookup_local`.
            below = self.inodes.root_tree.trees[name]
            inode, _, attr = self.entry(below, self.inodes.root_tree.attr._replace(ino=below.root))
            return inode, UNCACHED, attr
        if not tree.checks_paths or self.inodes.locate(parent)[0] is not tree:
            inode, timeouts, attr = self.entry(tree, attr)
            self.journals.given(parent, name, inode)
            return inode, *self.for_kernel(tree, inode, timeouts, attr, thread)
        inode = self.inodes.inode_of(tree, attr.ino)
        is_exchanged = directory and directory.renaming is not None and directory.inode != inode
        if directory and (directory.moves != moves or is_exchanged):
            return await self._revalidated(tree, directory, moves) or await self.lookup(parent, name, caller)
        if stat.S_ISDIR(attr.mode) and self.names.invalidate_former((parent, name), inode):
            await self._changed.wait_queued()
            if caller and self.paths.covers(tree):
                self.paths.refusals.suspect_refusal(caller, (parent, name))
            return await self.lookup(parent, name, caller)  # it may have changed meanwhile
        is_late = False
        if caller and self.names.outdated:
            checking = self.paths.walks.check_renamed((parent, name), inode, attr, caller)
            is_late = await self.inodes.before_entry(inode, checking)
        timeouts = self.paths.walks.given(
            (parent, name), inode, attr.mode, self.inodes.timeouts(tree, attr.ino), thread
        )
        is_changed = caller is not None and not self._changed.is_quiet(inode) and not self.coherence.alone
        if (
            is_changed and await self.inodes.before_entry(inode, self.paths.expect_open(inode, thread))
        ) or is_late:
            timeouts = timeouts._replace(attr_timeout_s=0.0)
        self.inodes.remember(inode)
        self.journals.given(parent, name, inode)
        return inode, *self.for_kernel(tree, inode, timeouts, attr, thread)

    async def _revalidated(
        self, tree: Tree, directory: Entry, moves: int
    ) -> tuple[int, CacheTimeouts, Attr] | None:
        """Returns the directory if this kernel has moved it during a LOOKUP of its name. The rename holds the
        parent's lock, so that LOOKUP revalidates the entry. Any other reply would detach the mounts in it.
        """
        if directory.renaming is not None:
            await directory.renaming.wait()
        if directory.moves != moves:
            with suppress(errors.NotFound, errors.Stale):
                attr = await tree.getattr(self.inodes.locate(directory.inode)[1])
                inode, timeouts, _ = self.entry(tree, attr)
                is_cached = self.names.is_cached(self.names.directories.get(inode, directory.name))
                return inode, timeouts._replace(attr_timeout_s=0.0) if is_cached else UNCACHED, attr
        return None

    def is_hidden(self, tree: Tree, ino: int) -> bool:
        """Whether an inode is a new key that a client of this member has not stored yet."""
        if not (tree.has_keys and tree.is_provisional(ino)):
            return False
        return self.inodes.inode_of(tree, ino) not in self.values.views

    def for_kernel(
        self, tree: Tree, inode: int, timeouts: CacheTimeouts, attr: Attr, walker: int = 0
    ) -> tuple[CacheTimeouts, Attr]:
        """Adapts a reply to the open files of a whole value or of a generated file."""
        if tree.user_inodes is not None:
            timeouts, attr = self.guests.for_kernel(inode, timeouts, attr)
        if inode in self.generated.sizes:
            return self.generated.for_kernel(inode, timeouts, attr)
        if tree.has_values or inode in self.values.views:
            return self.values.for_kernel(inode, timeouts, attr, walker)
        return timeouts, attr

    async def _lookup_remote(self, name: Name, lookup: Callable[[], Awaitable[Attr]]) -> Attr:
        """Looks a name up at a member. That checks the path only if the name is absent."""
        if self.names.is_cached(name):
            with suppress(errors.NotFound):  # it has most probably just expired, so its path is not sent
                return await lookup()
        try:
            return await self.paths.outdated.with_cached_path([name[0]], lookup)
        except PathChanged:
            raise errors.NotFound("no such name in this directory") from None

    async def _lookup_local(
        self, tree: Tree, ino: int, name: bytes, caller: Caller | None
    ) -> tuple[int, CacheTimeouts, Attr] | None:
        """Looks a name up in the local state when there is no majority. Returns None unless the kernel
        already knows its inode.

        After an error the kernel would drop the name and detach all mounts on or below it. Programs that use
        such a mount would go on in the directory under it, which all nodes share. So directories can be
        traversed without a majority. A file found this way must pass `confirm` before any other reply. That
        would fail for processes that have it open, so open files are left out. So are symbolic links, which
        cannot be mounted on.
        """
        try:
            attr = await tree.lookup_by(ino, name, caller)  # in secrets/, each user has other inodes
        except errors.AspenError:
            return None
        inode = self.inodes.inode_of(tree, attr.ino)
        if not self.inodes.knows(inode):
            return None
        if not stat.S_ISDIR(attr.mode):
            if stat.S_ISLNK(attr.mode) or inode in self.inodes.open_counts:
                return None
            self.inodes.doubtful.add(inode)
        self.inodes.remember(inode)
        self.journals.given(self.inodes.inode_of(tree, ino), name, inode)
        return inode, UNCACHED, attr

    async def confirm(self, inode: int) -> None:
        """Waits for a barrier if the inode was looked up or taken over without a majority. Raises NoQuorum if
        there still is none.
        """
        if inode in self.inodes.doubtful:
            await self.coherence.read_barrier()
            self.inodes.doubtful.discard(inode)

    def entry(self, tree: Tree, attr: Attr) -> tuple[int, CacheTimeouts, Attr]:
        inode = self.inodes.inode_of(tree, attr.ino)
        self.inodes.remember(inode)
        return inode, self.inodes.timeouts(tree, attr.ino), attr

    def made(self, tree: Tree, parent: int, name: bytes, attr: Attr) -> tuple[int, CacheTimeouts, Attr]:
        """Returns the reply for an entry that this mount has just created; uncached if another node has
        replaced it since.
        """
        inode, timeouts, attr = self.entry(tree, attr)
        if not (self.coherence.alone or tree.entry_is(parent, name, attr.ino)):
            timeouts = UNCACHED
        above = self.inodes.inode_of(tree, parent)
        if tree.checks_paths:
            timeouts = self.paths.walks.given((above, name), inode, attr.mode, timeouts)
        else:
            self.names.dropped((above, name))
        self.journals.given(above, name, inode)
        return inode, timeouts, attr

    async def readlink(self, inode: int, caller: Caller | None = None) -> bytes:
        tree, ino = self.inodes.locate(inode)
        try:
            return await tree.readlink(ino)
        except errors.Stale:
            if caller is not None and self.paths.covers(tree):
                self.paths.refusals.note_refused(caller)
            raise
