"""Names: which names led to an inode or a repository at any revision of the journal.

The store maps names to ids only. This is the reverse map, in memory, built when the first event needs it. A
name holds from the mod revision of its row until the revision that the journal gives for its end. So the
answer does not depend on when, or on which node, the map was built.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

from aspenfs.events.stream import entries
from aspenfs.kv.journal import Change
from aspenfs.kv.keys import number
from aspenfs.kv.store import Store
from aspenfs.kv.types import prefix_end

ID_BYTES: Final = 8
_STEP: Final = 1_000  # rows between two breaths


class Names:
    """Of the rows whose key is `prefix` and a name, and whose value begins with an id."""

    def __init__(
        self,
        store: Store,
        prefix: bytes,
        breathe: Callable[[], Awaitable[None]],
        lock: AbstractAsyncContextManager[object],
    ) -> None:
        self._store, self._prefix, self._breathe, self._lock = store, prefix, breathe, lock
        self.forget()

    def forget(self) -> None:
        """Not while `reach` runs."""
        # A *link* is the revision since which a name holds, 8 bytes, and the name.
        self._links: dict[bytes, bytes | set[bytes]] = {}  # most ids have one: a set costs too much
        self._ended: dict[bytes, list[tuple[int, bytes]]] = {}  # with the revision of the end, in its order
        self._ends: deque[tuple[int, bytes]] = deque()  # (revision, id) for each of `_ended`
        self._scanned = range(0)  # the revisions that passed during the scan
        self._next = 0  # the first revision that was not replayed

    def at(self, identity: bytes, revision: int) -> list[bytes]:
        """The names after `revision`, sorted. Call `reach` first."""
        ended = self._ended.get(identity, [])
        later = ended[bisect_right(ended, revision, key=lambda end: end[0]) :]
        links, bound = [*self._current(identity), *(link for _, link in later)], number(revision + 1)
        return sorted(link[8:] for link in links if link < bound)

    async def reach(self, revision: int) -> None:
        """Makes `at` right from just before the journal's oldest revision up to this committed one."""
        if self._has(revision):
            return
        async with self._lock:
            while not self._has(revision):
                committed = await self._store.committed(max(revision, self._scanned.stop - 1))
                oldest = entries.oldest(self._store)
                if oldest > revision:
                    return  # trimmed meanwhile: the stream notices that too
                if oldest > max(self._next, self._scanned.start):
                    await self._scan()
                else:
                    self._replay(oldest, committed)
                    await self._breathe()

    def _has(self, revision: int) -> bool:
        return self._next > revision and self._next >= self._scanned.stop

    async def _scan(self) -> None:
        """Rows may change meanwhile: the replay corrects that."""
        self.forget()
        began, start = self._store.revision, self._prefix
        while rows := self._store.range(start, prefix_end(self._prefix), limit=_STEP):
            for key, record in rows:
                self._add(record.value[:ID_BYTES], self._link(record.mod_revision, key))
            start = rows[-1][0] + b"\0"
            await self._breathe()
        self._scanned = range(began + 1, self._store.revision + 1)

    def _replay(self, oldest: int, committed: int) -> None:
        page = entries.page(self._store, max(self._next, oldest), committed)
        for entry in page:
            for change in entry.changes:
                if change.key.startswith(self._prefix):
                    self._apply(entry.revision, change)
        self._next = (page[-1].revision if page else committed) + 1
        while self._ends and self._ends[0][0] < oldest:
            _, identity = self._ends.popleft()
            del self._ended[identity][0]
            if not self._ended[identity]:
                del self._ended[identity]

    def _apply(self, revision: int, change: Change) -> None:
        if change.old is not None:
            identity, link = change.old[:ID_BYTES], self._link(change.old_revision, change.key)
            links = self._current(identity)
            links.discard(link)
            if not links:
                self._links.pop(identity, None)
            self._ended.setdefault(identity, []).append((revision, link))
            self._ends.append((revision, identity))
        if change.new is not None:
            self._add(change.new[:ID_BYTES], self._link(revision, change.key))

    def _link(self, revision: int, key: bytes) -> bytes:
        return number(revision) + key[len(self._prefix) :]

    def _add(self, identity: bytes, link: bytes) -> None:
        links = self._current(identity)
        links.add(link)
        self._links[identity] = links if len(links) > 1 else link

    def _current(self, identity: bytes) -> set[bytes]:
        """The stored set itself, if there is one."""
        links = self._links.get(identity, set())
        return {links} if isinstance(links, bytes) else links
