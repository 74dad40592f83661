"""The reader that a feature offers for its rows in a stored state: nodes for .snapshots, and entries for the
extraction from a backup. An entry reads no chunk: its content is a list of extents.
"""

import stat
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from aspenfs.chunks.core.extents import Extent
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.seams import Clock
from aspenfs.state_machine.history.as_of import Snapshot
from aspenfs.state_machine.store import Store
from aspenfs.stored.job import Diff, Restore
from aspenfs.stored.nodes import Part
from aspenfs.vfs.tree import Attr

NO_OWNER: Final = -1  # as chown(2) takes it


class RepositoryAdvice(NamedTuple):
    """What the copy of a repository lacks, and the shell commands that bring it back into a cluster."""

    name: str
    lacks: Sequence[str]
    commands: Sequence[str]


class Entry(NamedTuple):
    """A file, directory, link or special file. `target` is that of a symbolic link.

    A repository has `advise`, which takes the path of its copy.
    """

    name: bytes
    attr: Attr
    children: Callable[[], Iterable[Entry]] = lambda: ()
    extents: Callable[[], Iterable[Extent]] = lambda: ()
    target: bytes = b""
    xattrs: Sequence[tuple[bytes, bytes]] = ()
    advise: Callable[[str], RepositoryAdvice] | None = None


def inline_extent(data: bytes) -> Extent:
    return Extent(0, len(data), data, 0, b"")


class TreeSupport(NamedTuple):
    part: Callable[[Snapshot], Part]
    diff: Callable[[Diff], Awaitable[None]]
    restore: Callable[[Restore], Awaitable[None]]


class BackupState(NamedTuple):
    """The rows of a backup. What has no time of its own gets `time_ns`."""

    store: Store
    chunks: RefcountedChunks
    clock: Clock
    time_ns: int

    def attr(self, mode: int, size: int) -> Attr:
        return Attr(
            ino=0,
            mode=mode,
            nlink=1,
            uid=NO_OWNER,
            gid=NO_OWNER,
            rdev=0,
            size=size,
            blocks=0,
            atime_ns=self.time_ns,
            mtime_ns=self.time_ns,
            ctime_ns=self.time_ns,
        )

    def directory(self, name: bytes, children: Callable[[], Iterable[Entry]], mode: int = 0o755) -> Entry:
        return Entry(name, self.attr(stat.S_IFDIR | mode, 0), children)


class StateReader(NamedTuple):
    name: bytes  # of the tree
    prefixes: tuple[bytes, ...]  # of the rows that it reads
    backup: Callable[[BackupState], Entry]  # returns the root
    snapshots: Callable[[Any], TreeSupport]  # gets the caller's `Resources`
