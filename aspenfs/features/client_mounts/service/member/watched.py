"""The member's side of inotify on one client: sends its watched inodes' entries, and then their changes.

The client names each watch by a *key* of its own. Where a list of changes would not suffice, as when the
inode is removed, moved or given another mode, the watch is *dropped*: the client asks for it again, which
checks its rights anew, and compares.
"""

import stat
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import SECRETS, TREES
from aspenfs.features.client_mounts.core.protocol import NAMES_MAX, Notice, Watched
from aspenfs.features.client_mounts.service.member.change_feed import ChangeFeed, Revision
from aspenfs.features.client_mounts.service.member.client_cache import ClientCache, Known
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, Change, ChangeSource, Entry, differences
from aspenfs.vfs.inotify.watches import NOWHERE
from aspenfs.vfs.tree import Tree

WATCHES_MAX: Final = 8192  # one connection has at most this many watches
WATCHED_NAMES_MAX: Final = 65_536  # all watches of a connection together show at most this many names

# Maps a tree, an inode and a name to the position of their last change that passes `_is_move`.
_Moves = dict[tuple[Tree, int, bytes], int]


@dataclass(slots=True, eq=False)
class _Watch:
    """One watch of the client on one inode."""

    key: int
    known: Known
    source: ChangeSource
    has_names: bool  # it shows a directory's entries too
    path: Sequence[bytes]  # only a directory or a secret has one
    since: int  # this is the position of the first revision to send
    shown: dict[bytes, Entry]  # the client has these entries, by name
    is_behind: bool  # `shown` includes changes that are yet to be sent
    weight: int  # it adds this much in `count_watch`

    @property
    def tree(self) -> Tree:
        return self.known.scope.tree

    async def read(self, names_max: int) -> dict[bytes, Entry]:
        if self.has_names:
            return await self.source.read(self.known.ino, trio.lowlevel.checkpoint, names_max)
        itself = await self.source.entry(self.known.ino, ITSELF)
        return {ITSELF: itself} if itself else {}


