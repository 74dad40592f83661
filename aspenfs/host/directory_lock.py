"""Keeps a command from running twice at once."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from aspenfs import errors


@contextmanager
def locked_directory(directory: Path, refusal: str) -> Iterator[None]:
    """Holds flock(2) on the directory. Raises Busy with `refusal` if another process does, or OSError."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise errors.Busy(refusal) from None
        yield
    finally:
        os.close(descriptor)
