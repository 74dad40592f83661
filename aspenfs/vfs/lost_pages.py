"""Keeps a shared mapping from going back in time.

The error of a failed write-back reaches no program that does not sync, and the kernel marks the page clean.
After the next invalidation the program would find older bytes in its memory, and SQLite would damage its
database by such a WAL index. So a *lost page* cannot be read again, which gives SIGBUS in a mapping. That
ends with a successful write-back of the page, or when all files that were open at the loss are closed.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from aspenfs import errors
from aspenfs.vfs.ledger import Tables


class LostPages:
    """The lost pages of one mount, by the kernel's inode numbers."""

    def __init__(self, table: Tables, page_bytes: int) -> None:
        self._page_bytes = page_bytes
        self._writing: dict[tuple[int, int, int], int] = table("pages.writing")  # by inode, offset and size
        self._pages: dict[tuple[int, int], None] = table("pages.lost")
        self.inodes: dict[int, int] = table("pages.inodes")  # each with the first handle after its loss
        for written, next_handle in self._writing.items():  # until the request is repeated
            self._lose(*written, next_handle)
        self._writing.clear()

    def _keys(self, inode: int, offset: int, size: int) -> list[tuple[int, int]]:
        first, last = offset // self._page_bytes, (offset + size - 1) // self._page_bytes
        return [(inode, page) for page in range(first, last + 1)]

    def _lose(self, inode: int, offset: int, size: int, next_handle: int) -> None:
        self.inodes[inode] = max(next_handle, self.inodes.get(inode, 0))
        self._pages.update(dict.fromkeys(self._keys(inode, offset, size)))

    @contextmanager
    def writing(self, inode: int, offset: int, size: int, next_handle: int) -> Iterator[None]:
        """Surrounds a write-back, which must be committed when it returns."""
        self._writing[inode, offset, size] = next_handle
        try:
            yield
        except BaseException:
            self._lose(inode, offset, size, next_handle)
            raise
        else:
            for key in self._keys(inode, offset, size) if inode in self.inodes else ():
                self._pages.pop(key, None)
        finally:
            self._writing.pop((inode, offset, size), None)

    def check_read(self, inode: int, offset: int, size: int) -> None:
        if inode in self.inodes and any(key in self._pages for key in self._keys(inode, offset, size)):
            raise errors.Lost(
                f"a mapped page of inode {inode} could not be stored: restart the programs that have it open"
            )

    def released(self, inode: int, handles: list[int]) -> bool:
        """Takes the remaining handles of one of `inodes`. Returns True if the loss has ended."""
        if any(handle < self.inodes[inode] for handle in handles):
            return False
        for key in [key for key in self._pages if key[0] == inode]:
            del self._pages[key]
        del self.inodes[inode]
        return True
