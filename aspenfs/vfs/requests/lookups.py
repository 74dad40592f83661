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
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.lru import Lru
from aspenfs.vfs.inodes import ROOT_INODE, SNAPSHOTS_NAME, MountInodes
from aspenfs.vfs.kernel.coherence import SHARED_TIMEOUT_S, UNCACHED, CacheTimeouts
from aspenfs.vfs.kernel.generated import GeneratedFiles
from aspenfs.vfs.kernel.guests import Guests
from aspenfs.vfs.kernel.names import Entry, Name
from aspenfs.vfs.paths.tracker import PathTracker
from aspenfs.vfs.tree import Attr, Caller, PathChanged, Tree
from aspenfs.vfs.values.whole_values import WholeValues

_SECRET_NAMES_MAX: Final = 4096


class _KnownDirectory(NamedTuple):
    """The directory that the kernel had under a name when its LOOKUP began."""

    entry: Entry
    moves: int  # its renames until then

    @property
    def has_moved(self) -> bool:
        return self.entry.moves != self.moves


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
        # Maps the inodes of secrets/ that were last looked up to their names, for the status. `names` has
        # only those of the trees whose paths are checked.
        self.secret_names: Lru[int, Name] = Lru(_SECRET_NAMES_MAX)

    def timeouts(self, inode: int) -> CacheTimeouts:
        """Returns the cache timeouts of the tree that contains an inode."""
        timeouts = self.coherence.timeouts(self.inodes.locate(inode)[0])
        if self.names.is_full:  # when other nodes join, each negative entry with a long timeout must be found
            return timeouts._replace(negative_timeout_s=min(timeouts.negative_timeout_s, SHARED_TIMEOUT_S))
        return timeouts

    async def lookup(
        self, parent: int, name: bytes, caller: Caller | None = None
    ) -> tuple[int, CacheTimeouts, Attr]:
        """Answers a LOOKUP: passes the barrier, finds the name in its tree, and records the reply.

        The kernel also sends it to revalidate an expired name. After an error or another inode it drops that
        name, and detaches all mounts on and below it. The branches for a lost majority, a damaged state and
        an overlapping rename prevent that.
        """
        place = (parent, name)
        thread = caller.pid if caller else 0
        # This is read before any wait, to detect a rename of the directory that overlaps this request.
        entry = self.names.directory_at(place)
        directory = _KnownDirectory(entry, entry.moves) if entry else None
        tree, ino = self.inodes.locate(parent)
        if self.values.storing_late and tree.has_values:
            await self.values.wait_for_late()
        if caller is not None and not thread:
            self.coherence.note_hidden_caller()
        if self.paths.calls:
            await self.paths.refusals.wait_for_invalidations(thread)
        if tree.shows_store:
            # Without a leader the barrier would most probably time out, so the local state is tried first.
            if self.coherence.cut_off and (local_reply := await self._lookup_local(tree, ino, name, caller)):
                return local_reply
            try:
                await self.coherence.before_lookup(tree, ino, name)
            except errors.AspenError:
                if local_reply := await self._lookup_local(tree, ino, name, caller):
                    return local_reply
                raise
        try:
            if tree is self.inodes.root_tree:
                tree, attr = await self.inodes.walk(tree, ino, name)
            elif tree.is_remote:
                attr = await self._lookup_remote(place, partial(tree.lookup_by, ino, name, caller))
            else:
                attr = await tree.lookup_by(ino, name, caller)
                if self.is_hidden(tree, attr.ino):
                    raise errors.NotFound(name)
        except errors.NotFound:
            if reply := await self._not_found(tree, place, caller, directory):
                return reply
            raise
        except errors.Stale:
            self._note_refused(tree, caller, place)
            raise
        except errors.Diverged:
            if tree is not self.inodes.root_tree:
                raise
            return self._top_of_damaged(name)
        # A tree's own name is in the root directory, where no host can change it.
        if tree.checks_paths and self.inodes.locate(parent)[0] is tree:
            return await self._found(tree, place, attr, caller, directory)
        inode, timeouts, attr = self.entry(tree, attr)
        if tree.has_values:
            self.secret_names.keep(inode, place)
        self.journals.given(parent, name, inode)
        return inode, *self.for_kernel(tree, inode, timeouts, attr, thread)

    async def _found(
        self, tree: Tree, place: Name, attr: Attr, caller: Caller | None, directory: _KnownDirectory | None
    ) -> tuple[int, CacheTimeouts, Attr]:
        """Checks and records an entry of a tree that checks paths."""
        parent, name = place
        thread = caller.pid if caller else 0
        inode = self.inodes.inode_of(tree, attr.ino)
        if directory:
            # This kernel has renamed the directory meanwhile, or its RENAME is applied and not yet answered.
            is_exchanged = directory.entry.renaming is not None and directory.entry.inode != inode
            if directory.has_moved or is_exchanged:
                moved = await self._revalidated(tree, directory)
                return moved or await self.lookup(parent, name, caller)
        if stat.S_ISDIR(attr.mode) and self.names.invalidate_former(place, inode):
            # The directory has moved here from another parent. If the kernel still has the former entry after
            # this wait, it may fail to move that, and then repeats the call by itself.
            await self._changed.wait_queued()
            if caller and self.paths.covers(tree):
                self.paths.refusals.suspect_refusal(caller, place)
            return await self.lookup(parent, name, caller)  # the name may have changed meanwhile
        if tree.is_remote and self.names.is_cached(place) and self.names.inode_of(place) != inode:
            # Another host has replaced what this client has just made or renamed. If this LOOKUP revalidates
            # a still earlier entry, its reply leaves the client's own one in the kernel (`replaced_save`).
            self.names.changed(place)
        needs_getattr = False
        if caller and self.names.outdated:
            checking = self.paths.walks.check_renamed(place, inode, attr, caller)
            needs_getattr = await self.inodes.before_entry(inode, checking)  # a wait may outdate `attr`
        timeouts = self.inodes.timeouts(tree, attr.ino)
        timeouts = self.paths.walks.record_entry(place, inode, attr.mode, timeouts, thread)
        is_changed = caller is not None and not self._changed.is_quiet(inode) and not self.coherence.alone
        if is_changed:
            # An invalidation may overtake this reply, and an OPEN would go on with a former size or mode.
            needs_getattr |= await self.inodes.before_entry(inode, self.paths.expect_open(inode, thread))
        if needs_getattr:
            timeouts = timeouts._replace(attr_timeout_s=0.0)
        self.inodes.remember(inode)
        self.journals.given(parent, name, inode)
        return inode, *self.for_kernel(tree, inode, timeouts, attr, thread)

    async def _not_found(
        self, tree: Tree, place: Name, caller: Caller | None, directory: _KnownDirectory | None
    ) -> tuple[int, CacheTimeouts, Attr] | None:
        """Returns the reply for a name that its tree lacks, or None for ENOENT. Raises Stale if the walk has
        come through a replaced directory (scenario `absent_name`).
        """
        if place == (ROOT_INODE, SNAPSHOTS_NAME) and tree is not self.inodes.root_tree:
            with suppress(errors.NotFound):  # the mount of a subtree has its snapshots at the top too
                return self.entry(*await self.inodes.snapshots_of_subtree())
        if directory is not None and (moved := await self._revalidated(tree, directory)):
            return moved
        if self.coherence.timeouts(tree).negative_timeout_s:
            self.names.absent(place)
        if caller is not None and self.paths.covers(tree):
            await self.paths.walks.check_absent(place, caller)
        return None

    def _note_refused(self, tree: Tree, caller: Caller | None, name: Name | None = None) -> None:
        """Records a tree's own ESTALE, so that the repeated call is not refused again."""
        if caller is not None and self.paths.covers(tree):
            self.paths.refusals.note_refused(caller, name)

    def _top_of_damaged(self, name: bytes) -> tuple[int, CacheTimeouts, Attr]:
        """Returns the entry of a tree whose state is damaged. An error would detach all mounts inside it, and
        GETATTR reports the damage before any lookup in it.
        """
        below = self.inodes.root_tree.trees[name]
        inode, _, attr = self.entry(below, self.inodes.root_tree.attr._replace(ino=below.root))
        return inode, UNCACHED, attr

    async def _revalidated(
        self, tree: Tree, directory: _KnownDirectory
    ) -> tuple[int, CacheTimeouts, Attr] | None:
        """Returns the directory if this kernel has moved it during a LOOKUP of its name. The rename holds the
        parent's lock, so that LOOKUP revalidates the entry. Any other reply would detach the mounts in it.
        """
        if directory.entry.renaming is not None:
            await directory.entry.renaming.wait()
        if directory.has_moved:
            with suppress(errors.NotFound, errors.Stale):
                attr = await tree.getattr(self.inodes.locate(directory.entry.inode)[1])
                inode, timeouts, _ = self.entry(tree, attr)
                is_cached = self.names.is_cached(self.names.directories.get(inode, directory.entry.name))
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
        """Looks a name up at a member. The member checks the cached path only if the name is absent."""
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
        """Counts a lookup of an inode, and returns the reply that gives it to the kernel."""
        inode = self.inodes.inode_of(tree, attr.ino)
        self.inodes.remember(inode)
        return inode, self.inodes.timeouts(tree, attr.ino), attr

    def made(self, tree: Tree, parent: int, name: bytes, attr: Attr) -> tuple[int, CacheTimeouts, Attr]:
        """Returns the reply for an entry that this mount has just created; uncached if another node has
        replaced it since. A client cannot know that, so its member checks the name at each later call.
        """
        inode, timeouts, attr = self.entry(tree, attr)
        if not self.coherence.alone and tree.entry_is(parent, name, attr.ino) is False:
            timeouts = UNCACHED
        above = self.inodes.inode_of(tree, parent)
        if tree.checks_paths:
            timeouts = self.paths.walks.record_entry((above, name), inode, attr.mode, timeouts)
        else:
            self.names.dropped((above, name))
            if tree.has_values:
                self.secret_names.keep(inode, (above, name))
        self.journals.given(above, name, inode)
        return inode, timeouts, attr

    async def readlink(self, inode: int, caller: Caller | None = None) -> bytes:
        tree, ino = self.inodes.locate(inode)
        try:
            return await tree.readlink(ino)
        except errors.Stale:
            self._note_refused(tree, caller)
            raise
