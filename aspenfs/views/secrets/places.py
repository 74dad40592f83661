"""What may lie at a path below secrets/: the port between the tree and the areas of it.

An area is one mount of an engine, or sys/. It gets the rest of a path as text, "" for its own top, and an
`Asker`, which takes its requests and says what the policies allow. Errors are those of `aspenfs.errors`.
"""

import os
import re
import stat
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.seams import Clock
from aspenfs.secrets.core import Asker
from aspenfs.secrets.request import Engine, Operation
from aspenfs.secrets.storage import Storage
from aspenfs.vfs.tree import OpenFile


class Place(NamedTuple):
    """Of an area: the path of its mount, who answers there, and that engine's rows."""

    mount: str
    engine: Engine
    storage: Storage
    clock: Clock


# Up to so many names behind a name ("": from the start), and the name for the next call; None: no more.
Names = Callable[[str, int], tuple[Sequence[str], str | None]]


def fixed(names: Iterable[str]) -> Names:
    """For directories of few names."""
    listed = list(names)
    return lambda after, limit: (listed, None)


class Stat(NamedTuple):
    """`mode` with the type; the owner is who asks."""

    mode: int
    size: int = 0
    time_ns: int = 0


def directory(*, listed: bool) -> Stat:
    """`listed`: the caller may see the names in it; else only pass through."""
    return Stat(stat.S_IFDIR | (0o700 if listed else 0o300))


def value_file(size: int, time_ns: int, *, reads: bool, writes: bool) -> Stat:
    """The attributes of a value. Only a caller who may read it sees its size and its time."""
    mode = stat.S_IFREG | (0o400 if reads else 0) | (0o200 if writes else 0)
    return Stat(mode, size, time_ns) if reads else Stat(mode)


def truncating(who: Asker, path: str, size: int) -> int:
    """The flags to open a value with for truncate(2). Emptying it needs no right to read `path`."""
    return os.O_RDWR if size or who.may(Operation.READ, path) else os.O_WRONLY | os.O_TRUNC


class Area(ABC):
    """The defaults are those of a place where nothing can be made or removed."""

    @abstractmethod
    async def find(self, who: Asker, path: str) -> Stat:
        """The attributes at a path. NotFound, also if the policies hide it."""

    @abstractmethod
    async def names(self, who: Asker, path: str) -> Names:
        """What gives the names in a directory."""

    async def prepare(self, path: str, names: Sequence[str]) -> None:  # noqa: B027 – most need nothing
        """Before `find` of many names in a directory: fetches together what each would wait for."""

    @abstractmethod
    async def open(self, who: Asker, path: str, flags: int) -> OpenFile:
        """Opens an existing file with the `flags` of open(2)."""

    async def create(self, who: Asker, path: str, flags: int) -> OpenFile:
        raise errors.AccessDenied(path)

    async def make_directory(self, who: Asker, path: str) -> None:
        raise errors.AccessDenied(path)

    async def remove(self, who: Asker, path: str) -> None:
        raise errors.AccessDenied(path)

    async def remove_directory(self, who: Asker, path: str) -> None:
        raise errors.AccessDenied(path)

    async def rename(self, who: Asker, path: str, new_path: str, flags: int) -> None:
        raise errors.NotSupported("what lies here has no other name")

    async def truncate(self, who: Asker, path: str, size: int) -> None:
        raise errors.AccessDenied(path)


class Content(OpenFile):
    """What a file held when it was opened; it stays, whatever is written meanwhile."""

    direct_io = True  # no page of it in the kernel's cache
    keep_cache = False

    def __init__(self, content: bytes) -> None:
        self._content = content

    async def read(self, offset: int, size: int) -> bytes:
        return self._content[offset : offset + size]


def same_process(thread: int, other: int) -> bool:
    """Whether two threads, of which at least one is at work, belong to one process."""
    return thread == other or _process_of(thread) == _process_of(other) != 0


def _process_of(thread: int) -> int:
    try:
        status = Path(f"/proc/{thread}/status").read_bytes()
    except OSError:
        return 0
    found = re.search(rb"^Tgid:\s*(\d+)$", status, re.MULTILINE)
    return int(found[1]) if found is not None else 0


VALUE_NAME: Final = "%value"  # the secret `a` where `a` is also a directory, as in kv/
