"""The limit on open files (RLIMIT_NOFILE), and how many connections it leaves room for.

The usual soft limit of 1,024 is meant for programs that call select(2); the daemon uses epoll(7). Where the
hard limit is low too, clients must not take the descriptors that the log and the chunks need.
"""

import resource
from typing import Final

from aspenfs.limits import OPEN_FILES_MAX, OPEN_FILES_RESERVED

_ADDRESSES: Final = 3  # the control socket, and the two of HTTP
_CONNECTIONS_MIN: Final = 16


def raise_limit() -> None:
    """Raises this process's soft limit to OPEN_FILES_MAX, or as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES_MAX)), hard))


def connections_max(wanted: int) -> int:
    """Returns how many connections one listener may have: `wanted`, or its share of the soft limit
    if less.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(wanted, max(_CONNECTIONS_MIN, (soft - OPEN_FILES_RESERVED) // _ADDRESSES))
