"""The interface through which a tree reports changes for inotify. Inode numbers are the tree's."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Container, Hashable, Iterable, Sequence
from typing import Final, NamedTuple

from aspenfs.state_machine.types import Event

ITSELF: Final = b""
PAGE_NAMES: Final = 128  # that are listed before other tasks run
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
