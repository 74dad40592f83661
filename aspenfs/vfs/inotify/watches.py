"""Keeps the entries of each watched inode, and turns changes into the inotify events to raise.

The kernel reports only its own calls. When another host runs `mv a b`, a watcher here must get that move.

Each file has two numbers. `inode` is the kernel's, which is unique in the mount; `ino` is the one within its
tree. A `Change` and all calls of the `ChangeSource` use `ino`. The places in this module use `inode`.
`Watches.ino` and `Watches._place` convert between them.

A *place* is what an inotify event refers to: a watched inode, and either a name in that directory or ITSELF
for the inode itself.
"""

import stat
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence, Set
from contextlib import suppress
from itertools import chain
from typing import Final, Literal, NamedTuple

from aspenfs import errors
from aspenfs.state_machine.types import Event
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, Change, ChangeSource, Entry, Place, differences
from aspenfs.vfs.tree import Tree

Kind = Literal["create", "delete", "move", "attrib", "modify", "close_write"]
_WRITE_EVENTS: Final[frozenset[Kind]] = frozenset(("modify", "close_write"))
NOWHERE: Final[Place] = 0, b"unknown"  # the end of a move that no watcher sees
_UNMERGED_MAX: Final = 256  # with more events of names than this, only the last one for each name is sent


class InotifyEvent(NamedTuple):
    """An event to raise. A move goes from `place` to `target`; `inode` is the moved one, if it is known."""

    kind: Kind
    place: Place
    mode: int
    target: Place = NOWHERE
    inode: int = 0


class Batch(NamedTuple):
    """The events of one revision. `is_own` means that the kernel or a client of this mount caused them."""

    revision: int
    events: Sequence[Event]
    is_own: bool


