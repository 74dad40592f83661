"""When directories were last listed by the daemon rather than from the kernel's pages.

READDIRPLUS brings the attributes of all entries into the kernel. A listing that the kernel kept does not:
once those attributes have expired, each entry that a program like `ls -l` looks at costs a LOOKUP. So the
kernel may use a kept listing only while the attributes that came with it are fresh.
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from aspenfs.lru import Lru

DIRECTORIES_MAX: Final = 10_000
_FRESH: Final = 0.5  # of the attributes' time to live: a program looks at the entries after the listing


class Listed:
    """`timeout_s` says how long the kernel keeps the attributes of what lies in a directory."""

    def __init__(self, timeout_s: Callable[[int], float]) -> None:
        self._timeout_s = timeout_s
        self._began_s = Lru[int, float](DIRECTORIES_MAX)

    def began(self, inode: int) -> None:
        """A reader starts at the beginning of a directory."""
        self._began_s.keep(inode, monotonic())

    def is_fresh(self, inode: int) -> bool:
        began_s = self._began_s.get(inode)
        return began_s is not None and monotonic() - began_s < _FRESH * self._timeout_s(inode)
