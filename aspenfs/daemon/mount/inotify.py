"""The task behind `-o inotify`: collects changes, finds the watches, and has their events raised.

Linux raises inotify events only in system calls, and does not tell a FUSE daemon about watches. So with
`-o inotify` a child of the daemon, the *echo process*, repeats each change on the mount, and the daemon
answers those calls without changing anything.

The work goes in *rounds*. Each has the echo process *search* /proc for watches on this mount, and raises the
events of the changes to watched inodes. A search costs CPU time, so a *rest* follows, which grows with that
cost. As long as no search finds a watch, changes are only collected and dropped.

The ledger has the state of watched names whose events were raised, and the files that still need a
CLOSE_WRITE. A successor announces the events with which it catches up, and then compares all watched inodes
with the ledger. The same comparison follows a state transfer, a failed round, and over 20,000 events or 64
MiB in one round. A watch that no search had found before has nothing to compare with: all its files get
MODIFY, and its directory ATTRIB.
"""

import errno
import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.daemon.mount.open_writers import ANSWER_S
from aspenfs.fuse.echo import Echo
from aspenfs.monitoring import conditions
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.fronts import Front
from aspenfs.vfs.inotify.source import ITSELF, Place, Writers
from aspenfs.vfs.inotify.watches import Batch, InotifyEvent, Watches
from aspenfs.vfs.tree import Invalidation, Tree

log = logging.getLogger(__name__)

_EVENTS_MAX: Final = 20_000  # between two rounds; beyond either bound, all watched inodes are compared
_EVENT_BYTES_MAX: Final = 64 << 20
_GATHER_S: Final = 0.01  # for the rest of a burst
_IDLE_S: Final = 1.0  # at least, between searches without changes; they find watches before a takeover
# The rest after a search, in multiples of its CPU time: with watches, without any, and without changes.
_REST_WATCHED = 5
_REST_UNWATCHED = 100
_REST_IDLE = 500
_REST_SAVED_S: Final = 5.0  # of earlier rest that counts, so that a few changes in a row do not wait
_SEARCHES_SAVED: Final = 4  # likewise, where searches are so costly that their rests take longer
_WATCHED_S: Final = 60.0  # for which an ended watch counts: a loop around inotifywait(1) soon sets the next
_CLIENT_NAME_S: Final = 5.0  # for which a change of a name counts as that of the client that has named it
_WRITERS_S: Final = 0.05  # at least, between two questions about a file that is still open
_CLOSES_MAX: Final = 32  # files in one such question
_ATTEMPTS: Final = 3  # for an event whose path changes meanwhile
_LASTING: Final = (errno.ECHILD, errno.EROFS, errno.ENODEV, errno.ENOTCONN)  # they concern the whole mount


