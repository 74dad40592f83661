"""Chooses the inodes whose delegation a node acquires along with a change that it has to commit anyway.

A wrong choice costs a recall, never correctness. The aim is that a node which works on its own holds
everything it changes, and that nodes which share inodes do not recall them back and forth.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from aspenfs.features.files.core.delegations import grants
from aspenfs.features.files.core.delegations.grants import NS_PER_MS
from aspenfs.features.files.core.delegations.ids import Footprint
from aspenfs.features.files.core.layout import (
    DIRECTORY,
    DIRENT,
    DIRENT_PREFIX,
    delegation_id_of,
    inode_key,
    unpack_inode,
)
from aspenfs.limits import NEIGHBOURS_MAX, TAKE_BACKOFF_MS, TAKE_QUIET_MS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import DELETE, Operation, Record, prefix_end

_SERIES_NS: Final = 1000 * NS_PER_MS  # files that are taken within this time of each other form a series
_SERIES_MIN: Final = 3  # files in a series, from which on neighbours are taken
_BUSY_VERSION: Final = 4  # of an inode's row: it has seen more than create, write and rename
# Changes in a row by this node, with none by another, after which it does not wait for the quiet time. A
# wrong guess costs one commit.
_RUN_OF_FILE = 3
_RUN_OF_DIRECTORY = 16
_YIELD_NS: Final = 250 * NS_PER_MS  # for a node that has recalled an inode to make its change
_CONFLICTS_MAX: Final = 3  # failed changes of an inode in a row, after which it is taken at any rate


class DelegationPolicy:
    """Decides which inodes this node acquires, from the contention and recalls that it has seen."""

    def __init__(self, store: Store, monotonic_ns: Callable[[], int], locked: Container[int]) -> None:
        """`locked` contains the files on which this node has locks."""
        self._store = store
        self._now = monotonic_ns
        self._locked = locked
        # All four are by inode, and `forget_quiet` drops the entries that are over.
        self._contended: dict[int, int] = {}  # when it will count as quiet again
        self._yields: dict[int, int] = {}  # after a recall: until when own changes do not win it back
        self._runs: dict[int, int] = {}  # while contended: own changes since the last one of another node
        self._conflicts: dict[int, int] = {}  # while contended: own changes that have failed in a row
        self._paused_until_ns = 0
        self._backoff_ns = 0  # the length of the last back-off
        self._backoff_until_ns = 0
        self._series = 0  # the number of files in the current series
        self._series_until_ns = 0

    def note_contended(self, inodes: Iterable[int]) -> None:
        """Records that another node has changed these inodes, so that they are not acquired for a while."""
        contended = self._contended
        until_ns = self._now() + TAKE_QUIET_MS * NS_PER_MS
        for ino in inodes:
            contended[ino] = until_ns
            self._runs.pop(ino, None)

    def note_recalled(self, inodes: Sequence[int]) -> None:
        self.note_contended(inodes)
        self._yields.update(dict.fromkeys(inodes, self._now() + _YIELD_NS))

    def is_contended(self, ino: int) -> bool:
        """Whether another node has changed or recalled the inode lately."""
        return ino in self._contended

    def is_losing(self, ino: int) -> bool:
        """Whether this node's last proposed changes of an inode failed because of other nodes' changes."""
        return self._conflicts.get(ino, 0) >= _CONFLICTS_MAX

    def note_result(self, ino: int, succeeded: bool) -> bool:
        """Records the outcome of a proposed change. True means that its inode should be acquired now."""
        conflicts = self._conflicts.pop(ino, 0) + 1
        if succeeded or ino not in self._contended:
            return False
        self._conflicts[ino] = conflicts
        return self.is_losing(ino) and self._now() >= self._paused_until_ns

    def _count_change(self, ino: int) -> None:
        """Counts a local change of a contended inode, which after enough in a row is no longer contended."""
        row = self._store.get(inode_key(ino))
        if row is not None and (ino in self._locked or self._yields.get(ino, 0) <= self._now()):
            self._runs[ino] = run = self._runs.get(ino, 0) + 1
            if run >= (_RUN_OF_DIRECTORY if _is_directory(row) else _RUN_OF_FILE):
                del self._contended[ino]

    def forget_quiet(self) -> None:
        now = self._now()
        self._contended = {ino: until_ns for ino, until_ns in self._contended.items() if until_ns > now}
        self._yields = {ino: until_ns for ino, until_ns in self._yields.items() if until_ns > now}
        self._runs = {ino: run for ino, run in self._runs.items() if ino in self._contended}
        self._conflicts = {ino: count for ino, count in self._conflicts.items() if ino in self._contended}

    def pause(self, duration_ms: int = TAKE_QUIET_MS) -> None:
        """Stops acquiring inodes for a while, for when another node needs some and it is not known which."""
        self._paused_until_ns = max(self._paused_until_ns, self._now() + duration_ms * NS_PER_MS)

    def back_off(self) -> None:
        """Acquires only directories and frequently changed files for a while, which doubles if this recurs.

        Call it when other nodes recall file after file, as the consumers of a spool directory do.
        """
        now = self._now()
        first_ns = TAKE_BACKOFF_MS * NS_PER_MS
        if now >= self._backoff_until_ns:
            recurs = now < self._backoff_until_ns + self._backoff_ns
            self._backoff_ns = min(2 * self._backoff_ns, 8 * first_ns) if recurs else first_ns
            self._backoff_until_ns = now + self._backoff_ns

    @property
    def takes_new_inodes(self) -> bool:
        """Whether this node acquires the inodes that it creates in directories which it does not hold."""
        return self._now() >= max(self._paused_until_ns, self._backoff_until_ns)

    def choose(self, footprint: Footprint, then: Sequence[Operation]) -> list[int]:
        """Returns the existing inodes to acquire with this transaction: its own, and then neighbours."""
        now = self._now()
        if now < self._paused_until_ns:
            return []
        backs_off = now < self._backoff_until_ns
        chosen = list[int]()
        file = 0  # the last chosen inode that is no directory
        for ino in footprint.existing:
            if ino in self._contended:
                self._count_change(ino)
            row = None if ino in footprint.deleted else self._free_row(ino, now)
            if row is None:
                continue
            if not _is_directory(row):
                if backs_off and (row.version < _BUSY_VERSION or len(footprint.existing) > 1):
                    continue
                file = ino
            chosen.append(ino)
        if file and not backs_off and all(self._contended.get(ino, 0) <= now for ino in footprint.existing):
            self._series = self._series + 1 if now < self._series_until_ns else 1
            self._series_until_ns = now + _SERIES_NS
            if self._series >= _SERIES_MIN:
                chosen += self._neighbours(file, footprint, then, now)
        return chosen

    def _free_row(self, ino: int, now: int) -> Record | None:
        """Returns an inode's row if no node holds it and no other node has changed it recently, else None."""
        row = self._store.get(inode_key(ino)) if self._contended.get(ino, 0) <= now else None
        return None if row is None or grants.read(self._store, delegation_id_of(row.value)) else row

    def _neighbours(self, file: int, footprint: Footprint, then: Sequence[Operation], now: int) -> list[int]:
        """Returns the free inodes that `rm -r` or `chmod -R` will probably change next."""
        neighbours: dict[int, None] = {}
        for ino in chain(self._next_names(then), self._created_with(file)):
            row = None if ino in footprint.existing else self._free_row(ino, now)
            if row is not None and unpack_inode(row.value).nlink:
                neighbours[ino] = None
                if len(neighbours) == NEIGHBOURS_MAX:
                    break
        return list(neighbours)

    def _next_names(self, then: Sequence[Operation]) -> Iterator[int]:
        """Yields the inodes of the directory entries that follow an entry which the transaction removes."""
        for code, key, *_ in then:
            if code == DELETE and key.startswith(DIRENT_PREFIX):
                for _, row in self._store.range(key + b"\0", prefix_end(key[:11]), limit=NEIGHBOURS_MAX):
                    yield DIRENT.unpack(row.value)[0]

    @staticmethod
    def _created_with(ino: int) -> range:
        """Returns the inode numbers near `ino`, which one node created in a row, mostly in one tree.

        The windows are aligned, so that a walk in any order acquires each of them once.
        """
        first = ino - ino % NEIGHBOURS_MAX
        return range(first, first + NEIGHBOURS_MAX)


def _is_directory(row: Record) -> bool:
    return unpack_inode(row.value).mode >> 12 == DIRECTORY
