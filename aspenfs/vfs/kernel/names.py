"""The names that the kernel has: one record for each, with its state and the transitions between states.

A walk through cached names sends no request. When another host renames `live`, only this record shows that an
OPEN of `live/page` may have used the old name.
docs/dev/design/coherence.md, "Names", has the table of them. `paths/tracker.py` decides which requests a
state refuses. Names of files are recorded only while other hosts can change them. Inode numbers are the
kernel's.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from aspenfs.limits import ABSENT_NAMES_MAX
from aspenfs.lru import Lru
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.kernel.ageing import LONG_TICKS, SHORT_TICKS, WALK_TICKS, Record
from aspenfs.vfs.kernel.coherence import Coherence
from aspenfs.vfs.ledger import Tables

Name = tuple[int, bytes]  # a directory, and a name in it

_FORMER_NAMES_MAX: Final = 16_384  # more than a busy host looks up in one tick

CACHED: Final = "cached"  # the kernel may use it without a LOOKUP
OUTDATED: Final = "outdated"  # the kernel may still use it, but another host has changed it
UNCACHED: Final = "uncached"  # each walk looks it up; one that has done so may be under way
ABSENT: Final = "absent"  # the kernel may report ENOENT without a LOOKUP
DORMANT: Final = "dormant"  # a directory's name that no recent walk has used


@dataclass(slots=True, eq=False)
class Entry(Record):
    """A name with the inode that the kernel was given for it, or 0. One that was replaced stays until it has
    aged, since walks may have come through it.
    """

    name: Name
    inode: int
    state: str = UNCACHED
    contended_until: int = 0  # the tick until which it gets no timeout, because other hosts change it
    change: int = 0  # the number of the change that has made it OUTDATED; 0 if it only may have changed
    bypassers: frozenset[int] = frozenset()  # the threads that have since looked up the directory's new name
    is_removed: bool = False  # a call of this kernel removes or has removed it, while it was cached
    # Only a directory's entry uses the following fields.
    expires_ns: int = 0  # the kernel's timeout ends at this time, which is 0 if it is unknown
    expired_until_ns: int = 0  # when it was last given a timeout after the earlier one had ended
    wanted_until: int = 0  # the tick until which a rename needs it to have a timeout
    # It exists during this kernel's RENAME of the directory, and is set at its end.
    renaming: Signal | None = None
    moves: int = 0  # this many of those RENAMEs have succeeded

    @property
    def parent(self) -> int:
        return self.name[0]

    @property
    def basename(self) -> bytes:
        return self.name[1]


class KernelNames:
    """The records of all names that the kernel has.

    `directories` has the name under which the kernel has each directory, for as long as it knows the inode.
    `is_full` means that the last absent name could not be recorded.
    """

    def __init__(self, coherence: Coherence, knows: Callable[[int], bool], table: Tables) -> None:
        self._coherence = coherence
        self._ageing = coherence.ageing
        self._knows = knows
        # Maps a name to its newest entry, from `given` until that has aged. A directory's entry stays for as
        # long as it is in `directories`.
        self._by_name: dict[Name, Entry] = {}
        # Maps an inode to its entries, also the replaced ones, until the last of them is removed.
        self._by_inode: dict[int, list[Entry]] = {}
        self.get = self._by_name.get
        self._ended = self._end
        self.outdated: set[Entry] = set()
        self.is_full = False
        self._absent_count = 0
        self._any_absent_until = 0  # until this tick, the kernel may have absent names that have no record
        self.directories: dict[int, Name] = table("paths.directories")
        # Maps the inodes that have last lost an entry, or left `directories`, to that name.
        self._former: Lru[int, Name] = Lru(_FORMER_NAMES_MAX)
        # Maps a directory to the number of its children in `directories`, while it has any.
        self.subdirectory_counts = Counter(parent for parent, _ in self.directories.values())
        # Holds the ABSENT names of a single node that others can join, until they end.
        self._long_absent: dict[Name, None] = table("absent")
        # While the kernel has long timeouts, this maps each invalidated name to its batch, until
        # `forget_invalidated` finds that finished.
        self._invalidating: dict[Name, int] = table("invalidating")
        self._batch = 0  # the earlier batches are finished when `_batch_mark` is
        self._batch_mark: int | None = None
        for inode, name in list(self.directories.items()):
            self._by_name[name] = entry = Entry(name, inode)
            self._by_inode[inode] = [entry]
            self._end(entry)

    # --- questions ---

    def inode_of(self, name: Name) -> int | None:
        """Returns the inode that the kernel has last been given for a name, or None."""
        return (entry.inode or None) if (entry := self.get(name)) else None

    def is_cached(self, name: Name) -> bool:
        return (entry := self.get(name)) is not None and entry.state == CACHED

    def directory_at(self, name: Name) -> Entry | None:
        entry = self.get(name)
        return entry if entry is not None and self.directories.get(entry.inode) == name else None

    def may_cache(self, name: Name, inode: int) -> bool:
        """Whether a name may get a timeout. Without one, each thread that uses the new name of a directory
        shows itself by a LOOKUP.
        """
        if (entry := self.get(name)) is not None and entry.contended_until > self._ageing.now:
            return False
        return not (self.outdated and any(other.state == OUTDATED for other in self.of(inode)))

    def removed(self, inode: int) -> Sequence[Entry]:
        """Returns the cached names of an inode, if this kernel has removed them all. Other hosts see a
        removal before the kernel has its reply, so a walk that began after their next change may have used
        one.
        """
        entries = self._by_inode.get(inode, ())
        removed = entries and [entry for entry in entries if entry.is_removed]
        if removed and all(entry.is_removed or entry.state != CACHED for entry in entries):
            return removed
        return ()

    def of(self, inode: int) -> Sequence[Entry]:
        return self._by_inode.get(inode, ())

    def last_name(self, inode: int) -> Name | None:
        """Returns the name by which the kernel has last found an inode, for the paths in messages.

        It outlasts its entry, since a call can wait through an outage between its LOOKUP and its OPEN.
        """
        entries = self._by_inode.get(inode)
        return entries[-1].name if entries else self._former.get(inode)

    def above(
        self, inodes: Iterable[int], *, with_dormant: bool = False, walked: Collection[Name] = ()
    ) -> list[Entry]:
        """Returns the names through which a recent walk may have reached these inodes, the lowest first. If
        it is known to have `walked` one name of an inode, the others are left out.
        """
        on_the_way = list[Entry]()
        seen = set(inodes)
        queue = list(seen)
        for inode in queue:
            entries = self._by_inode.get(inode, ())
            walked_entries = [entry for entry in entries if entry.name in walked] if walked else ()
            for entry in walked_entries or entries:
                if with_dormant or entry.state != DORMANT:
                    on_the_way.append(entry)
                    if (parent := entry.name[0]) not in seen:
                        seen.add(parent)
                        queue.append(parent)
        return on_the_way

    def in_state(self, state: str) -> list[Entry]:
        return [entry for entry in self._by_name.values() if entry.state == state]

    # --- transitions by replies ---

    def given(self, name: Name, inode: int, *, is_directory: bool = False) -> Entry:
        """Records an entry that is sent to the kernel. Call `cache` next if it has a timeout."""
        entry = self.get(name)
        if entry is None or entry.inode != inode:
            former = entry
            entry = Entry(name, inode)
            if former is not None:
                entry.contended_until = former.contended_until
                self.dropped(name)
            self._by_name[name] = entry
            if inode:
                self._by_inode.setdefault(inode, []).append(entry)
        entry.is_removed = False
        if entry.state in (UNCACHED, DORMANT):
            entry.state = UNCACHED
            self._ageing.keep(entry, WALK_TICKS, self._ended)
        if is_directory and self.directories.get(inode) != name:
            self.invalidate_former(name, inode)
            self._leave(inode)
            self.directories[inode] = name
            self.subdirectory_counts[name[0]] += 1
        return entry

    def cache(self, entry: Entry, ticks: int = WALK_TICKS) -> None:
        if entry.state != CACHED or entry.ends < self._ageing.now + ticks:
            self._enter(entry, CACHED, ticks)

    def absent(self, name: Name) -> None:
        """Records a negative entry that the kernel is about to get."""
        entry = self.get(name)
        coherence = self._coherence
        is_new = entry is None or entry.state != ABSENT
        self.is_full = is_new and self._absent_count >= ABSENT_NAMES_MAX
        if self.is_full:
            self._any_absent_until = max(self._any_absent_until, self._ageing.now + SHORT_TICKS)
            return
        self._enter(self.given(name, 0), ABSENT, LONG_TICKS if coherence.alone else SHORT_TICKS)
        if is_new:
            self._absent_count += 1
        if coherence.alone:
            self._long_absent[name] = None

    def dropped(self, name: Name) -> None:
        """Records that the kernel itself drops or replaces its entry for a name."""
        if (entry := self.get(name)) is None:
            return
        if entry.state == ABSENT:
            self._end(entry)
        elif entry.state == CACHED:
            self._enter(entry, UNCACHED, WALK_TICKS)
        if self.directories.get(entry.inode) == name:
            self._leave(entry.inode)

    def moved(self, entries: dict[Name, Entry | None]) -> None:
        """Records that the kernel moves entries with their timeouts. `entries` maps each new name to its
        entry.
        """
        sources = filter(None, entries.values())
        before = {source: (source.state, source is self.directory_at(source.name)) for source in sources}
        for name in (*entries, *(entry.name for entry in before)):
            self.dropped(name)
        for name, source in entries.items():
            if source is not None and source.inode:
                state, is_directory = before[source]
                target = self.given(name, source.inode, is_directory=is_directory)
                target.expires_ns = source.expires_ns
                source.wanted_until = 0
                source.moves += 1
                if state in (CACHED, OUTDATED):
                    self.cache(target)

    @contextmanager
    def removing(self, name: Name) -> Iterator[None]:
        """Encloses a request that takes a name from its file."""
        entry = self.get(name)
        if entry is None or entry.state != CACHED or entry.inode in self.directories:
            yield
            return
        entry.is_removed = True
        try:
            yield
        except BaseException:
            entry.is_removed = False
            raise

    def forgotten(self, inode: int) -> None:
        if inode in self.directories:
            self._leave(inode)

    # --- transitions by other hosts' changes ---

    def changed(self, name: Name, *, is_certain: bool = True) -> None:
        """Records that a name has changed, or may have, and not through this kernel."""
        if (entry := self.get(name)) is None or entry.state == ABSENT:
            return
        if self._coherence.alone:
            self.dropped(name)
        elif entry.state != DORMANT:
            self.contend(entry)
            if entry.state == CACHED and not self._coherence.is_uncached:  # else its timeout has run out
                self.outdate(entry, self._ageing.next_change() if is_certain else 0)

    def all_changed(self, directory: int | None = None) -> None:
        """Records that any name may have changed, or that all in one directory have."""
        for entry in self.in_state(CACHED):
            if directory in (None, entry.name[0]):
                self.changed(entry.name, is_certain=directory is not None)

    def contend(self, entry: Entry) -> None:
        """Keeps a name from getting a timeout for a while, so that each walk through it sends a LOOKUP."""
        entry.contended_until = self._ageing.now + WALK_TICKS

    def outdate(self, entry: Entry, change: int) -> None:
        self._enter(entry, OUTDATED, SHORT_TICKS)
        entry.change = change
        entry.bypassers = frozenset()
        self.outdated.add(entry)

    # --- ageing ---

    def _enter(self, entry: Entry, state: str, ticks: int) -> None:
        if entry.state == OUTDATED:
            self.outdated.remove(entry)
        entry.state = state
        self._ageing.keep(entry, ticks, self._ended)

    def _end(self, entry: Entry) -> None:
        """Passes an entry whose state has aged to the next state, or removes it."""
        if entry.state == ABSENT:
            self._absent_count -= 1
            self._long_absent.pop(entry.name, None)
        if entry.state in (CACHED, OUTDATED) or entry.contended_until > self._ageing.now:
            self._enter(entry, UNCACHED, WALK_TICKS)
        elif self.directory_at(entry.name) is not entry:
            self._remove(entry)
        else:
            entry.state = DORMANT
            if not self._knows(entry.inode):  # its reply was never sent
                self._leave(entry.inode)

    def _leave(self, inode: int) -> None:
        """Records that the kernel has no name for a directory any more."""
        if (name := self.directories.pop(inode, None)) is None:
            return
        self._former.keep(inode, name)
        if (left := self.subdirectory_counts.pop(name[0]) - 1) > 0:
            self.subdirectory_counts[name[0]] = left
        if (entry := self.get(name)) is not None and entry.state == DORMANT:
            self._remove(entry)

    def _remove(self, entry: Entry) -> None:
        self._ageing.drop(entry)
        if self.get(entry.name) is entry:
            del self._by_name[entry.name]
        if entry.inode:
            self._former.keep(entry.inode, entry.name)
            others = self._by_inode[entry.inode]
            others.remove(entry)
            if not others:
                del self._by_inode[entry.inode]

    # --- invalidations ---

    def invalidate(self, name: Name, child_known: bool | None = None) -> None:
        """Invalidates a changed name and its directory. `child_known` is whether the kernel knows the inode
        that the name led to: False also if there was none, None if that is not known.
        """
        coherence = self._coherence
        entry = self.get(name)
        may_be_absent = self._any_absent_until > self._ageing.now or (entry and entry.state == ABSENT)
        if child_known is not False or may_be_absent:
            coherence.kernel.invalidate_entry(*name)
            if coherence.has_long_timeouts:
                self._invalidating[name] = self._batch
        coherence.inode_changed(name[0], coherence.may_cache_listings(), keeps_size=True)

    def invalidate_former(self, name: Name, inode: int) -> bool:
        """Invalidates the name of a directory under another parent. Returns whether it had one.

        The kernel moves a directory's only entry when a lookup finds it elsewhere. It only tries the locks
        for that, so during any rename the lookup would fail with ESTALE (`__d_unalias` in fs/dcache.c).
        """
        former = self.directories.get(inode, name)
        if former[0] == name[0] or not self._knows(inode):
            return False
        self._leave(inode)
        self._coherence.kernel.invalidate_entry(*former)
        return True

    def forget_invalidated(self) -> None:
        """Removes the names from the ledger whose invalidation is finished. Call it often."""
        while self._invalidating:
            if self._batch_mark is None:
                self._batch += 1
                self._batch_mark = self._coherence.kernel.mark()
            if not self._coherence.kernel.is_finished(self._batch_mark):
                return
            self._batch_mark = None
            for name in [name for name, batch in self._invalidating.items() if batch < self._batch]:
                del self._invalidating[name]

    def invalidate_inherited(self) -> None:
        """Invalidates the names that the previous daemon did not get to, and adopts its absent ones."""
        coherence = self._coherence
        if not coherence.alone:  # the ledger lacks them
            self._any_absent_until = self._ageing.now + SHORT_TICKS
        for name in list(self._long_absent):
            self.absent(name)
        self._batch = max(self._invalidating.values(), default=0)
        for name in self._invalidating:
            coherence.kernel.invalidate_entry(*name)