class Inotify:
    """Raises the inotify events of one mount.

    Construct it before the store runs, so that a successor sees the changes with which it catches up.
    A client has no store: its trees fetch their changes, and call `wake`.
    """

    def __init__(self, fs: FileSystem, store: Store | None, writers: Writers, *, is_successor: bool) -> None:
        self._fs = fs
        self._store = fs.coherence.store if store is None else store
        self._writers = writers
        trees = [(tree, tree.inotify) for tree in fs.inodes.trees if tree.inotify is not None]
        self._trees = [Watches(fs.inodes, *pair, trio.lowlevel.checkpoint) for pair in trees]
        self._origins = [tree.origin for tree, _ in trees if tree.origin is not None]
        self._facts = fs.inodes.table("inotify")
        self._batches: list[Batch] = []  # the changes since the last round
        self._event_count = 0
        self._event_bytes = 0
        # When a client has last changed each name through this member, for _CLIENT_NAME_S.
        self._client_names: dict[Place, float] = {}
        # The inodes that clients have changed since the last round, each with whether it was their data.
        self._client_edits: dict[Tree, set[tuple[int, bool]]] = {}
        self._has_gap = is_successor  # changes were missed, so the next round compares all watched inodes
        self._is_watched = is_successor  # the last search has found a watch
        self._rested_s = float("-inf")  # when the rest for all searches so far ends
        self._watched_until_s = float("-inf")
        self._changed = trio.Event()
        self._failure = ""
        self._searched_s = time.monotonic()
        # A client does not hear of all changes, so it searches as if there were some.
        self._rest_idle = _REST_UNWATCHED if store is None else _REST_IDLE
        if store is not None:
            store.observe(self._observe, {keyspace for tree, _ in trees for keyspace in tree.keyspaces})
        fs.fronts.observers.append(self._changed_by_front)
        fs.fronts.gaps.append(self._compare_all)

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        is_own = origin in self._origins
        if is_own and not (self._is_watched or self._client_names):
            return
        self._event_count += len(events)
        self._event_bytes += sum(len(row.value) for event in events for row in event[1:] if row)
        if self._event_count > _EVENTS_MAX or self._event_bytes > _EVENT_BYTES_MAX:
            self._has_gap = True
        else:
            self._batches.append(Batch(revision, events, is_own))
        self._changed.set()

    def _changed_by_front(self, tree: Tree, changed: Invalidation, by: Front | None) -> None:
        if by is None:
            return
        if changed.parent is not None:
            place = self._fs.inodes.inode_of(tree, changed.parent), changed.name
            self._client_names[place] = time.monotonic()
        elif changed.ino is not None:
            self._client_edits.setdefault(tree, set()).add((changed.ino, changed.data))
            self._changed.set()

    def wake(self) -> None:
        self._changed.set()

    def _compare_all(self) -> None:
        self._has_gap = True
        self._changed.set()

    def warnings(self) -> list[conditions.Finding]:
        if not self._failure:
            return []
        advice = (
            "they are delivered once the cause is fixed; the mount must be writable and at its mountpoint"
        )
        return [conditions.INOTIFY_INCOMPLETE(f"inotify events are delayed: {self._failure}", advice)]

    async def run(self, echo: Echo, stop: trio.Event) -> None:
        """Raises events until `stop` is set. Call it when the mount answers."""
        announced = self._facts.get("revision", self._store.revision)
        self._batches = [batch for batch in self._batches if batch.revision > announced]
        self._has_gap = self._is_watched
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._repeat, echo)
                await stop.wait()
                nursery.cancel_scope.cancel()
        finally:
            await echo.stop()

    async def _repeat(self, echo: Echo) -> None:
        while True:
            try:
                cost_s = await self._round(echo)
                self._failure = ""
                await self._rest(echo, cost_s)
            except Exception as error:
                if str(error) != self._failure:
                    is_bug = not isinstance(error, OSError | errors.AspenError)
                    log.log(logging.ERROR if is_bug else logging.INFO, "inotify: %s", error, exc_info=is_bug)
                self._failure = str(error)
                self._has_gap = True
                self._client_names.clear()  # only a round prunes them, and a read-only mount fails each
                await trio.sleep(_IDLE_S)

    async def _round(self, echo: Echo) -> float:
        """Raises the events of all changes so far, except CLOSE_WRITE. Returns the search's CPU time."""
        await self._send_all(echo)  # what a failure has left
        batches = self._batches
        edits = self._client_edits
        has_gap = self._has_gap
        names = self._client_names
        self._batches = []
        self._client_edits = {}
        self._has_gap = False
        self._changed = trio.Event()
        self._event_count = self._event_bytes = 0
        revision = self._store.revision
        now_s = time.monotonic()
        inodes = self._fs.inodes
        self._client_names = {name: at_s for name, at_s in names.items() if now_s < at_s + _CLIENT_NAME_S}
        with_watches, cost_s = await echo.search()
        watched: dict[Tree, set[int]] = {watches.tree: set() for watches in self._trees}
        for inode in filter(inodes.knows, with_watches):
            tree, _ = inodes.locate(inode)
            if tree in watched:
                watched[tree].add(inode)
        self._is_watched = any(watched.values())
        for watches in self._trees:
            await watches.update(
                watched[watches.tree],
                batches,
                names.keys(),
                has_gap=has_gap,
                later=self._batches,
                since_s=self._searched_s,
            )
            await watches.finish(edits.get(watches.tree, ()), now_s)
        self._searched_s = now_s
        await self._send_all(echo)
        self._facts["revision"] = revision
        return cost_s

    async def _rest(self, echo: Echo, cost_s: float) -> None:
        """Raises the CLOSE_WRITEs that become due, and returns when the next round may begin."""
        began_s = trio.current_time()
        if self._is_watched:
            self._watched_until_s = began_s + _WATCHED_S
        while True:
            self._writers.tick()
            for watches in self._trees:
                await self._close_files(echo, watches)
            last_s = max((at_s for watches in self._trees for at_s in watches.unclosed.values()), default=0)
            # The longer the open files have not changed, the less often it asks about them.
            pause_s = min(_IDLE_S, _WRITERS_S + (time.monotonic() - last_s) / 10)
            with trio.move_on_after(pause_s):
                await self._changed.wait()
            if self._changed.is_set():
                break
            if trio.current_time() > began_s + max(_IDLE_S, cost_s * self._rest_idle):
                return  # this search has had its rest, and must not use up what is saved for a change
        # Something has changed. Time that has passed without searches counts as rest, up to `saved_s`.
        rest_s = cost_s * (_REST_WATCHED if began_s < self._watched_until_s else _REST_UNWATCHED)
        saved_s = max(_REST_SAVED_S, _SEARCHES_SAVED * cost_s * _REST_UNWATCHED)
        self._rested_s = max(self._rested_s, began_s - saved_s) + rest_s
        await trio.sleep(max(_GATHER_S, self._rested_s - trio.current_time()))

    async def _wait_invalidated(self) -> None:
        """Waits until the kernel has dropped the old attributes and pages, which a watcher would read."""
        inodes = self._fs.coherence.inodes
        with trio.move_on_after(ANSWER_S):
            await inodes.wait_settled()
            await inodes.wait_queued(math.inf)

    async def _send_all(self, echo: Echo) -> None:
        echo.reached.clear()
        for watches in self._trees:
            if watches.pending:
                await self._wait_invalidated()
            with suppress(errors.Sealed):  # the other trees go on
                while watches.pending:
                    await _send(echo, watches, watches.pending[0])
                    watches.pending.popleft()
                watches.record()

    async def _close_files(self, echo: Echo, watches: Watches) -> None:
        """Raises CLOSE_WRITE for the files that no node has open, and that have not changed meanwhile."""
        source = watches.source
        unclosed = watches.unclosed
        places = sorted(unclosed, key=lambda place: place[1] == ITSELF)
        echo.reached.clear()
        with suppress(errors.AspenError, trio.TooSlowError):  # they wait for a majority, or an unseal
            for start in range(0, len(places), _CLOSES_MAX):
                batch = places[start : start + _CLOSES_MAX]
                in_tree = {place: (watches.ino(place[0]), place[1]) for place in batch}
                entries = {place: await source.entry(*in_tree[place]) for place in batch}
                names = {place: source.shared_name(*in_tree[place]) for place in batch}
                changed_s = {names[place]: unclosed[place] for place in batch}
                still_open = await self._writers.find(watches.tree.name, changed_s)
                for place in batch:
                    if names[place] in still_open:
                        continue
                    entry = entries[place]
                    if entry is not None:
                        await self._catch_up_with(watches, entry.number)
                        if await source.entry(*in_tree[place]) != entry:
                            continue  # its writer has changed it once more before closing it
                        await _send(echo, watches, InotifyEvent("close_write", place, entry.mode))
                    elif self._changed.is_set():  # the next round may find it renamed
                        continue
                    del unclosed[place]

    async def _catch_up_with(self, watches: Watches, number: int) -> None:
        """Waits until this node and its kernel have all changes of a file. Raises TooSlowError."""
        is_inode = watches.source.has_links or watches.tree.is_remote
        gate = watches.tree.read_gate if is_inode else None
        with trio.fail_after(ANSWER_S):
            await (gate.before_read(number) if gate else self._store.barrier())
        await self._wait_invalidated()


async def _send(echo: Echo, watches: Watches, event: InotifyEvent) -> None:
    """Sends an event, or drops one that later changes keep overtaking. Raises OSError if none can be sent."""
    for attempt in range(_ATTEMPTS):
        try:
            return await echo.send(event)
        except (OSError, errors.AspenError) as error:
            if isinstance(error, errors.Sealed) or (isinstance(error, OSError) and error.errno in _LASTING):
                raise
            log.debug("inotify: kind=%s inode=%d errno=%s", event.kind, event.place[0], error.errno)
            await trio.sleep(attempt * _GATHER_S)
        for inode in {event.place[0], event.target[0]} - {0}:
            await watches.source.refresh(watches.ino(inode))
    return None
