"""Keeps a shared mapping from going back in time.

The error of a failed write-back reaches no program that does not sync, and the kernel marks the page clean.
After the next invalidation the program would find older bytes in its memory, and SQLite would damage its
database by such a WAL index. So a *lost page* cannot be read again, which gives SIGBUS in a mapping. That
ends with a successful write-back of the page, or with the last close of its file.
"""

from collections.abc import Awaitable, Callable

from aspenfs import errors
from aspenfs.vfs.ledger import Tables


class LostPages:
    """The lost pages of one mount, by the kernel's inode numbers."""

    def __init__(self, table: Tables, page_bytes: int) -> None:
        self._page_bytes = page_bytes
        # Holds the inode, offset and size of each write-back while it runs.
        self._writing: dict[tuple[int, int, int], None] = table("pages.writing")
        # Holds the inode and page number of each lost page. `inodes` has their files, until `forget`.
        self._pages: dict[tuple[int, int], None] = table("pages.lost")
        self.inodes = {inode for inode, _ in self._pages}
        for written in self._writing:  # these count as lost until the previous daemon's request is repeated
            self._lose(*written)
        self._writing.clear()

    def _keys(self, inode: int, offset: int, size: int) -> list[tuple[int, int]]:
        first, last = offset // self._page_bytes, (offset + size - 1) // self._page_bytes
        return [(inode, page) for page in range(first, last + 1)]

    def _lose(self, inode: int, offset: int, size: int) -> None:
        self.inodes.add(inode)
        self._pages.update(dict.fromkeys(self._keys(inode, offset, size)))

    async def write_back(
        self, inode: int, offset: int, size: int, write: Callable[[], Awaitable[int]]
    ) -> int:
        """Runs `write`, which must wait for its commit. It is repeated once if it is lost with a delegation
        or a connection, since the kernel would not send the pages again.
        """
        self._writing[inode, offset, size] = None
        try:
            try:
                written = await write()
            except errors.Lost:
                written = await write()
        except BaseException:
            self._lose(inode, offset, size)
            raise
        finally:
            self._writing.pop((inode, offset, size), None)
        for key in self._keys(inode, offset, size) if inode in self.inodes else ():
            self._pages.pop(key, None)
        return written

    def check_read(self, inode: int, offset: int, size: int) -> None:
        if inode in self.inodes and any(key in self._pages for key in self._keys(inode, offset, size)):
            raise errors.Lost(
                f"a mapped page of inode {inode} could not be stored: stop all programs that have it open"
            )

    def forget(self, inode: int) -> None:
        for key in [key for key in self._pages if key[0] == inode]:
            del self._pages[key]
        self.inodes.remove(inode)