class WatchedInodes:
    """The watches of one connection. `notify` sends a notice."""

    def __init__(self, feed: ChangeFeed, cache: ClientCache, notify: Callable[[Any], None]) -> None:
        self._feed = feed
        self._cache = cache
        self._notify = notify
        # Maps the client's key to its watch, from `add` until the client removes it or it is dropped.
        self._watches: dict[int, _Watch] = {}
        # Maps an inode to its own watches, and in files/ to its names in watched directories.
        # `_keep` updates it with each change of a watch's `shown`.
        self._places: dict[tuple[Tree, int], set[tuple[_Watch, bytes]]] = {}
        self._position = 0  # the feed's revisions before this one are sent
        self._name_count = 0  # all watches together show this many names
        self._lock = trio.Lock()

    def close(self) -> None:
        self._feed.followers.discard(self)
        for key in list(self._watches):
            self._forget(key)

    def _send(self, watch: _Watch, kind: Watched, *fields: Any) -> None:
        self._notify((Notice.WATCHED, watch.known.path.tree, kind, *fields))

    # --- calls ---

    async def remove(self, keys: Iterable[int]) -> None:
        """Ends watches. Also without any, the member keeps its changes for this client from now on."""
        self._feed.follow(self)
        async with self._lock:
            for key in keys:
                self._forget(key)

    async def add(
        self, key: int, known: Known, source: ChangeSource, age_s: float, weight: int, *, has_names: bool
    ) -> None:
        """Sends what an inode shows, and later its changes from `age_s` ago on. Raises NotFound."""
        self._feed.follow(self)
        async with self._lock:
            self._forget(key)
            if len(self._watches) >= WATCHES_MAX:
                raise errors.Overloaded(f"a client cannot have more than {WATCHES_MAX} watches")
            feed = self._feed
            is_secret = known.path.tree == SECRETS
            path = source.path_of(known.ino) if has_names or is_secret else ()
            # Before the client was given the inode, that may have been outside the export.
            since = feed.position(age_s) and feed.position(min(age_s, time.monotonic() - known.given_s))
            now = feed.position(0) or 0
            is_behind = since is not None and since < now and not is_secret
            watch = _Watch(key, known, source, has_names, path, since or now, {}, is_behind, weight)
            shown = await watch.read(WATCHED_NAMES_MAX - self._name_count)
            if not shown or not known.is_inside():
                raise errors.NotFound("the inode no longer exists")
            self._watches[key] = watch
            self._position = min(self._position or now, watch.since)
            source.count_watch(known.ino, weight)
            for name, entry in shown.items():
                self._keep(watch, name, entry)
            pairs = list(shown.items())
            for at in range(0, len(pairs), NAMES_MAX):
                self._send(watch, Watched.SHOWN, key, path, pairs[at : at + NAMES_MAX])
            if since is None:  # the feed no longer has all changes since then
                self._doubt(watch)
            else:
                events = chain.from_iterable(revision.events for revision in feed.since(since))
                self._send_differences(watch, source.before(events, known.ino, shown))
            feed.changed.set()

    def _doubt(self, watch: _Watch) -> None:
        """Reports everything as changed."""
        unlike_any = {name: entry._replace(content=(0,)) for name, entry in watch.shown.items()}
        self._send_differences(watch, unlike_any)

    def _send_differences(self, watch: _Watch, before: dict[bytes, Entry]) -> None:
        changes = differences(watch.key, before, watch.shown)
        if not watch.has_names:
            changes = [change for change in changes if not change.name]
        for at in range(0, len(changes), NAMES_MAX):
            self._send(watch, Watched.CHANGED, changes[at : at + NAMES_MAX], False)

    async def writers(self, places: Sequence[tuple[int, bytes, int]]) -> list[bool]:
        """Returns whether each file may be open for writing. Each has the milliseconds since its change."""
        names = list[tuple[int, bytes]]()
        changed_s = dict[int, dict[bytes, float]]()
        now_s = time.monotonic()
        for key, name, age_ms in places:
            if (watch := self._watches.get(key)) is None or name not in watch.shown:
                raise errors.Conflict("the client has not yet received a change for this watch")
            tree = watch.known.path.tree
            shared_name = watch.source.shared_name(watch.known.ino, name)
            names.append((tree, shared_name))
            changed_s.setdefault(tree, {})[shared_name] = now_s - age_ms / 1000
        open_names = {
            tree: await self._feed.writers.find(TREES[tree], times) for tree, times in changed_s.items()
        }
        return [name in open_names[tree] for tree, name in names]

    # --- changes ---

    async def catch_up(self) -> None:
        """Sends the changes so far."""
        feed = self._feed
        async with self._lock:
            async with feed.lock:
                await feed.translate()
            start = self._position
            end = feed.end
            self._position = feed.end
            if start < feed.start or not self._watches:
                return self._drop(list(self._watches.values()))
            revisions = feed.since(start)[: max(0, end - start)]
            await self._check(revisions, start)
            for position, revision in enumerate(revisions, start):
                for tree, changes in revision.changes.items():
                    self._pass(tree, changes, position, is_own=revision.authors.get(tree) is self._cache)
                if not position % PAGE_NAMES:
                    await trio.lowlevel.checkpoint()
        return None

    async def _check(self, revisions: Sequence[Revision], start: int) -> None:
        """Drops the watches that are no longer what they were, and compares those of secrets.

        It runs before the changes of `revisions` are sent, so that a client learns no name in a directory
        that has left the export or got another mode. `start` is the position of the first revision.
        See `test_a_watch_shows_no_name_that_its_client_may_not_list`.
        """
        keyspaces = {event.key[:2] for revision in revisions for event in revision.events}
        moves: _Moves = {
            (tree, change.ino, change.name): position
            for position, revision in enumerate(revisions, start)
            for tree, changes in revision.changes.items()
            for change in filter(_is_move, changes)
        }
        moved = {tree for tree, _, _ in moves}
        for count, watch in enumerate(list(self._watches.values()), 1):
            try:
                may_have_moved = watch.tree in moved
                holds = await self._still_holds(watch, keyspaces, moves, may_have_moved=may_have_moved)
            except errors.AspenError:
                holds = False
            if not holds:
                self._drop([watch])
            watch.is_behind = False
            if not count % PAGE_NAMES:
                await trio.lowlevel.checkpoint()

    async def _still_holds(
        self, watch: _Watch, keyspaces: set[bytes], moves: _Moves, *, may_have_moved: bool
    ) -> bool:
        """Whether a watch may go on after some revisions. It sends the new path of a moved directory."""
        known = watch.known
        source = watch.source
        if known.number not in self._cache.known:
            return False
        if known.path.tree == SECRETS and source.depends_on(known.ino, keyspaces):
            # Secrets have no list of changes. Any difference makes the client watch anew and compare.
            return await watch.read(WATCHED_NAMES_MAX) == watch.shown
        if not may_have_moved:
            return True
        # The move of any directory above the inode may have taken it out of the export.
        holds = await source.entry(known.ino, ITSELF) is not None and known.is_inside()
        if holds and watch.has_names:
            # A change of the directory itself may have ended the right to list it.
            holds = moves.get((watch.tree, known.ino, ITSELF), 0) < watch.since
            if (path := source.path_of(known.ino)) != watch.path:
                watch.path = path
                self._send(watch, Watched.SHOWN, watch.key, path, ())
        return holds

    def _pass(self, tree: Tree, changes: Sequence[Change], position: int, *, is_own: bool) -> None:
        """Sends the changes of one revision that concern watches, with the other ends of their renames."""
        seen = list[Change]()
        unseen = list[Change]()
        last: _Watch | None = None  # any watch that is concerned gives the notice its tree
        for change in changes:
            places = self._places_of(tree, change, position)
            for watch, name in places:
                self._keep(watch, name, change.new)
                seen.append(change._replace(ino=watch.key, name=name))
                last = watch
            if change.name and not places:
                unseen.append(change)
        for end, own_watch in self._other_ends(tree, seen, unseen, position):
            seen.append(end)
            last = last or own_watch
        if last is not None:
            self._send(last, Watched.CHANGED, seen, is_own)
            if self._name_count > WATCHED_NAMES_MAX:
                self._drop([last])

    def _places_of(self, tree: Tree, change: Change, position: int) -> list[tuple[_Watch, bytes]]:
        """Returns the watches that show a change, each with the name under which it does."""
        places = self._places.get((tree, change.ino))
        if not places:
            return []
        begun = [(watch, name) for watch, name in places if position >= watch.since]
        if change.name:  # only the directory's own watches show its names
            return [(watch, change.name) for watch, name in begun if watch.has_names and not name]
        is_edit = change.old and change.new
        return begun if is_edit else []

    def _other_ends(
        self, tree: Tree, seen: Sequence[Change], unseen: Sequence[Change], position: int
    ) -> list[tuple[Change, _Watch | None]]:
        """Returns the changes of unwatched names that the client needs to recognise a rename: those whose
        entry is also in `seen`, and those whose inode has a watch of its own, which then comes along.

        Their places are withheld, since they may lie outside the export.
        """
        assert tree.inotify is not None
        key = tree.inotify.rename_key
        seen_entries = (entry for change in seen if change.name for entry in (change.old, change.new))
        ends = {key(entry) for entry in seen_entries if entry} - {None}
        other_ends = []
        for change in unseen:
            for entry, pair in ((change.old, (change.old, None)), (change.new, (None, change.new))):
                if not entry:
                    continue
                places = self._places.get((tree, entry.number), ()) if tree.inotify.has_links else ()
                own_watches = (watch for watch, name in places if not name and position >= watch.since)
                own_watch = next(own_watches, None)
                if own_watch or key(entry) in ends:
                    other_ends.append((Change(*NOWHERE, *pair), own_watch))
        return other_ends

    def _keep(self, watch: _Watch, name: bytes, entry: Entry | None) -> None:
        """Sets or removes one entry of a watch's `shown`, and updates `_places` and `_name_count`."""
        old = watch.shown.pop(name, None)
        is_listed = watch.source.has_links or not name
        if old is not None:
            self._name_count -= 1
        if old is not None and is_listed:
            inode = watch.tree, old.number if name else watch.known.ino
            self._places[inode].discard((watch, name))
            if not self._places[inode]:
                del self._places[inode]
        if entry is not None:
            self._name_count += 1
            watch.shown[name] = entry
            if is_listed:
                inode = watch.tree, entry.number if name else watch.known.ino
                self._places.setdefault(inode, set()).add((watch, name))

    def _forget(self, key: int) -> None:
        if (watch := self._watches.pop(key, None)) is not None:
            watch.source.count_watch(watch.known.ino, -watch.weight)
            for name in list(watch.shown):
                self._keep(watch, name, None)

    def _drop(self, watches: Iterable[_Watch]) -> None:
        for watch in watches:
            if watch.is_behind:
                self._doubt(watch)
            self._forget(watch.key)
            self._send(watch, Watched.DROPPED, watch.key)


def _is_move(change: Change) -> bool:
    """Whether a change may remove or move a watched inode, or change who may list it."""
    old, new = change.old, change.new
    return old is not None and (new is None or old.number != new.number or stat.S_ISDIR(old.mode))
