"""copy_file_range(2), which conda-forge's Pythons lack in `os`."""

import ctypes
import os

_call = ctypes.CDLL(None, use_errno=True).copy_file_range
_call.restype = ctypes.c_ssize_t


def copy_file_range(source, target, count, source_offset=None, target_offset=None):
    """Takes the arguments of `os.copy_file_range`."""
    offsets = source_offset, target_offset
    start, at = (None if offset is None else ctypes.byref(ctypes.c_int64(offset)) for offset in offsets)
    copied = _call(source, start, target, at, ctypes.c_size_t(count), 0)
    if copied < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return copied
