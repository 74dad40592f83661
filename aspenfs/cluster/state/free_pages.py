"""Returns the free pages of the state's file to the file system, by punching holes.

LMDB never shortens its file, so deleted rows would otherwise free space only for other rows, not for chunks,
the log or the reserve. Holes are safe: LMDB never reads a free page, and overwrites what it needs when it
reuses one. `database.py` decides when this is worthwhile.
"""

import ctypes
import errno
import os
from collections.abc import Iterator, Sequence
from typing import Final

import lmdb

from aspenfs.cluster.state.pages import PageWalker

_PUNCH_HOLE: Final = 3  # fallocate(2): FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_libc: Final = ctypes.CDLL(None, use_errno=True)
_fallocate: Final = getattr(_libc, "fallocate64", None) or _libc.fallocate  # musl has only the second
_fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


def oldest_read_view(environment: lmdb.Environment) -> int:
    """Returns the id of the oldest transaction that a present or future reader can see."""
    # A line of the table of readers ends with its transaction id; the header and idle readers have none.
    columns = [line.split() for line in environment.readers().splitlines()]
    pinned = [int(line[-1]) for line in columns if line and line[-1].isdigit()]
    return min([environment.info()["last_txnid"], *pinned])


def punch(environment: lmdb.Environment, path: str, oldest: int) -> None:
    """Punches holes for the pages that no transaction from `oldest` on uses. Raises DamagedPage or OSError.

    Nothing may write meanwhile, and the newest transaction must be durable, because the previous one loses
    pages.
    """
    page_bytes = environment.stat()["psize"]
    last_page = environment.info()["last_pgno"]
    file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        runs = list(_runs(PageWalker(file).freed_up_to(oldest)))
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
    """Yields (first, end) for each run of consecutive page numbers; `end` is exclusive."""
    first = end = 0
    for page in pages:
        if page != end:
            yield first, end
            first = page
        end = page + 1
    yield first, end