class Watches:
    """The watched inodes of one tree.

    `update` fills `pending`. Call `record` when they are sent, so that a successor repeats those that were
    not. `unclosed` has the places that still need a CLOSE_WRITE, each with the time of its last change.
    """

    def __init__(
        self, inodes: MountInodes, tree: Tree, source: ChangeSource, step: Callable[[], Awaitable[None]]
    ) -> None:
        self.tree = tree
        self.source = source
        self._inodes = inodes
        self._yield_to_loop = step  # awaited between pieces of long work, so that other tasks can run
        self.pending = deque[InotifyEvent]()
        self.unclosed: dict[Place, float] = inodes.table(f"{tree.name} unclosed")
        # This is the ledger's copy of `_known`, by place. `record` updates it for the `_unsaved` places.
        self._saved: dict[Place, Entry] = inodes.table(f"{tree.name} watched", Entry._make)
        # Maps a watched inode to its last known entries by name, from `_start_watch` until its watch ends.
        self._known: dict[int, dict[bytes, Entry]] = {}
        # In a tree that `has_links`, this maps a file's number to its names in `_known`, while it has any.
        self._links: dict[int, set[Place]] = {}
        self._unsaved: set[Place] = set()
        self._to_rescan: set[int] = set()  # these inodes are to be compared with the tree
        self._watched: Set[int] = set()  # the inodes that had a watch at the last `update`
        # Maps a place to the events for changes of its content and attributes, until `finish` queues them.
        self._edits: dict[Place, set[Kind]] = {}
        self._has_removals = False  # `finish` must check whether a watched inode is gone
        for place, entry in self._saved.items():
            self._set_known(place, entry)
        self._unsaved.clear()

    def ino(self, inode: int) -> int:
        """Returns the number within the tree for the kernel's number `inode`."""
        return self._inodes.locate(inode)[1]

    def _place(self, ino: int, name: bytes) -> Place:
        """Returns the place of a name in the tree's inode `ino`, or NOWHERE if `ino` is 0."""
        return (self._inodes.inode_of(self.tree, ino), name) if ino else NOWHERE

    def _place_of(self, change: Change) -> Place:
        return self._place(change.ino, change.name)

    async def update(
        self,
        watched: Set[int],
        batches: Sequence[Batch],
        by_clients: Set[Place],
        *,
        has_gap: bool,
        later: Sequence[Batch],
        since_s: float = 0,
    ) -> None:
        """Works out the events of names for `batches`, which must be older than the search for `watched`.
        `by_clients` are names that the kernel has not changed itself. `has_gap` means that batches are lost.
        `later` are the batches of the next update, which go on arriving during this one. `since_s` is when
        the search for the last update began.

        It drops the watches that have ended, and reads the entries of new ones. Then it applies the changes
        of each revision, which a client fetches from its member. Last it compares the inodes whose changes
        no event describes: all after a gap, and those that are derived from changed rows.
        """
        watched_inos = set(map(self.ino, watched))
        newly_watched = watched - self._known.keys()
        fetched = await self.source.fetch(watched_inos, set(map(self.ino, newly_watched)), since_s)
        self._set_watched(watched)
        if not watched:
            return
        keyspaces = {event.key[:2] for batch in batches for event in batch.events}
        for inode in watched:
            if has_gap or self.source.depends_on(self.ino(inode), keyspaces):
                self._to_rescan.add(inode)
        for inode in newly_watched:
            await self._start_watch(inode, batches, later, has_gap=has_gap)
        for fetched_changes, is_own in fetched:
            self._apply(fetched_changes, is_own=is_own)
        for count, (revision, events, is_own) in enumerate(batches, 1):
            changes = [
                change for event in events for change in self.source.changes(revision, event, watched_inos)
            ]
            # A client's change has this mount as its origin too, but the kernel has raised no event for it.
            is_own = is_own and not any(self._place_of(change) in by_clients for change in changes)
            self._apply(list(dict.fromkeys(changes)), is_own=is_own)  # without duplicates, in order
            if not count % PAGE_NAMES:
                await self._yield_to_loop()
        await self._rescan()
        if len(self.pending) > _UNMERGED_MAX:
            self._merge_pending()

    def _set_watched(self, watched: Set[int]) -> None:
        """Tells the source which watches have begun or ended, and drops the entries of the latter."""
        for inode in watched ^ self._watched:
            self.source.count_watch(self.ino(inode), 1 if inode in watched else -1)
        self._watched = watched
        for inode in self._known.keys() - watched:
            for name in list(self._known[inode]):
                self._set_known((inode, name), None)
            del self._known[inode]
        self._to_rescan &= watched

    def _merge_pending(self) -> None:
        """Keeps only the pending events that are the last for one of their places."""
        last_at = {}
        for at, event in enumerate(self.pending):
            last_at[event.place] = at
            last_at[event.target] = at
        latest = set(last_at.values())
        self.pending = deque(event for at, event in enumerate(self.pending) if at in latest)

    async def finish(self, edited: Iterable[tuple[int, bool]], now_s: float) -> None:
        """Adds the events for contents, attributes and removed inodes, after `update`. `edited` are the
        tree's inodes that clients have changed, each with whether its content has.
        """
        for ino, is_written in edited:
            for place in ((ino, ITSELF), *self.source.places_of(ino)):
                self._add_edit(self._place(*place), _WRITE_EVENTS if is_written else {"attrib"})
        self._queue_edits(now_s)
        for inode, name in list(self.unclosed):
            if inode not in self._watched:
                del self.unclosed[inode, name]
        if self._has_removals:
            self._has_removals = False
            await self._queue_removed_inodes()

    def _queue_edits(self, now_s: float) -> None:
        """Turns `_edits` into events, those of names first. CLOSE_WRITE waits in `unclosed`."""
        edits, self._edits = self._edits, {}
        for place in sorted(edits, key=_is_inode_itself):
            inode, name = place
            if (entry := self._known.get(inode, {}).get(name)) is None:
                continue
            kinds: set[Kind] = edits[place] if stat.S_ISREG(entry.mode) else {"attrib"}
            for kind in sorted(kinds - {"close_write"}):
                self.pending.append(InotifyEvent(kind, place, entry.mode))
            if "close_write" in kinds:
                self.unclosed[place] = now_s

    async def _queue_removed_inodes(self) -> None:
        """Adds a deletion for each watched inode that is gone for good."""
        for count, inode in enumerate(self._watched - self._to_rescan, 1):
            ino = self.ino(inode)
            entry = self._known.get(inode, {}).get(ITSELF)
            with suppress(errors.AccessDenied):
                if entry and await self._is_permanently_deleted(ino):
                    # DELETE_SELF ends the watch, so names whose removals are in later batches go first.
                    # Compared with an empty directory, each name that is still known counts as removed.
                    self._apply(differences(ino, self._known[inode], {ITSELF: entry}), is_own=False)
                    self.pending.append(InotifyEvent("delete", (inode, ITSELF), entry.mode))
                    self._set_known((inode, ITSELF), None)
            if not count % PAGE_NAMES:
                await self._yield_to_loop()

    async def _is_permanently_deleted(self, ino: int) -> bool:
        return not self.source.may_return(ino) and await self.source.entry(ino, ITSELF) is None

    def record(self) -> None:
        """Brings the ledger's copy of the entries up to date."""
        while self._unsaved:
            inode, name = place = self._unsaved.pop()
            if (entry := self._known.get(inode, {}).get(name)) is None:
                self._saved.pop(place, None)
            else:
                self._saved[place] = entry

    # --- rescans ---

    async def _read(self, inode: int) -> dict[bytes, Entry] | None:
        """Returns an inode's current entries, or None while they are hidden, as by a policy or the seal."""
        try:
            await self._yield_to_loop()
            return await self.source.read(self.ino(inode), self._yield_to_loop)
        except errors.AccessDenied:
            self._to_rescan.discard(inode)  # comparing it is useless until the policies change
            for unclosed_inode, name in list(self.unclosed):
                if unclosed_inode == inode:
                    del self.unclosed[inode, name]
            return None
        except errors.AspenError:
            return None  # it stays in `_to_rescan`, so the next update tries again

    async def _start_watch(
        self, inode: int, batches: Sequence[Batch], later: Sequence[Batch], *, has_gap: bool
    ) -> None:
        """Sets the state of a newly found watch, which may be older than the batches."""
        ino = self.ino(inode)
        entries = await self._read(inode)
        if not entries:
            self._to_rescan.add(inode)
            # It is gone or unreadable. An entry with the number 0 and only a type stands in for it.
            entries = {ITSELF: Entry(0, stat.S_IFDIR if self.source.is_directory(ino) else stat.S_IFREG)}
        elif inode in self._to_rescan or later:  # what was just read includes the later changes
            events = chain.from_iterable(batch.events for batch in chain(batches, later))
            entries = self.source.before(events, ino, entries)
        for name, entry in entries.items():
            self._set_known((inode, name), entry)
            if has_gap:
                self._add_edit((inode, name), _WRITE_EVENTS)

    async def _rescan(self) -> None:
        """Finds the changes of each inode in `_to_rescan` by comparing its known entries with the tree's."""
        changes: list[Change] = []
        for inode in list(self._to_rescan):
            if (entries := await self._read(inode)) is not None:
                self._to_rescan.discard(inode)
                changes += differences(self.ino(inode), self._known[inode], entries)
        self._apply(changes, is_own=False)

    # --- changes ---

    def _apply(self, changes: Sequence[Change], *, is_own: bool) -> None:
        """Handles changes that happened at once. The kernel has raised the events of its own.

        The store reports a rename as two changes, so these are paired first. Then each change updates the
        known entries, and gets the events that no move has covered.
        """
        sources, targets = self._pair_moves(changes, is_own=is_own)
        for change in changes:
            place = self._place(change.ino, change.name)
            old = None if change in sources else change.old  # a file that has moved away is not deleted
            new = change.new
            if not is_own and change.old is not None and not _is_same_file(change.old, new):
                self._has_removals = True
            is_name = change.name != ITSELF
            if new is not None or is_name:  # `finish` handles a removed inode
                for watched_place in self._watched_places(place):
                    self._set_known(watched_place, new)
            if change in targets:
                continue
            if not is_own:
                self._report_change(place, old, new, is_name=is_name)
            elif self.tree.has_keys and _has_new_content(old, new):
                self._add_edit(place, {"modify"})  # a key's draft is stored after the kernel's MODIFY

    def _pair_moves(self, changes: Sequence[Change], *, is_own: bool) -> tuple[set[Change], set[Change]]:
        """Handles each file that has left one name and got another. Returns the sources and the targets."""
        rename_key = self.source.rename_key
        departed = {}  # maps the rename key of each file that has left a name to that change
        for change in changes:
            if change.name != ITSELF and change.old and not _is_same_file(change.old, change.new):
                departed[rename_key(change.old)] = change
        departed.pop(None, None)  # the renames of such files cannot be recognised
        sources: set[Change] = set()
        targets: set[Change] = set()
        if not departed:
            return sources, targets
        for change in changes:
            if change.name == ITSELF or change.new is None:
                continue
            key = rename_key(change.new)
            source = departed.get(key)
            if source is not None and source is not change:  # its new file has left another name
                del departed[key]
                sources.add(source)
                targets.add(change)
                self._report_move(source, change, is_own=is_own)
        return sources, targets

    def _report_change(self, place: Place, old: Entry | None, new: Entry | None, *, is_name: bool) -> None:
        """Adds the events for a change that the kernel has not made, of a name or of an inode itself."""
        inode, _ = place
        if old and new and not is_name and self._is_moved_folder(inode, old, new):
            self._report_moved_folder(inode, new)
        elif old and new and (_is_same_file(old, new) or not is_name):  # the file itself has changed
            self._add_edit(place, _event_kinds(old, new))
        elif new and not is_name and stat.S_ISREG(new.mode):  # a secret returns with its old inode
            self._add_edit(place, _WRITE_EVENTS)
        elif is_name and inode in self._watched:
            self._report_replacement(place, old, new)

    def _is_moved_folder(self, inode: int, old: Entry, new: Entry) -> bool:
        """Whether a watched folder of keys has another path. Its number follows from that, or is unknown."""
        is_watched_folder = self.tree.has_keys and stat.S_ISDIR(new.mode) and inode in self._watched
        return is_watched_folder and old.number != new.number and 0 not in (old.number, new.number)

    def _report_moved_folder(self, inode: int, entry: Entry) -> None:
        """Adds the event MOVE_SELF. The move ends at the folder's true name, where the kernel then has it."""
        ino = self.ino(inode)
        target = NOWHERE
        with suppress(errors.AspenError):  # it has been removed since
            parent = self.tree.parent_of(ino)
            if parent != ino and (path := self.source.path_of(ino)):
                target = self._place(parent, path[-1])
        self.pending.append(InotifyEvent("move", NOWHERE, entry.mode, target, inode))

    def _report_move(self, source: Change, target: Change, *, is_own: bool) -> None:
        """Adds the event for a rename, unless the kernel has raised it, and moves the unsent events to the
        new name.
        """
        old_place = self._place_of(source)
        new_place = self._place_of(target)
        old_directory, _ = old_place
        new_directory, _ = new_place
        entry = target.new
        assert entry is not None
        assert source.old is not None
        inode = self._inodes.inode_of(self.tree, entry.number) if self.source.has_links else 0
        is_watched = not self._watched.isdisjoint((old_directory, new_directory, inode))
        if is_watched and not is_own:
            self.pending.append(InotifyEvent("move", old_place, entry.mode, new_place, inode))
        self._add_edit(new_place, self._edits.pop(old_place, set()))
        was_unclosed = self.unclosed.pop(old_place, None) is not None
        if was_unclosed or source.old.content != entry.content:
            self._add_edit(new_place, {"close_write"})

    def _report_replacement(self, place: Place, old: Entry | None, new: Entry | None) -> None:
        """Adds the events for a name that leads to another inode or to none."""
        if old and new and not (stat.S_ISDIR(old.mode) or stat.S_ISDIR(new.mode)):
            # A file that replaces another is reported as moved over it, so the name is never absent.
            self.pending.append(InotifyEvent("move", NOWHERE, new.mode, place))
        else:
            if old:
                self.pending.append(InotifyEvent("delete", place, old.mode))
            if new:
                self.pending.append(InotifyEvent("create", place, new.mode))
        if new and stat.S_ISREG(new.mode):
            self._add_edit(place, _WRITE_EVENTS)

    def _add_edit(self, place: Place, kinds: Set[Kind]) -> None:
        """Notes that the watchers of `place` must get these events. `finish` queues them."""
        if kinds:
            for watched_place in self._watched_places(place):
                self._edits.setdefault(watched_place, set()).update(kinds)

    def _watched_places(self, place: Place) -> list[Place]:
        """Returns the places at which a watcher sees a change of `place`, which include a file's links."""
        inode, name = place
        links = self._links.get(self.ino(inode), ()) if name == ITSELF else ()
        return [place, *links] if inode in self._watched else [*links]

    def _set_known(self, place: Place, entry: Entry | None) -> None:
        """Stores `entry` as the last known state of `place`, or forgets the place if it is None."""
        inode, name = place
        known = self._known.setdefault(inode, {})
        is_link = self.source.has_links and name != ITSELF
        if (old := known.pop(name, None)) and is_link:
            self._links[old.number].discard(place)
            if not self._links[old.number]:
                del self._links[old.number]
        if entry is not None:
            known[name] = entry
            if is_link:
                self._links.setdefault(entry.number, set()).add(place)
        self._unsaved.add(place)


def _is_inode_itself(place: Place) -> bool:
    _, name = place
    return name == ITSELF


def _has_new_content(old: Entry | None, new: Entry | None) -> bool:
    old_content = old.content if old else ()
    return new is not None and new.content != old_content


def _is_same_file(old: Entry, new: Entry | None) -> bool:
    """Whether a name still leads to the same inode."""
    return new is not None and old.number == new.number and not stat.S_IFMT(old.mode ^ new.mode)


def _event_kinds(old: Entry, new: Entry) -> set[Kind]:
    """Returns the kinds of events for a file whose entry has changed from `old` to `new`."""
    kinds: set[Kind] = set()
    if old.content != new.content:
        kinds |= _WRITE_EVENTS
    if old.mode != new.mode or old.attributes != new.attributes:
        kinds.add("attrib")
    return kinds
