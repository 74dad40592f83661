"""Makes sendfile(2) and splice(2) of a generated file give its content or an error.

Since Linux 6.5 they ignore direct I/O (commit 2cb1e08985e3). They read the pages that all open files of an
inode share, and end without a request at the size that the kernel has. So, while a generated file is open:

1. The kernel's size is that of the first opener's content. It is 0 only while all agree on that.
2. Pages are filled only while each open and each stat(2) has agreed with that content. Otherwise, and if the
   content is made only as it is read, the call gets EINVAL, at which programs go on with read(2).
3. stat(2) still shows the tree's size, since programs such as Node.js read no more than that.

Keys and secrets have their own rules (`values/kernel_view.py`).
"""

from typing import Final

from aspenfs import errors
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.kernel.coherence import CacheTimeouts
from aspenfs.vfs.tree import Attr, OpenFile

# This size lies beyond a reader's position. It is no larger, since 32-bit programs cannot open 2 GiB.
_UNKNOWN_BYTES: Final = 1 << 30


class GeneratedFiles:
    def __init__(self, inodes: MountInodes) -> None:
        self._inodes = inodes
        self._coherence = inodes.coherence
        # Maps an inode to its first opener's size, or to 0 if that is unknown, until its last release.
        self.sizes: dict[int, int] = inodes.table("generated")
        # Maps an inode to the content that its pages may have, from its first open until an open or a stat(2)
        # disagrees, or until its last release.
        self._pages: dict[int, bytes] = {}
        self._raised: set[int] = set()  # inodes whose size nothing can have lowered since their first open

    async def opened(self, inode: int, file: OpenFile, *, truncates: bool) -> None:
        """Registers an open file that `is_generated`, before the kernel gets its handle."""
        content = file.generated_content()
        is_open = self._inodes.open_counts[inode] > 1
        self._raised.discard(inode)
        if inode not in self.sizes:
            self.sizes[inode] = len(content or b"")
            if content is None:
                if not truncates:
                    self._raised.add(inode)
                await self.raise_size(inode, is_open=is_open)
                return
            self._pages[inode] = content
            if content:
                await self._coherence.kernel.extend(inode, content, is_open=is_open)
        elif self._pages.get(inode) != content:
            self._pages.pop(inode, None)
            if not self.sizes[inode]:
                await self.raise_size(inode)

    async def written(self, inode: int) -> None:
        """Makes room for the answer to a write. That takes a thread, so it is done only if need be."""
        if inode not in self._raised:
            await self.raise_size(inode)

    async def raise_size(self, inode: int, *, is_open: bool = True) -> None:
        """Raises the kernel's size, so that it requests pages at any reader's position."""
        await self._coherence.kernel.extend(inode, b"\0", offset=_UNKNOWN_BYTES, is_open=is_open)

    def released(self, inode: int) -> None:
        if inode in self.sizes and inode not in self._inodes.open_counts:
            del self.sizes[inode]
            self._raised.discard(inode)
            self._pages.pop(inode, None)

    def take_over(self) -> None:
        """Forgets the files that were closed under a release without this table."""
        for inode in list(self.sizes):
            self.released(inode)

    def read_pages(self, inode: int, offset: int, size: int) -> bytes:
        if inode not in self._pages:
            raise errors.InvalidArgument(
                "cannot map this file, because its content is generated for each open: use read(2)"
            )
        return self._pages[inode][offset : offset + size]

    def for_kernel(self, inode: int, timeouts: CacheTimeouts, attr: Attr) -> tuple[CacheTimeouts, Attr]:
        """Adapts a reply that the kernel keeps, and that no program gets."""
        self._raised.discard(inode)
        return timeouts._replace(attr_timeout_s=0.0), attr._replace(size=self._kept_size(inode, attr))

    def before_getattr_reply(self, inode: int, attr: Attr, *, is_for_seek: bool) -> None:
        """Keeps the kernel from storing another size, unless it needs that for SEEK_END."""
        if is_for_seek or attr.size:
            self._raised.discard(inode)
        if attr.size != self._kept_size(inode, attr):
            self._pages.pop(inode, None)
            if is_for_seek:
                self.sizes[inode] = 0
            else:  # the kernel then passes the reply on, and forgets it
                self._coherence.kernel.drop_attributes(inode)

    def _kept_size(self, inode: int, attr: Attr) -> int:
        """Returns the size that the kernel is to keep: the first opener's, if possible."""
        if inode in self._pages:
            return self.sizes[inode]
        return self.sizes[inode] or attr.size or _UNKNOWN_BYTES
