"""The base class of the files and directories below .snapshots, and the protocol of a snapshot's parts."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

from aspenfs import errors
from aspenfs.vfs.tree import Attr, Caller, OpenFile

# What a node is, in the same way on every host: its snapshot's revision, its kind, and a key within that
# kind. It consists of values for the ledger.
Place = tuple[int, bytes, Any]
CACHED_S: Final = 600.0  # nothing below a snapshot's name changes, and a deletion invalidates that name


class Node:
    """A file or directory that never changes. `SnapshotsTree` passes the kernel's calls to it, and fills in
    the number of `attr`.
    """

    place: Place
    attr: Attr
    entry_timeout_s = attr_timeout_s = CACHED_S
    birth_time_ns = 0

    async def refresh(self, caller: Caller | None) -> None:
        """Runs before GETATTR is answered. It may refuse the caller, and update `attr`."""

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        """Looks up a child; `caller` is None in a listing. Raises NotFound."""
        raise errors.NotADirectory(name)

    async def prepare_listing(self) -> None:
        """Runs before `list_names`, which cannot suspend."""

    def list_names(self, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        """Implements `Tree.list_names`."""
        raise errors.NotADirectory("not a directory")

    async def open(self, caller: Caller | None) -> OpenFile:
        """Opens a file for reading. `caller` is None if the previous daemon has admitted it."""
        raise errors.InvalidArgument("not a regular file")

    async def readlink(self) -> bytes:
        raise errors.InvalidArgument("not a symbolic link")

    def xattrs(self) -> Mapping[bytes, bytes]:
        return {}

    def xattr(self, name: bytes) -> bytes | None:
        """Returns one extended attribute, which need not be among the listed ones."""
        return self.xattrs().get(name)


class Part(Protocol):
    """What one snapshot has of one tree. The kind of its nodes is the tree's name."""

    async def root(self) -> Node: ...

    async def node(self, key: Any) -> Node:
        """Returns the node whose `place` has this key."""
