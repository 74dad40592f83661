"""Expiring names in the kernel's cache: FUSE_NOTIFY_INVAL_ENTRY with FUSE_EXPIRE_ONLY, Linux 6.2 and later.

The kernel looks an expired name up again before it uses it, and keeps it if the answer is the same inode
(`fuse_dentry_revalidate` in fs/fuse/dir.c). A name that is invalidated, in contrast, is dropped at once
(`d_invalidate` in fs/dcache.c): whatever is mounted on it or below it is detached, and getcwd(2) fails for
processes in there. So a name that has changed is invalidated, one that may have changed is expired.

pyfuse3 has no call for this; the message is written to /dev/fuse.
"""

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from aspenfs.fuse import handshake, mounts, tap

SINCE: Final = (6, 2)  # earlier releases of Linux take the flag for padding, and invalidate
INVAL_ENTRY: Final = 3  # linux/fuse.h, enum fuse_notify_code
EXPIRE_ONLY: Final = 1
# struct fuse_notify_inval_entry_out: the directory, the length of the name, flags. The name follows, with a
# zero at its end.
HEAD: Final = struct.Struct("=QII")


def is_supported() -> bool:
    """Whether this kernel can expire a name."""
    return handshake.kernel_release() >= SINCE


@contextmanager
def expiring() -> Iterator[Callable[[int, bytes], None]]:
    """Yields a function `expire(directory, name)` for the one mount of this process. That function may block
    on the directory's lock, and raises OSError ENOENT if the kernel has not cached the name.
    """
    # This takes a descriptor of its own: a thread that the kernel has blocked until after the session's close
    # must not write to a file that has reused the session's descriptor number. It stays open only briefly,
    # because the connection lives as long as its last descriptor.
    descriptor = os.dup(mounts.dev_fuse_fds()[0])

    def expire(inode_p: int, name: bytes) -> None:
        tap.send(descriptor, 0, INVAL_ENTRY, HEAD.pack(inode_p, len(name), EXPIRE_ONLY) + name + b"\0")

    try:
        yield expire
    finally:
        os.close(descriptor)
