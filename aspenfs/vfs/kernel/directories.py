"""Reads the directories of a mount: OPENDIR, READDIRPLUS, and the search for names that the kernel caches.

`ls -l` gives the kernel each entry with its attributes, so each is counted and recorded as a LOOKUP's is.
Positions in a listing are in `listings.py`, operations on single names in `requests/`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.vfs.inodes import ROOT_INODE, MountInodes
from aspenfs.vfs.kernel.coherence import CacheTimeouts, Coherence
from aspenfs.vfs.kernel.listings import Listings
from aspenfs.vfs.kernel.names import ABSENT
from aspenfs.vfs.paths.tracker import PathTracker
from aspenfs.vfs.tree import Attr, Caller, OpenFile, Tree

HELD_NAMES_A_STEP: Final = 128
# The generations of two daemons' listings begin this far apart. It is a prime, since their number wraps.
_GENERATIONS_APART: Final = 1031


class Directories:
    """Opens and lists the directories of all trees, by the kernel's inode numbers."""

    def __init__(
        self,
        inodes: MountInodes,
        coherence: Coherence,
        paths: PathTracker,
        yield_to_loop: Callable[[], Awaitable[None]] | None,
        page_bytes: int,
    ) -> None:
        self.inodes = inodes
        self.coherence = coherence
        self._paths = paths
        self.listings = Listings(yield_to_loop, page_bytes=page_bytes)
        self._yield_to_loop = yield_to_loop
        # Maps the handle of an open directory to its `Tree.open_directory`, from OPENDIR until its release.
        # An inherited handle gets its entry in `opened`.
        self._handles: dict[int, OpenFile | None] = {}
        # Maps such a handle to its `OpenFile.describe`, if it has one, until its release.
        self._records: dict[int, Any] = inodes.table("directories")
        self._last_handle = 0

    def take_over(self, generation: int, first_handle: int) -> None:
        """Keeps new handles and listings apart from those of the mount's earlier daemons."""
        self._last_handle = first_handle
        self.listings.skip_generations(generation * _GENERATIONS_APART)

    def hand_over(self) -> None:
        for fh, directory in self._handles.items():
            self._keep(fh, directory)

    def _keep(self, fh: int, directory: OpenFile | None) -> None:
        self._handles[fh] = directory
        if directory is not None and (description := directory.describe()) is not None:
            self._records[fh] = description

    async def opendir(self, inode: int, caller: Caller | None = None) -> int:
        """Waits for a barrier, so that the listing shows every finished change. Returns a handle, never 0."""
        return await self._paths.call(caller, partial(self._opendir, inode), inode=inode, only_reads=True)

    async def _opendir(self, inode: int) -> int:
        tree, ino = self.inodes.locate(inode)
        if tree.shows_store:
            await self.coherence.before_listing(tree, ino)
        self._last_handle += 1
        self._keep(self._last_handle, tree.open_directory(ino))
        return self._last_handle

    def opened(self, inode: int, fh: int) -> OpenFile | None:
        """Returns the object that serves fsync(2) of an open directory (`Tree.open_directory`). `fh` is 0 if
        the kernel has opened the directory without OPENDIR.
        """
        tree, ino = self.inodes.locate(inode)
        directory = self._handles.get(fh) or tree.open_directory(ino, self._records.get(fh))
        if fh:
            self._keep(fh, directory)
        return directory

    def release(self, fh: int) -> None:
        self._handles.pop(fh, None)
        self._records.pop(fh, None)

    async def names(self, inode: int, position: int, limit: int) -> Sequence[tuple[bytes, int]]:
        """Returns up to `limit` names after `position`, each with its own position, without . and ..
        (`Listings.after`).
        """
        tree, ino = self.inodes.locate(inode)
        if not position:
            tree.rewind_listing(ino)
        await tree.prepare_listing(ino)
        return await self.listings.after(tree, ino, position, limit)

    def end_listing(self, inode: int, position: int) -> bool:
        """Records that a reader has reached a directory's end at `position`. Returns whether the kernel may
        cache the listing (`Listings.end`, `Coherence.may_cache_listings`).
        """
        keep = self.listings.end(*self.inodes.locate(inode), position)
        return keep and self.coherence.may_cache_listings()

    def note_skipped(self, inode: int) -> None:
        self.listings.note_skipped(*self.inodes.locate(inode))

    async def lookup_all(
        self, inode: int, names: Sequence[bytes]
    ) -> list[tuple[int, CacheTimeouts, Attr] | None]:
        """Returns the inode number, timeouts and attributes of each listed name; None for removed ones. Call
        `MountInodes.remember` for each entry that is sent to the kernel.
        """
        tree, ino = self.inodes.locate(inode)
        if tree is self.inodes.root_tree:
            below = [await self.inodes.walk(tree, ino, name) for name in names]
            timeouts = self.coherence.timeouts
            return [(self.inodes.inode_of(tree, attr.ino), timeouts(tree), attr) for tree, attr in below]
        await self.coherence.before_entries(tree, ino, names)
        base = self.inodes.numbers[id(tree)]
        attributes = await tree.lookup_all(ino, names)
        if not tree.shows_store or (tree.is_remote and not tree.checks_paths):
            return [
                attr and (base | attr[0], self.inodes.timeouts(tree, attr[0]), attr) for attr in attributes
            ]
        common_timeouts = self.coherence.timeouts(tree)
        if tree.is_remote:  # its answers may come from a cache, and have less time left
            present = filter(None, attributes)
            left_s = min((self.inodes.timeouts(tree, attr.ino)[0] for attr in present), default=0.0)
            common_timeouts = CacheTimeouts(left_s, left_s)
        if tree.checks_paths:
            record_name = self._paths.walks.record_entry
            entries: list[tuple[int, CacheTimeouts, Attr] | None] = []
            for name, attr in zip(names, attributes, strict=True):
                if attr is None:
                    entries.append(None)
                    continue
                child = base | attr[0]
                entries.append((child, record_name((inode, name), child, attr.mode, common_timeouts), attr))
            return entries
        return [None if attr is None else (base | attr[0], common_timeouts, attr) for attr in attributes]

    async def dots(self, inode: int) -> list[tuple[int, CacheTimeouts, bytes, Attr]]:
        """Returns the entries . and .. of a directory; none if it is gone."""
        tree, ino = self.inodes.locate(inode)
        timeouts = self.coherence.timeouts
        try:
            here = await tree.getattr(ino)
            if inode == ROOT_INODE:
                return [(inode, timeouts(tree), name, here) for name in (b".", b"..")]
            above: Tree = tree
            up = tree.parent_of(ino)
            if ino == tree.root:
                above = self.inodes.root_tree
                up = ROOT_INODE
            return [
                (inode, timeouts(tree), b".", here),
                (self.inodes.inode_of(above, up), timeouts(above), b"..", await above.getattr(up)),
            ]
        except errors.NotFound:
            return []

    async def names_held(self) -> AsyncIterator[tuple[int, bytes]]:
        """Yields (directory, name) of all entries that the kernel may have cached while this node
        was alone.
        """
        for number, absent in enumerate(self.inodes.names.in_state(ABSENT)):
            yield absent.name
            if self._yield_to_loop is not None and not number % HELD_NAMES_A_STEP:
                await self._yield_to_loop()
        for number, inode in enumerate([ROOT_INODE, *self.inodes.known], 1):
            if self._yield_to_loop is not None and not number % HELD_NAMES_A_STEP:
                await self._yield_to_loop()  # most inodes are files, which never reach the yield below
            tree, ino = self.inodes.locate(inode)
            if not tree.shows_store:
                continue
            behind: Any = None
            while True:
                try:
                    names, behind = tree.list_names(ino, behind, HELD_NAMES_A_STEP)
                    for name, entry in zip(names, await self.lookup_all(inode, names), strict=True):
                        if entry is not None and self.inodes.knows(entry[0]):
                            yield inode, name
                except errors.AspenError:
                    break  # the inode is no directory, or is gone
                if self._yield_to_loop is not None:
                    await self._yield_to_loop()
                if behind is None:
                    break

    async def names_held_absent(self) -> AsyncIterator[tuple[int, bytes]]:
        """Yields the cached negative entries whose names still do not exist."""
        for parent, name in [absent.name for absent in self.inodes.names.in_state(ABSENT)]:
            try:
                if await self.lookup_all(parent, [name]) == [None]:
                    yield parent, name
            except errors.AspenError:
                pass  # its directory is gone
            if self._yield_to_loop is not None:
                await self._yield_to_loop()
