"""Names and removes *drafts*: the temporary names under which a rollback completes a new inode.

So an interrupted rollback leaves no half file under a real name, and the next one removes its drafts.
"""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Final

from aspenfs.features.files.cli.undo.trees import Names, Tree, is_directory, path_of
from aspenfs.features.files.core.units import TEMPORARY

_DRAFT: Final = re.compile(re.escape(TEMPORARY) + rb"[0-9a-f]{8}-[0-9a-f]{16}")


def draft_prefix(name: bytes) -> bytes:
    """Returns how the drafts for a name begin. A rollback of one file thus leaves its neighbours' alone."""
    return TEMPORARY + blake2b(name, digest_size=4).hexdigest().encode() + b"-"


def new_draft(path: Names) -> Names:
    return *path[:-1], draft_prefix(path[-1]) + os.urandom(8).hex().encode()


def is_draft(name: bytes) -> bool:
    return _DRAFT.fullmatch(name) is not None


@contextmanager
def writable(directory: int) -> Iterator[None]:
    """Lets its owner change a read-only directory for a while, such as one of Go's module cache."""
    info = os.fstat(directory)
    is_closed = info.st_uid == os.geteuid() != 0 and not info.st_mode & stat.S_IWUSR
    if is_closed:
        os.chmod(path_of(directory), stat.S_IMODE(info.st_mode) | stat.S_IWUSR)
    try:
        yield
    finally:
        if is_closed:
            os.chmod(path_of(directory), stat.S_IMODE(info.st_mode))


def discard(tree: Tree, draft: Names) -> None:
    """Removes a draft with all that is below it, if it exists."""
    found = [(draft, info)] if (info := tree.stat(draft)) else []
    for path, info in found:  # it grows, each directory before its names
        if is_directory(info):
            found += (((*path, name), below) for name, below in tree.listing(path).items())
    for path, info in reversed(found):
        with tree.directory(path[:-1]) as parent, writable(parent):
            remove = os.rmdir if is_directory(info) else os.unlink
            remove(path[-1], dir_fd=parent)
