"""Passes each change to the caches that it outdates: this mount's kernel, and the clients of this member.

When another node removes `d/a`, the store's event reaches `on_change`, the tree translates it into
invalidations, and every cache that has `d` drops the name. When this kernel or a client removes it, that
cache is right already, and the request calls `announce` for the others.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.state_machine.types import Event
from aspenfs.vfs.fronts import Front
from aspenfs.vfs.inodes import ROOT_INODE, MountInodes
from aspenfs.vfs.paths.tracker import PathTracker
from aspenfs.vfs.tree import (
    Invalidation,
    Tree,
)

_CONDENSED_EVENTS_MIN: Final = 256  # a revision with fewer events is not worth `Tree.condensed`


class MountChanges:
    """Invalidates the caches of one mount. A *front* is one of their owners: the kernel, or a client."""

    def __init__(self, inodes: MountInodes, paths: PathTracker) -> None:
        self.inodes = inodes
        self.paths = paths
        self.coherence = inodes.coherence
        self._changed = inodes.coherence.inodes
        self.names = inodes.names
        self.fronts = inodes.fronts
        self.handles = inodes.handles
        # Maps a keyspace of the store to the trees that get its changes. `follow` adds them for good.
        self.concerned: dict[bytes, list[Tree]] = {}
        self._origins: list[object] = []  # a transaction with one of these origins is this mount's own
        self._is_taking_over = False

    def follow(self, tree: Tree) -> None:
        """Passes the store's changes to a tree from now on."""
        for keyspace in tree.keyspaces:
            self.concerned.setdefault(keyspace, []).append(tree)
        if tree.origin is not None:
            self._origins.append(tree.origin)

    def take_over(self) -> None:
        """Puts off the invalidation of all inodes until `invalidate_inherited`."""
        self._is_taking_over = True

    def announce(self, tree: Tree, invalidation: Invalidation, by: Front | None) -> None:
        """Invalidates a changed item in all fronts except `by`; None stands for this mount's kernel."""
        if by is not None:
            self.invalidate(tree, invalidation)
        self.fronts.changed(tree, invalidation, by)
        self.fronts.invalidate(tree, invalidation, by)

    def announce_inode(self, inode: int, data: bool, *, permissions: bool = False) -> None:
        """Tells the clients that the kernel has changed an inode; with `data` also its bytes."""
        if self.fronts.holders:
            tree, ino = self.inodes.locate(inode)
            self.announce(tree, Invalidation(ino, data, permissions=permissions), None)

    def announce_write(self, fh: int) -> None:
        """Announces that the kernel has changed the bytes of an open file, or has tried to."""
        if (handle := self.handles.get(fh)) is None:
            return
        if handle.target.direct_io and handle.tree.checks_paths and not handle.tree.has_values:
            self._changed.bypassed.add(handle.inode)  # the next open drops the pages, which lack this write
        if self.fronts.are_used:
            self.announce_inode(handle.inode, True)
            target = handle.target
            if target.appends and not target.direct_io and self.coherence.store.alone:
                self.coherence.inode_changed(handle.inode, True)  # a client's append may have come first

    async def change_names[Result](
        self,
        tree: Tree,
        names: Sequence[tuple[int, bytes]],
        operation: Callable[[], Awaitable[Result]],
        by: Front | None = None,
    ) -> Result:
        """Runs an operation that may change these names of a tree, and announces those that it has changed,
        with their directories and the inodes that they led to.
        """
        if not tree.checks_paths:  # the fronts share no inodes of it
            return await operation()
        children = [await self._child(tree, *name) for name in names]
        for parent, name in names:  # this comes first, since the events may precede the operation's result
            self.fronts.changed(tree, Invalidation(parent=parent, name=name), by)
        has_failed = True
        try:
            result = await operation()
            has_failed = False
            return result
        finally:
            for (parent, name), child in zip(names, children, strict=True):
                is_changed = not (child and self._is_entry(tree, parent, name, child))
                if is_changed:
                    self.announce(tree, Invalidation(child or None, False, parent, name, child), by)
                if child and (is_changed or has_failed):  # else a create has opened it for the caller
                    self.inodes.drop_if_unused(self.inodes.inode_of(tree, child))

    @staticmethod
    async def _child(tree: Tree, parent: int, name: bytes) -> int:
        with suppress(errors.AspenError):  # the operation reports it
            return (await tree.lookup(parent, name)).ino
        return 0

    @staticmethod
    def _is_entry(tree: Tree, parent: int, name: bytes, child: int) -> bool:
        with suppress(errors.AspenError):
            return tree.entry_is(parent, name, child) is True
        return False

    def observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        """Receives the store's applied changes and passes them to `on_change`, noting whether this mount made
        them.
        """
        self.on_change(events, own=origin in self._origins)

    def on_change(self, events: Sequence[Event], *, own: bool) -> None:
        """Passes applied changes to their trees, and invalidates the kernel's cache for changes that are not
        this mount's `own`."""
        if own and self.coherence.store.alone:
            return
        deletes_cached_key = self.coherence.alone and self._takes_name_of_key(events)
        if not own:
            for tree in self.inodes.trees:
                tree.before_changes(events)
            if len(events) > _CONDENSED_EVENTS_MIN:
                for tree in self.inodes.trees:
                    events = tree.condensed(events)
        # All keys of a deleted range may name one entry, and each repetition would wake the notifier.
        previous: tuple[Tree, Invalidation] | None = None
        for event in events:
            for tree in self.concerned.get(event[0][:2], ()):
                tree.on_change(event, own)
                if not own:
                    previous = self._invalidate_for(tree, event, previous)
        if deletes_cached_key:
            self.coherence.deleted_keys.note_queued()

    def _invalidate_for(
        self, tree: Tree, event: Event, previous: tuple[Tree, Invalidation] | None
    ) -> tuple[Tree, Invalidation] | None:
        """Drops what one change outdates, in the kernel and at clients. It does not repeat the `previous`
        invalidation, and returns the last one.
        """
        client_inodes = self.fronts.holders
        ino = tree.inode_of_key(event[0])
        may_be_in_kernel = ino is None or self.inodes.knows(self.inodes.inode_of(tree, ino))
        if not may_be_in_kernel and (tree, ino) not in client_inodes:
            return previous
        for invalidation in tree.invalidations(event):
            if invalidation.ino is not None and tree.changes_permissions(event):
                invalidation = invalidation._replace(permissions=True)
            if previous == (tree, invalidation):
                continue
            previous = tree, invalidation
            self.invalidate(tree, invalidation)
            if client_inodes:
                self.fronts.invalidate(tree, invalidation)
        return previous

    def _takes_name_of_key(self, events: Sequence[Event]) -> bool:
        return any(any(map(tree.takes_name, events)) for tree in self.inodes.trees if tree.has_keys)

    def invalidate(self, tree: Tree, invalidation: Invalidation) -> None:
        """Drops an item from the kernel's cache, if the kernel may have it."""
        ino, _, parent, name, child, _, _ = invalidation
        if ino is not None:
            inode = self.inodes.inode_of(tree, ino)
            if self.inodes.knows(inode):
                self._invalidate_inode(tree, inode, invalidation)
        if parent is not None:
            above = self.inodes.inode_of(tree, parent)
            if self.inodes.knows(above):  # else the kernel caches none of its names
                knows_child = None
                if child is not None:  # 0 means that the name was absent
                    knows_child = bool(child) and self.inodes.knows(self.inodes.inode_of(tree, child))
                self.names.invalidate((above, name), knows_child)
                self.names.changed((above, name))

    def _invalidate_inode(self, tree: Tree, inode: int, invalidation: Invalidation) -> None:
        """Drops an inode that the kernel knows. New permissions do not wait for a hold on a node alone, where
        nothing else keeps a call from passing a directory by its former mode.
        """
        may_drop = invalidation.permissions or not self._changed.is_held(inode)
        if tree.has_keys and self.coherence.alone and may_drop:
            # The change's author is on this host, and its stat(2) could overtake the queue.
            is_dropped = self.coherence.kernel.drop_attributes(inode)
            if is_dropped and not invalidation.data:
                return  # a second invalidation could make the kernel discard the reply with the new mode
        if invalidation.permissions and tree.checks_paths:
            self._changed.permissions_changed(inode)
        keeps_size = invalidation.keeps_size or tree.has_values
        self.coherence.inode_changed(inode, invalidation.data, keeps_size=keeps_size)

    def refresh_membership(self) -> bool:
        """Checks whether this node is still alone; call it often. Returns True if other nodes have just
        joined: the kernel may then still cache names for an hour (`Directories.names_held`).
        """
        self.names.forget_invalidated()
        if not self.coherence.refresh_membership() or self.coherence.alone:
            return False
        self._invalidate_inodes()
        return True

    def replaced(self) -> None:
        """Notifies the trees and invalidates all kernel caches, after the state was replaced as a whole."""
        for tree in self.inodes.trees:
            tree.replaced()
        self.names.all_changed()
        self.paths.permissions.all_permissions_changed()
        self.invalidate_all()

    def invalidate_all(self) -> None:
        """Drops the attributes and pages of all inodes, in the kernel and in all clients."""
        self._invalidate_inodes()
        self.fronts.invalidate_all()

    def invalidate_inherited(self) -> None:
        """Invalidates what may have changed since the previous daemon's last invalidation."""
        for name in self.inodes.renumbered:
            self.coherence.kernel.invalidate_entry(ROOT_INODE, name)
        self.names.invalidate_inherited()
        self._is_taking_over = False
        self._invalidate_inodes()

    def _invalidate_inodes(self) -> None:
        if not self._is_taking_over:  # the holds would end before the first request is read
            opened = (handle.inode for handle in self.handles.values() if handle.tree.shows_store)
            self._changed.all_changed(self.inodes.known, () if self.coherence.alone else opened)

    def all_inodes(self) -> list[int]:
        """Returns the inodes for the kernel's `invalidate_all`. Any thread may call it."""
        return [inode for inode in [ROOT_INODE, *self.inodes.known] if not self._changed.is_held(inode)]
