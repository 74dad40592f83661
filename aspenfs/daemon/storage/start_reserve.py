"""Keeps the blocks and inodes that a start needs for its sockets and small files, in `start-reserve/`.

A full XFS, or a disk without inodes, cannot even create an empty file. The larger reserve of
`cluster/store/disk_space.py` is no help, because it is spent as soon as the disk fills up.
"""

import os
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from aspenfs.host.disk import FULL_ERRNOS
from aspenfs.limits import KIB

DIRECTORY: Final = "start-reserve"
_FILES: Final = 12
_FILE_BYTES: Final = 128 * KIB


def fill(state: Path) -> None:
    """Allocates as much of the reserve as the disk allows."""
    with suppress(OSError):
        (state / DIRECTORY).mkdir(mode=0o700, exist_ok=True)
        for number in range(_FILES):
            with open(os.open(state / DIRECTORY / str(number), os.O_RDWR | os.O_CREAT, 0o600)) as file:
                if os.fstat(file.fileno()).st_size < _FILE_BYTES:
                    os.posix_fallocate(file.fileno(), 0, _FILE_BYTES)


def release_if_needed(state: Path) -> None:
    """Frees the reserve unless the disk has as much room beside it.

    It finds that out by allocating as many temporary files, since only a trial also detects a quota.
    """
    try:
        with ExitStack() as trial:
            for _ in (reserve := list((state / DIRECTORY).glob("*"))):
                file = trial.enter_context(tempfile.TemporaryFile(dir=state))
                os.posix_fallocate(file.fileno(), 0, _FILE_BYTES)
    except OSError as error:
        if error.errno in FULL_ERRNOS:
            for path in reserve:
                with suppress(OSError):
                    path.unlink()
