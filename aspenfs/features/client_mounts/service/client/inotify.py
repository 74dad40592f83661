"""Reports the changes of a client's trees for inotify, from a local copy of the watched inodes' entries.

When a program watches an inode, the client asks its member for a watch (`watched.py`). The member sends the
inode's entries, and then each change, as notices. They are queued, and applied to the copy when the inotify
task next calls `fetch`.

A *stem* is a directory above the exported paths, such as `files/` if only `files/builds` is exported. The
member does not know it, so the client watches each exported path in it instead.
"""

import itertools
import math
import stat
import time
from collections.abc import AsyncIterator, Callable, Container, Hashable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS, SNAPSHOTS, TREES, ExportPath
from aspenfs.features.client_mounts.core.protocol import ENTRIES_MAX, TREE_SHIFT, Notice, Reference, Watched
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.features.client_mounts.tree.remote import RemoteExport
from aspenfs.monitoring import conditions
from aspenfs.vfs.inotify.source import ITSELF, Change, ChangeSource, Entry, Place

_RETRY_S: Final = 5.0  # a missing or forbidden inode is watched again after this pause
_NOTICES_MAX: Final = 20_000  # after more notices between two rounds, all watched inodes are compared
_STEM_ENTRY: Final = Entry(0, stat.S_IFDIR | 0o555)


class _Refusal(Enum):
    """Why the member has refused a watch."""

    DENIED = auto()  # the client may not read the inode
    OVER_LIMIT = auto()  # the client has too many watches, or they have too many names


@dataclass(slots=True)
class _Watch:
    """One watch at the member, from the first attempt to set it until no program watches its inode."""

    id: int  # the protocol calls it the watch's key
    ino: int
    name: bytes  # ITSELF, or the name of an exported path if `ino` is a stem
    retry_at_s: float | None = None  # the time of the next attempt; None while the member has the watch
    refusal: _Refusal | None = None


class _WriterQuery(NamedTuple):
    """An item of the call `writers`, which asks whether a file is open for writing."""

    watch_id: int
    name: bytes
    age_ms: int  # of the file's last change


class RemoteWatches:
    """Gives each tree of a client its `ChangeSource`, and implements `Writers`. `wake` asks for a round."""

    def __init__(self, remote: RemoteExport, subtree: bytes) -> None:
        self.remote = remote
        self.watch_ids = itertools.count(1)
        self.subtree = [name for name in subtree.split(b"/") if name][1:]  # below the tree's own name
        self.wake: Callable[[], None] = lambda: None
        # Maps the index of each tree but .snapshots to its source.
        self._sources: dict[int, RemoteChanges] = {}
        for index, (tree, _) in remote.tables.items():
            if index != SNAPSHOTS:
                tree.inotify = self._sources[index] = RemoteChanges(self, index)
        remote.tell_inotify = self._on_notice

    def _on_notice(self, kind: int | None, number: int, *fields: Any) -> None:
        """Passes a member's notice to its tree. A `kind` of None means that a new connection has begun."""
        if kind is None:
            for source in self._sources.values():
                source.needs_resync = True
        elif kind == Notice.WATCHED:  # `number` is the index of a tree
            self._sources[number].enqueue(fields)
        elif kind == Notice.MOVED:
            if FILES in self._sources:
                self._sources[FILES].on_path_moved()
        elif kind in (Notice.TICKET, Notice.INODE):  # `number` is that of an inode
            if number >> TREE_SHIFT == KV and KV in self._sources:
                self._sources[KV].on_prefix_changed(number, has_moved=kind == Notice.TICKET)
        else:
            return
        self.wake()  # also if no source was concerned, since a program may have added a watch

    async def call(self, name: str, *arguments: Any) -> Any:
        return (await self.remote.link.run_call(RemoteCall(name, arguments))).result

    def warnings(self) -> list[conditions.Finding]:
        count = sum(source.count_over_limit() for source in self._sources.values())
        advice = "a client can watch at most 8,192 inodes and 65,536 names: watch fewer, or use a member"
        if not count:
            return []
        cause = f"{count} inotify watches receive no events from other hosts"
        return [conditions.INOTIFY_INCOMPLETE(cause, advice)]

    def tick(self) -> None:
        pass  # the member keeps track of the writers

    async def find(self, tree: str, changed_s: Mapping[bytes, float]) -> set[bytes]:
        return await self._sources[TREES.index(tree)].find_writers(changed_s)


