"""Makes stat(2) of one path time out, as on a mount without a quorum."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch


@contextmanager
def failing_stat(failing_path: Path) -> Iterator[None]:
    def failing(real_call):
        def call(path, **options):
            if str(path) == str(failing_path):
                raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT), path)
            return real_call(path, **options)

        return call

    with patch("os.stat", failing(os.stat)), patch("os.lstat", failing(os.lstat)):
        yield
