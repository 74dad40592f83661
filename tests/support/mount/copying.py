"""Copies that the kernel makes."""

import ctypes
import os

from aspenfs.host import linux

_call = ctypes.CDLL(None, use_errno=True).copy_file_range
_call.restype = ctypes.c_ssize_t


def copy_file_range(source, target, count, source_offset=None, target_offset=None):
    """Takes the arguments of `os.copy_file_range`, which conda-forge's Pythons lack."""
    offsets = source_offset, target_offset
    start, at = (None if offset is None else ctypes.byref(ctypes.c_int64(offset)) for offset in offsets)
    copied = _call(source, start, target, at, ctypes.c_size_t(count), 0)
    if copied < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return copied


def sent(path) -> bytes:
    """Reads a file as BusyBox's cat does: by sendfile(2), and without the fstat(2) that renews its size."""
    source = os.open(path, os.O_RDONLY)
    with open(linux.memfd_create("copy"), "rb") as target:
        os.sendfile(target.fileno(), source, None, 1 << 20)
        os.close(source)
        return os.pread(target.fileno(), 1 << 20, 0)
