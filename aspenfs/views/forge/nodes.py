"""What an inode below forge/ can be, and its number.

What a stored file says never changes under its number: another value is another inode. So the kernel may keep
its pages, and never shows a former one, for it looks each name up anew. A directory whose names others can
change has a number for each state of these, for the same reason.
"""

import stat
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.vfs.tree import Attr, Caller, OpenFile, SetAttr

ROOT: Final = 1
ALWAYS_S: Final = 600.0  # for what cannot change as long as its directory is that one


class Kept(NamedTuple):
    """How long the kernel keeps a name, and the attributes."""

    entry_timeout_s: float
    attr_timeout_s: float


NAME_ANEW: Final = Kept(0.0, 5.0)
LASTING: Final = Kept(ALWAYS_S, 5.0)


class Node:
    """What `tree.py` passes the kernel's calls to. `key`: nodes with the same one are the same inode."""

    key: Hashable
    kept = NAME_ANEW
    listing_version: int | None = None  # 0: the names never change

    @abstractmethod
    def attr(self, ino: int) -> Attr: ...

    def timeouts(self) -> Kept:
        return self.kept

    async def refresh(self, caller: Caller | None) -> None:
        """Before GETATTR is answered."""

    async def enter(self, caller: Caller | None = None) -> None:
        """Before a lookup, a listing or an open."""

    async def find(self, name: bytes, caller: Caller | None) -> "Node":
        """`caller` None: for a listing. NotFound."""
        raise errors.NotFound(name)

    async def find_all(self, names: Sequence[bytes]) -> list["Node | None"]:
        """For a page of a listing; None for names that are gone."""
        found: list[Node | None] = []
        for name in names:
            try:
                found.append(await self.find(name, None))
            except errors.NotFound:
                found.append(None)
        return found

    async def names(self) -> Sequence[bytes]:
        return ()

    def version_of_names(self) -> int | None:
        """As `Tree.listing_version`."""
        return self.listing_version

    async def readlink(self) -> bytes:
        raise errors.InvalidArgument("not a symbolic link")

    def xattrs(self) -> Mapping[bytes, bytes]:
        return {}

    async def open(self, flags: int, caller: Caller) -> OpenFile:
        raise errors.InvalidArgument("not a file")

    def refusal(self) -> errors.AspenError:
        """The answer to changes that the node does not support."""
        return errors.ReadOnly("this part of a repository is read-only: clone it, and push")

    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        raise self.refusal()

    async def create(self, name: bytes, mode: int, flags: int, caller: Caller) -> tuple["Node", OpenFile]:
        raise self.refusal()

    async def mkdir(self, name: bytes, caller: Caller) -> "Node":
        raise self.refusal()

    async def unlink(self, name: bytes, caller: Caller) -> None:
        raise self.refusal()

    async def rmdir(self, name: bytes, caller: Caller) -> None:
        raise self.refusal()

    async def rename(self, name: bytes, target: "Node", new_name: bytes, flags: int, caller: Caller) -> None:
        raise self.refusal()

    async def link(self, node: "Node", name: bytes, caller: Caller) -> "Node":
        raise self.refusal()


class Bytes(OpenFile):
    def __init__(self, content: bytes) -> None:
        self.content = content

    async def read(self, offset: int, size: int) -> bytes:
        return self.content[offset : offset + size]


class Part(OpenFile):
    def __init__(self, read: Callable[[int, int], Awaitable[bytes]], start: int, size: int) -> None:
        self._read, self._start, self._size = read, start, size

    async def read(self, offset: int, size: int) -> bytes:
        length = min(size, self._size - offset)
        return await self._read(self._start + offset, length) if length > 0 else b""


def file_attr(ino: int, size: int, time_ns: int, mode: int = 0o444, uid: int = 0, gid: int = 0) -> Attr:
    times = (time_ns,) * 3
    return Attr(ino, stat.S_IFREG | mode, 1, uid, gid, 0, size, -(-size // 512), *times)


def directory_attr(ino: int, mode: int, uid: int, gid: int, time_ns: int) -> Attr:
    return Attr(ino, stat.S_IFDIR | mode, 2, uid, gid, 0, 0, 0, *(time_ns,) * 3)


class Numbers:
    """Numbers are used once."""

    def __init__(self, root: Node) -> None:
        self._nodes: dict[int, Node] = {ROOT: root}
        self._numbers: dict[Hashable, int] = {root.key: ROOT}
        self._next = ROOT + 1

    def number(self, node: Node) -> int:
        number = self._numbers.get(node.key)
        if number is None:
            number = self._numbers[node.key] = self._next
            self._next += 1
            self._nodes[number] = node
        return number

    def known(self, key: Hashable) -> int | None:
        return self._numbers.get(key)

    def node(self, number: int) -> Node:
        """Stale."""
        found = self._nodes.get(number)
        if found is None:
            raise errors.Stale(f"inode {number} is forgotten")
        return found

    def forget(self, number: int) -> None:
        if number != ROOT:
            found = self._nodes.pop(number, None)
            if found is not None:
                del self._numbers[found.key]
