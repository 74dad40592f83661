"""Tells whether a file exists and of which type it is, and raises OSError if that is unknown.

The functions of `os.path` and `pathlib` return False for every error, such as EIO, EACCES or the timeout of a
mount. Use these wherever "absent" lets the caller overwrite something, or skip a step or a check.
"""

import errno
import os
import stat
from typing import Final

type _Path = str | os.PathLike[str]

_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: _Path, *, follow_symlinks: bool = True) -> bool:
    return _mode(path, follow_symlinks=follow_symlinks) is not None


def is_dir(path: _Path) -> bool:
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: _Path) -> bool:
    return stat.S_ISREG(_mode(path) or 0)


def is_symlink(path: _Path) -> bool:
    return stat.S_ISLNK(_mode(path, follow_symlinks=False) or 0)


def _mode(path: _Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
