"""Stand-ins for the open files and inodes that a successor could not take over.

A secret's draft ends with a crashed daemon, but the kernel keeps its handle. The next write must get EIO.
"""

from collections.abc import Sequence
from typing import Any, NoReturn, override

from aspenfs import errors
from aspenfs.vfs.tree import Attr, Caller, OpenFile, Tree


def _lost() -> NoReturn:
    raise errors.Lost("this open file was lost when the daemon restarted: open it again")


class LostFile(OpenFile):
    """An open file on which every call gives EIO."""

    @override
    async def read(self, offset: int, size: int) -> bytes:
        _lost()

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        _lost()

    @override
    async def allocate(self, mode: int, offset: int, length: int, unprivileged: bool) -> None:
        _lost()

    @override
    async def seek(self, offset: int, whence: int) -> int | None:
        _lost()

    @override
    def check_locks(self) -> None:
        _lost()

    @override
    async def flush(self, thread: int = 0) -> None:
        _lost()

    @override
    async def sync(self, data_only: bool) -> None:
        _lost()


def _stale(ino: int) -> NoReturn:
    raise errors.Stale(f"inode {ino} is stale: the daemon has restarted")


class LostTree(Tree):
    """Answers ESTALE for the old numbers of a tree that does not keep its numbers."""

    shows_store = False

    @override
    async def lookup(self, parent: int, name: bytes) -> Attr:
        _stale(parent)

    @override
    async def getattr(self, ino: int) -> Attr:
        _stale(ino)

    @override
    async def readlink(self, ino: int) -> bytes:
        _stale(ino)

    @override
    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        _stale(ino)

    @override
    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        _stale(ino)
