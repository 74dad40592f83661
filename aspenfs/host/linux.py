"""Linux system calls and constants that some builds of CPython lack.

CPython offers only the names that its C library had when it was built. conda-forge builds against an old
one, so its Pythons lack these names on every host. Use them from here, never from `os` or `socket`.
"""

import ctypes
import os
from typing import Final

TCP_NOTSENT_LOWAT: Final = 25  # <linux/tcp.h>

_MFD_CLOEXEC: Final = 1  # <linux/memfd.h>
_SYS_PIDFD_OPEN: Final = 434  # on every architecture but Alpha and MIPS
_libc: Final = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Returns a descriptor of a new file in memory, which exec closes (memfd_create(2))."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process ends (pidfd_open(2))."""
    return _checked(_libc.syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0))))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
