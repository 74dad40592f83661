"""Tracks when the daemon last listed each directory, to decide whether the kernel may reuse its cached
listing.

READDIRPLUS brings the attributes of all entries into the kernel. A cached listing does not: once those
attributes have expired, each entry that a program like `ls -l` examines costs a LOOKUP. So the kernel may use
a cached listing only while the attributes that came with it are fresh.
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from aspenfs.lru import Lru

DIRECTORIES_MAX: Final = 10_000
# A listing is fresh for this part of the attributes' timeout, since a program looks at the entries
# afterwards.
_FRESH: Final = 0.5


class ListingAges:
    """The times at which directories were last listed. `timeout_s(inode)` returns the attribute timeout of a
    directory's entries.
    """

    def __init__(self, timeout_s: Callable[[int], float]) -> None:
        self._timeout_s = timeout_s
        # Maps a directory's inode to the start of its last listing, until other directories displace it.
        self._began_s = Lru[int, float](DIRECTORIES_MAX)

    def began(self, inode: int) -> None:
        """Records that a READDIR starts at the beginning of a directory."""
        self._began_s.keep(inode, monotonic())

    def is_fresh(self, inode: int) -> bool:
        began_s = self._began_s.get(inode)
        return began_s is not None and monotonic() - began_s < _FRESH * self._timeout_s(inode)
