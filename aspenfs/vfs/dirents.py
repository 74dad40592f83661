"""Computes how a listing fills the kernel's page cache, to avoid a kernel bug (fs/fuse/readdir.c).

The kernel should send a READDIR when a reader's position is not in the cached listing. But if a listing fills
its last page exactly, the kernel (5.1 to 6.18 at least) takes the end of the pages for the end of the
directory, and such a reader misses the rest. So such a listing must not be cached.
"""

from collections.abc import Iterable
from typing import Final

DIRENT_BYTES: Final = 24  # struct fuse_dirent before the name, which is padded to a multiple of 8
DOTS_BYTES: Final = 2 * 32
PAGE_BYTES: Final = 4096


def used_after(used: int, names: Iterable[bytes], page_bytes: int) -> int:
    """Returns the bytes used in a listing's last page after appending `names`, given `used` before
    (DOTS_BYTES at the start). The result is never 0; it is `page_bytes` for a full page. No entry spans two
    pages.
    """
    for name in names:
        size = DIRENT_BYTES + len(name) + 7 & -8
        used = used + size if used + size <= page_bytes else size
    return used
