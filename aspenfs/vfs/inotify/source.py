"""The interface through which a tree reports changes for inotify. Inode numbers are the tree's.

The store's events name rows. Only the tree knows that the new key `app/port` is the name `port` in `app`.
"""

import math
import stat
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Hashable,
    Iterable,
    Mapping,
    Sequence,
    Set,
)
from typing import Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.state_machine.types import Event

ITSELF: Final = b""
PAGE_NAMES: Final = 128  # other tasks run after this many names are listed
Place = tuple[int, bytes]  # a directory and a name in it, or any inode and ITSELF


class Entry(NamedTuple):
    """The state of a place. Another `number` means another file; it is 0 where files have no identity.
    `content` and `attributes` are only compared, and go into the ledger.
    """

    number: int
    mode: int
    content: tuple[int, ...] = ()
    attributes: tuple[int, ...] = ()


class Change(NamedTuple):
    ino: int
    name: bytes
    old: Entry | None
    new: Entry | None


def differences(ino: int, old: Mapping[bytes, Entry], new: Mapping[bytes, Entry]) -> list[Change]:
    names = (name for name in {**old, **new} if old.get(name) != new.get(name))
    return [Change(ino, name, old.get(name), new.get(name)) for name in names]


class Writers(Protocol):
    """Finds the files that are open for writing on any host. `OpenWriters` implements and describes it."""

    def tick(self) -> None: ...
    async def find(self, tree: str, changed_s: Mapping[bytes, float]) -> set[bytes]: ...


class ChangeSource(ABC):
    """Reads a tree for its watchers. It stores nothing: no access time, and no audit record."""

    has_links = False  # `changes` reports a file's content only by its inode, which is its `Entry.number`

    @abstractmethod
    async def entry(self, ino: int, name: bytes) -> Entry | None:
        """Returns the state of a place, or None if nothing is there."""

    @abstractmethod
    def names(self, ino: int) -> AsyncIterator[Sequence[bytes]]:
        """Yields pages of a directory's names. Raises AccessDenied if its watchers may not list it."""

    @abstractmethod
    def is_directory(self, ino: int) -> bool:
        """Whether an inode that the kernel has is a directory, also after its removal."""

    @abstractmethod
    def path_of(self, ino: int) -> Sequence[bytes]:
        """Returns the names from the tree's root to an existing directory."""

    @abstractmethod
    def shared_name(self, ino: int, name: bytes) -> bytes:
        """Returns a name for the file at a place that is the same on all nodes."""

    async def read(
        self, ino: int, step: Callable[[], Awaitable[None]], names_max: float = math.inf
    ) -> dict[bytes, Entry]:
        """Returns the entries of an inode, first its own, or none if it is gone.

        `step` is awaited after each page of names. Raises Overloaded beyond `names_max` entries.
        """
        if (itself := await self.entry(ino, ITSELF)) is None:
            return {}
        entries = {ITSELF: itself}
        if stat.S_ISDIR(itself.mode):
            async for names in self.names(ino):
                entries |= {name: entry for name in names if (entry := await self.entry(ino, name))}
                if len(entries) > names_max:
                    raise errors.Overloaded(
                        f"the watched directories have too many entries (limit {names_max})"
                    )
                await step()
        return entries

    def count_watch(self, ino: int, change: int) -> None:  # noqa: B027 – most directories last by themselves
        """Is called with 1 before a watch of an inode begins, and with -1 when that has ended."""

    def places_of(self, ino: int) -> Iterable[Place]:
        """Returns the names of a file, unless the tree `has_links`."""
        return ()

    def opening(self) -> Iterable[int]:
        """Returns files that are open for writing, and may have no handle yet."""
        return ()

    # --- for a tree whose rows are its files ---

    def changes(self, revision: int, event: Event, watched: Container[int]) -> Iterable[Change]:
        """Returns what an event of any keyspace has changed. The store may be newer by now."""
        return ()

    def for_another_reader(self) -> ChangeSource:
        """Returns a source whose `changes` take nothing from those of this one."""
        return self

    def rename_key(self, entry: Entry) -> Hashable:
        """Returns what a rename keeps of a file, or None if its renames cannot be recognised."""
        return entry.number or None

    # --- for a tree whose files are derived from rows, and are compared instead ---

    def depends_on(self, ino: int, keyspaces: Container[bytes]) -> bool:
        """Whether a watched inode must be compared after changes in these keyspaces."""
        return False

    def before(self, events: Iterable[Event], ino: int, now: dict[bytes, Entry]) -> dict[bytes, Entry]:
        """Returns the entries of a newly watched inode before `events`. In doubt a file's content differs."""
        return now

    # --- for a tree of a client ---

    def may_return(self, ino: int) -> bool:
        """Whether an inode stands for a path, so that its watches go on while nothing is there."""
        return False

    async def fetch(
        self, watched: Set[int], new: Set[int], since_s: float
    ) -> Sequence[tuple[Sequence[Change], bool]]:
        """Returns the changes of each revision since the last call, with whether this mount has made them.
        The watches of `new` were added after the time `since_s`.
        """
        return ()

    async def refresh(self, ino: int) -> None:  # noqa: B027 – a member's source is always current
        """Brings the entries and the path of a watched inode up to date."""
