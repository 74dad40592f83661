"""Giving the free pages of the state's file back to the file system, as holes.

LMDB never shortens its file, so deleted rows would make room for other rows only: not for chunks, the log or
the reserve. It never reads a free page either, and writes all that it needs of one that it uses again.

Belongs here: which pages may go, and the system call. Not here: when that is worth it (`database.py`).
"""

import ctypes
import errno
import os
from collections.abc import Iterator, Sequence
from typing import Final

import lmdb

from aspenfs.runtime.state.pages import Pages

_PUNCH_HOLE: Final = 3  # fallocate(2): FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_libc: Final = ctypes.CDLL(None, use_errno=True)
_fallocate: Final = getattr(_libc, "fallocate64", None) or _libc.fallocate  # musl has only the second
_fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


def oldest_snapshot(environment: lmdb.Environment) -> int:
    """The oldest transaction that a reader sees, or the newest of all: later readers begin with that one."""
    columns = [line.split() for line in environment.readers().splitlines()]
    pinned = [int(line[-1]) for line in columns if line and line[-1].isdigit()]
    return min([environment.info()["last_txnid"], *pinned])


def punch(environment: lmdb.Environment, path: str, oldest: int) -> None:
    """Makes holes of the pages that no snapshot from transaction `oldest` on uses. DamagedPage, OSError.

    Nobody may write meanwhile, and the newest transaction must be durable: the one before loses pages.
    """
    page_bytes, last_page = environment.stat()["psize"], environment.info()["last_pgno"]
    file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        runs = list(_runs(Pages(file).freed_up_to(oldest)))
        # A commit that found no room has left pages beyond the last one.
        runs.append((last_page + 1, -(-os.fstat(file).st_size // page_bytes)))
        for first, end in runs:
            if first < end and _fallocate(file, _PUNCH_HOLE, first * page_bytes, (end - first) * page_bytes):
                code = ctypes.get_errno()
                if code != errno.ENOSPC:  # a hole may need a block of its own; a later one may free it
                    raise OSError(code, os.strerror(code), path)
    finally:
        os.close(file)


def _runs(pages: Sequence[int]) -> Iterator[tuple[int, int]]:
    """[first, end) of each run of consecutive numbers."""
    first = end = 0
    for page in pages:
        if page != end:
            yield first, end
            first = page
        end = page + 1
    yield first, end
