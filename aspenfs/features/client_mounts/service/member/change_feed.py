"""Lists a member's recent changes for the clients that have `-o inotify`, and only while it has such clients.

Each event is translated once for all of them. `watched.py` picks what one client may see.
"""

import math
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import chain, islice
from typing import Final, NamedTuple, Protocol

import trio

from aspenfs.limits import MIB
from aspenfs.lru import Lru
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event
from aspenfs.vfs.fronts import Front, Fronts
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, Change, Writers
from aspenfs.vfs.tree import Invalidation, Tree

_EVENTS_MAX: Final = 20_000  # this many events are kept; a client that needs older ones compares instead
_EVENT_BYTES_MAX: Final = 32 * MIB
_KEPT_S: Final = 120.0  # this is far longer than a client takes to find a new watch
_AUTHOR_S: Final = 5.0  # for this long, a change counts as that of the front that has named its place
_GATHER_S: Final = 0.02  # a round waits this long for the rest of a burst
_REST: Final = 4  # the pause after a round is this multiple of its CPU time
_ANY_INODE: Final = range(1, 1 << 63)


class Revision(NamedTuple):
    """The events of one revision in the feed. `weight` estimates their memory, in bytes.

    `translate` fills in `changes` by tree, and in `authors` the front that alone has made a tree's changes.
    """

    number: int
    events: Sequence[Event]
    origin: object
    at_s: float
    weight: int
    changes: dict[Tree, list[Change]]
    authors: dict[Tree, Front | None]


class Follower(Protocol):
    async def catch_up(self) -> None: ...


class ChangeFeed:
    """The recent revisions, at consecutive positions. Those from `start` to `end` are translated."""

    def __init__(self, store: Store, fronts: Fronts, trees: Sequence[Tree], writers: Writers) -> None:
        self._store = store
        self._fronts = fronts
        self._trees = trees
        self.writers = writers
        # Maps each tree that has inotify to the feed's own translator of its events.
        self._sources = {tree: tree.inotify.for_another_reader() for tree in trees if tree.inotify}
        self._revisions = deque[Revision]()
        self._weight = 0
        # Maps a tree, an inode and a name to the fronts that have lately announced a change there, each with
        # its time. It is filled only while there are followers, and cleared at a gap.
        self._named: Lru[tuple[Tree, int, bytes], dict[Front | None, float]] = Lru(_EVENTS_MAX)
        self._complete_s = 0.0  # no revision after this time is missing
        self.start = self.end = 0
        self.followers: set[Follower] = set()
        self.changed = trio.Event()
        self.lock = trio.Lock()

    def follow(self, follower: Follower) -> None:
        if not self._complete_s:  # the first follower ever
            keyspaces = {keyspace for tree in self._trees for keyspace in tree.keyspaces}
            self._store.observe(self._observe, keyspaces)
            self._fronts.observers.append(self._note_author)
            self._fronts.gaps.append(self._lose_all)
        if not self.followers:
            self._lose_all()
        self.followers.add(follower)

    def _lose_all(self) -> None:
        """Drops all revisions. It skips a position, so that each follower is behind `start`."""
        self.start = self.end = self.start + len(self._revisions) + 1
        self._revisions = deque()
        self._weight = 0
        self._complete_s = time.monotonic()
        self._named.clear()
        self.changed.set()

    def _observe(self, number: int, events: Sequence[Event], origin: object) -> None:
        if not self.followers:
            return
        now_s = time.monotonic()
        revisions = self._revisions
        # After its key, an event has the new and the old row.
        weight = sum(len(row.value) for event in events for row in event[1:] if row)
        # A charge for each event, so that the one bound on bytes also enforces _EVENTS_MAX.
        weight += len(events) * (_EVENT_BYTES_MAX // _EVENTS_MAX)
        revisions.append(Revision(number, events, origin, now_s, weight, {}, {}))
        self._weight += weight
        while revisions and (self._weight > _EVENT_BYTES_MAX or revisions[0].at_s < now_s - _KEPT_S):
            oldest = revisions.popleft()
            self._weight -= oldest.weight
            self._complete_s = oldest.at_s
            self.start += 1
        self.end = max(self.start, self.end)
        self.changed.set()

    def _note_author(self, tree: Tree, changed: Invalidation, by: Front | None) -> None:
        ino, name = (changed.ino, ITSELF) if changed.parent is None else (changed.parent, changed.name)
        if self.followers and ino is not None:
            now_s = time.monotonic()
            former = self._named.get((tree, ino, name)) or {}
            recent = {front: at_s for front, at_s in former.items() if at_s > now_s - _AUTHOR_S}
            self._named.keep((tree, ino, name), recent | {by: now_s})

    def position(self, age_s: float) -> int | None:
        """Returns the position of the first revision that is at most that old, or None if it is lost."""
        if (since_s := time.monotonic() - age_s) < self._complete_s:
            return None
        return self.start + bisect_left(self._revisions, since_s, key=lambda revision: revision.at_s)

    def since(self, position: int) -> list[Revision]:
        """Returns the revisions from a position on. Those from `end` on have only their events."""
        count = self.start + len(self._revisions) - position
        return list(islice(reversed(self._revisions), max(0, count)))[::-1]

    async def translate(self) -> None:
        """Fills in `changes` and `authors` of the revisions from `end` on, and moves `end`. Hold `lock`."""
        for position, revision in enumerate(self.since(self.end), self.end):
            for tree, source in self._sources.items():
                by_event = (source.changes(revision.number, event, _ANY_INODE) for event in revision.events)
                distinct = dict.fromkeys(chain.from_iterable(by_event))
                changes = [change for change in distinct if change.old != change.new]
                revision.changes[tree] = changes
                # A change begins with its inode and its name.
                named = (self._named.get((tree, *change[:2])) or {} for change in changes)
                oldest_s = revision.at_s - _AUTHOR_S
                fronts = {front for authors in named for front, at_s in authors.items() if at_s > oldest_s}
                if len(fronts) == 1 and revision.origin is tree.origin:
                    revision.authors[tree] = fronts.pop()
            self.end = max(self.end, position + 1)
            if not self.end % PAGE_NAMES:
                await trio.lowlevel.checkpoint()

    async def round(self) -> None:
        """Waits for changes, and has each follower send its part."""
        with trio.move_on_after(1 if self.followers else math.inf):
            await self.changed.wait()
        self.writers.tick()
        if not self.changed.is_set():
            if not self.followers:
                self._lose_all()  # this frees the memory
            return
        await trio.sleep(_GATHER_S)
        self.changed, began_s = trio.Event(), time.thread_time()
        for follower in list(self.followers):
            await follower.catch_up()
        await trio.sleep(min(1, _REST * (time.thread_time() - began_s)))
