"""Linux system calls and constants that some builds of CPython lack.

CPython offers only the names that its C library had when it was built. conda-forge builds against an old
one, so its Pythons lack these names on every host. Use them from here, never from `os` or `socket`.
"""

import ctypes
import fcntl
import os
from contextlib import suppress
from typing import Final

TCP_NOTSENT_LOWAT: Final = 25  # <linux/tcp.h>

_MFD_CLOEXEC: Final = 1  # <linux/memfd.h>
_SYS_PIDFD_OPEN: Final = 434  # on every architecture but Alpha and MIPS
# <linux/fs.h>; PowerPC, MIPS and SPARC have other numbers, and refuse these
_FS_IOC_GETFLAGS: Final = 0x8000_6601 | ctypes.sizeof(ctypes.c_long) << 16
_FS_IOC_SETFLAGS: Final = 0x4000_6602 | ctypes.sizeof(ctypes.c_long) << 16
_FS_COMPR_FL = 0x4
_FS_NOCOMP_FL = 0x400
_FS_NOCOW_FL = 0x80_0000
_SIGSET_BYTES: Final = 128
_libc: Final = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Returns a descriptor of a new file in memory, which exec closes (memfd_create(2))."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process ends (pidfd_open(2))."""
    return _checked(_libc.syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0))))


def renameat2(directory: int, name: bytes, new_directory: int, new_name: bytes, flags: int) -> None:
    """Renames with the flags of renameat2(2), which no CPython offers. Raises OSError."""
    _checked(_libc.renameat2(directory, name, new_directory, new_name, flags))


def copy_file_range(source: int, target: int, size: int, source_offset: int, target_offset: int) -> int:
    """Copies up to `size` bytes, which must be under 2 GiB, and returns how many (copy_file_range(2))."""
    source_at = ctypes.byref(ctypes.c_int64(source_offset))
    target_at = ctypes.byref(ctypes.c_int64(target_offset))
    return _checked(_libc.copy_file_range(source, source_at, target, target_at, ctypes.c_size_t(size), 0))


def overwrite_in_place(descriptor: int) -> None:
    """Asks Btrfs to overwrite an empty file's later content in place, which needs no free space (chattr +C).
    Other file systems refuse or ignore that.
    """
    with suppress(OSError):
        change_inode_flags(descriptor, add=_FS_NOCOW_FL, remove=_FS_COMPR_FL | _FS_NOCOMP_FL)


def change_inode_flags(descriptor: int, *, add: int = 0, remove: int = 0) -> None:
    """Changes the flags that chattr(1) sets (ioctl_iflags(2)), unless they are so already. Raises OSError."""
    flags = (ctypes.c_int * 2)()  # the kernel uses an int, although the numbers have the size of a long
    fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, flags)
    wanted = flags[0] & ~remove | add
    if wanted != flags[0]:
        flags[0] = wanted
        fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, flags)


def signalfd() -> int:
    """Returns a descriptor that is readable while any blocked signal is pending (signalfd(2))."""
    return _checked(_libc.signalfd(-1, b"\xff" * _SIGSET_BYTES, os.O_CLOEXEC))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