class RemoteChanges(ChangeSource):
    """The changes of one tree of a client, from its watches at the member."""

    def __init__(self, member: RemoteWatches, index: int) -> None:
        self._member = member
        self._index = index
        self.has_links = index == FILES
        self._tree, self._inodes = member.remote.tables[index]

        # The watches, by their inode and name, and by their id.
        self._watches: dict[Place, _Watch] = {}
        self._watches_by_id: dict[int, _Watch] = {}
        self.needs_resync = True  # notices may have been lost, so all watches must be set again
        self._path_moved_s = -math.inf

        # The local copy: each watched inode's entries by name, and its path.
        self._entries: dict[int, dict[bytes, Entry]] = {}
        self._paths: dict[int, Sequence[bytes]] = {}

        # A notice waits in `_notices` until it is applied to the copy. The next `fetch` then returns its
        # changes, each revision's with whether this client has made them.
        self._notices: list[Sequence[Any]] = []
        self._changes: list[tuple[Sequence[Change], bool]] = []
        # An inode whose entries were replaced as a whole has no list of changes. The next `fetch` moves it
        # from `_reloaded` to `_to_compare`, and the caller then compares its entries with the former ones.
        self._reloaded: set[int] = set()
        self._to_compare: set[int] = set()

    def count_over_limit(self) -> int:
        return sum(watch.refusal is _Refusal.OVER_LIMIT for watch in self._watches.values())

    def on_path_moved(self) -> None:
        """Retries the failed watches at once, since an exported or mounted path leads elsewhere now."""
        for watch in self._watches.values():
            if watch.retry_at_s is not None:
                watch.retry_at_s = 0
        self._path_moved_s = time.monotonic()

    def on_prefix_changed(self, number: int, *, has_moved: bool) -> None:
        """As `on_path_moved`, if an exported prefix was renamed, or may have got its first key."""
        inode = self._inodes.by_number.get(number)
        if inode is None or not inode.is_top:
            return
        watch = self._watches.get((inode.ino, ITSELF))
        awaits_retry = watch is not None and watch.retry_at_s is not None
        if has_moved or awaits_retry:
            self.on_path_moved()

    # --- setting and removing watches ---

    async def fetch(
        self, watched: Set[int], new: Set[int], since_s: float
    ) -> Sequence[tuple[Sequence[Change], bool]]:
        """Makes the member's watches match `watched`, and returns the changes that it has sent so far."""
        self._apply_notices()
        if self.needs_resync or self._path_moved_s >= since_s:
            # No member can tell what a new watch has missed. For so old a time it reports all as changed.
            since_s = 0
        wanted = {place: reference for ino in watched for place, reference in self._targets(ino)}
        await self._unwatch([watch for place, watch in self._watches.items() if place not in wanted])
        for place, reference in wanted.items():
            ino, _ = place
            if ino in new:
                await self._watch(place, reference, age_s=max(0, time.monotonic() - since_s))
            elif self._is_due(place):
                await self._watch(place, reference, age_s=0)
        changes, self._changes = self._changes, []
        if self._index == SECRETS and (changes or self._reloaded):
            self._member.remote.secrets_changed()
        self._to_compare, self._reloaded = self._reloaded, set()
        return changes

    async def refresh(self, ino: int) -> None:
        for place, reference in list(self._targets(ino)):
            if place in self._watches:
                await self._watch(place, reference, age_s=0)
        self._member.wake()

    def _targets(self, ino: int) -> Iterator[tuple[Place, Reference | RemoteInode]]:
        """Yields the places that need a watch for an inode, each with what names it in a call."""
        if ino in self._inodes.stems:
            for name, path in self._inodes.stems[ino].items():
                if isinstance(path, ExportPath) and path.path not in self._member.remote.export.field_paths:
                    yield (ino, name), (0, path.id)  # it has no inode number, and its id is its ticket
        elif ino in self._inodes.by_ino:
            yield (ino, ITSELF), self._inodes.by_ino[ino]

    def _is_due(self, place: Place) -> bool:
        """Whether a place has no watch yet, or the time for its next attempt has come."""
        watch = self._watches.get(place)
        return watch is None or (watch.retry_at_s is not None and watch.retry_at_s <= time.monotonic())

    async def _unwatch(self, watches: Sequence[_Watch]) -> None:
        """Removes these watches. If a resync is needed, it also makes all the others due."""
        is_resync = self.needs_resync
        self.needs_resync = False
        for watch in watches:
            del self._watches[watch.ino, watch.name]
            del self._watches_by_id[watch.id]
            self._reset(watch)
            self._paths.pop(watch.ino, None)
        if is_resync:
            for watch in self._watches.values():
                watch.retry_at_s = 0
            if not watches:  # even an empty call makes the member keep its changes for this client
                await self._member.call("unwatch", [])
        ids = [watch.id for watch in watches]
        for start in range(0, len(ids), ENTRIES_MAX):
            await self._member.call("unwatch", ids[start : start + ENTRIES_MAX])

    async def _watch(self, place: Place, reference: Reference | RemoteInode, *, age_s: float) -> None:
        """Asks the member to watch a place, with its changes from `age_s` ago on. Retries a failure later."""
        ino, name = place
        watch = self._watches.get(place)
        if watch is None:
            watch = _Watch(next(self._member.watch_ids), ino, name)
            self._watches[place] = watch
            self._watches_by_id[watch.id] = watch
        with_names = name == ITSELF
        had_entries = name in self._entries.get(ino, ())
        watch.retry_at_s = 0  # it stays due until the member's entries arrive
        try:
            await self._member.call("watch", watch.id, reference, round(age_s * 1000), with_names)
        except (errors.NotFound, errors.Stale, errors.AccessDenied, errors.Overloaded) as error:
            self._reset(watch)
            watch.retry_at_s = time.monotonic() + _RETRY_S
            if isinstance(error, errors.Overloaded):
                watch.refusal = _Refusal.OVER_LIMIT
            elif isinstance(error, errors.AccessDenied):
                watch.refusal = _Refusal.DENIED
            if had_entries:
                self._reloaded.add(ino)
        self._apply_notices()

    def _reset(self, watch: _Watch) -> None:
        """Forgets a watch's entries, and the outcome of its last attempt."""
        watch.retry_at_s = None
        watch.refusal = None
        if watch.name == ITSELF:
            self._entries.pop(watch.ino, None)
        else:  # the other entries of a stem belong to other watches
            self._set_entry(watch.ino, watch.name, None)

    # --- the member's notices ---

    def enqueue(self, notice: Sequence[Any]) -> None:
        if len(self._notices) >= _NOTICES_MAX:
            self.needs_resync = True
        else:
            self._notices.append(notice)

    def _apply_notices(self) -> None:
        """Applies the queued notices to the copy. The watch that one names may have been removed since."""
        notices, self._notices = self._notices, []
        for notice in notices:
            match notice:  # a later release may append fields
                case Watched.CHANGED, changes, is_own, *_:
                    self._changes.append(([self._apply_change(*change) for change in changes], is_own))
                case Watched.SHOWN, watch_id, path, entries, *_:
                    if watch := self._watches_by_id.get(watch_id):
                        self._apply_entries(watch, path, entries)
                case Watched.DROPPED, watch_id, *_:
                    if watch := self._watches_by_id.get(watch_id):
                        watch.retry_at_s = 0

    def _apply_entries(self, watch: _Watch, path: Sequence[bytes], entries: Sequence[Any]) -> None:
        """Stores one page of a watched inode's entries."""
        if watch.name == ITSELF:
            self._paths[watch.ino] = path
        for name, fields in entries:
            if name == ITSELF:  # the inode's own entry begins the first page
                self._reset(watch)
                self._reloaded.add(watch.ino)
            # The own entry of an exported path is stored under its name in the stem.
            self._set_entry(watch.ino, name or watch.name, Entry(*fields))

    def _apply_change(
        self, watch_id: int, name: bytes, old_fields: Sequence[Any] | None, new_fields: Sequence[Any] | None
    ) -> Change:
        old = Entry(*old_fields) if old_fields else None
        new = Entry(*new_fields) if new_fields else None
        watch = self._watches_by_id.get(watch_id)
        if watch is None:  # the inode 0 stands for an unwatched place, such as the other end of a rename
            return Change(0, name, old, new)
        name = name or watch.name
        self._set_entry(watch.ino, name, new)
        return Change(watch.ino, name, old, new)

    def _set_entry(self, ino: int, name: bytes, entry: Entry | None) -> None:
        if entry is not None:
            self._entries.setdefault(ino, {})[name] = entry
        else:
            self._entries.get(ino, {}).pop(name, None)

    # --- `Writers` ---

    async def find_writers(self, changed_s: Mapping[bytes, float]) -> set[bytes]:
        """Returns those of the files that may be open for writing, as `Writers.find` does.

        A file whose changes are still to be announced counts as open.
        """
        queries: dict[bytes, _WriterQuery] = {}
        for shared_name, at_s in changed_s.items():
            ino, name = msgpack.unpackb(shared_name)
            if name not in self._entries.get(ino, ()):
                continue
            age_ms = max(0, round((time.monotonic() - at_s) * 1000))
            if own_watch := self._watches.get((ino, name)):
                queries[shared_name] = _WriterQuery(own_watch.id, ITSELF, age_ms)
            else:  # its directory's watch covers it
                queries[shared_name] = _WriterQuery(self._watches[ino, ITSELF].id, name, age_ms)
        if not queries:
            return set()
        answers = await self._member.call("writers", [tuple(query) for query in queries.values()])
        pending_watches, pending_names = self._pending_changes()
        return {
            shared_name
            for (shared_name, query), is_open in zip(queries.items(), answers, strict=True)
            if is_open or query.watch_id in pending_watches or (query.watch_id, query.name) in pending_names
        }

    def _pending_changes(self) -> tuple[set[int], set[tuple[int, bytes]]]:
        """Returns what the queued notices concern: whole watches by id, and single names by id and name."""
        watch_ids = set[int]()
        names = set[tuple[int, bytes]]()
        for notice in self._notices:
            match notice:
                case Watched.CHANGED, changes, *_:
                    names.update((watch_id, name) for watch_id, name, *_ in changes)
                case _, watch_id, *_:
                    watch_ids.add(watch_id)
        return watch_ids, names

    # --- `ChangeSource` ---

    async def entry(self, ino: int, name: bytes) -> Entry | None:
        watch = self._watches.get((ino, ITSELF))
        if watch is not None and watch.refusal is not None:
            raise errors.AccessDenied("the member refused the watch")
        # A stem maps the name of a stem below it to an inode number, and any other name to an `ExportPath`.
        stem = self._inodes.stems.get(ino)
        if stem is not None and (name == ITSELF or isinstance(stem.get(name), int)):
            return _STEM_ENTRY
        return self._entries.get(ino, {}).get(name)

    async def names(self, ino: int) -> AsyncIterator[Sequence[bytes]]:
        names = {**self._inodes.stems.get(ino, {}), **self._entries.get(ino, {})}
        yield [name for name in names if name != ITSELF]

    def may_return(self, ino: int) -> bool:
        return ino in self._inodes.by_ino and self._inodes.by_ino[ino].is_top

    def is_directory(self, ino: int) -> bool:
        inode = self._inodes.by_ino.get(ino)
        return inode is None or inode.is_directory  # stems are not in that table

    def path_of(self, ino: int) -> Sequence[bytes]:
        if (self._tree, ino) == self._member.remote.filesystem.inodes.root:
            return self._member.subtree
        if (parent := self._inodes.stem_parents.get(ino)) is not None and ino in self._inodes.stems:
            names = (name for name, below in self._inodes.stems[parent].items() if below == ino)
            return [*self.path_of(parent), *names]
        return self._paths.get(ino, ())

    def shared_name(self, ino: int, name: bytes) -> bytes:
        return bytes(msgpack.packb((ino, name)))

    def rename_key(self, entry: Entry) -> Hashable:
        # A renamed key gets another number, so it is recognised by its content.
        return (entry.content if self._index == KV else entry.number) or None

    def depends_on(self, ino: int, keyspaces: Container[bytes]) -> bool:
        return ino in self._to_compare
