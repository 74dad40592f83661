"""Decides which calls of a client are *changes*, which must take effect only once. Members use it too."""

import os
from typing import Any, Final

from aspenfs.vfs.values.files import O_DRAFT

WRITES: Final = frozenset({"write", "write_behind"})
# A client keeps these changes of files/ until their commit, and replays those that a member has lost.
REPLAYED: Final = WRITES | {"setattr_behind"}
BEHIND: Final = frozenset({"write_behind", "setattr_behind"})  # their system calls do not wait for the answer
# The callers of `WITH_INODE` need the first entry of the answer. `_CHANGES` has the other changes.
WITH_INODE: Final = frozenset({"open", "create", "mknod", "mkdir", "symlink", "link", "setattr"})
_OF_HANDLES: Final = REPLAYED.union(("allocate", "copy", "store", "resize_draft"))
_CHANGES: Final = _OF_HANDLES.union(("unlink", "rmdir", "rename", "setxattr", "removexattr"))


def is_change(name: str, arguments: Any) -> bool:
    """Whether a call must take effect only once."""
    if name == "open":
        return bool(arguments.flags & (os.O_TRUNC | O_DRAFT) == os.O_TRUNC)
    if name == "create":
        return arguments.name is not None  # O_TMPFILE has no name
    return name in _CHANGES or name in WITH_INODE


def changed_handle(name: str, arguments: Any) -> int:
    """Returns the handle through which a call changes its file, or -1."""
    return int(arguments.handle) if name in _OF_HANDLES else -1


def written_bytes(name: str, arguments: Any) -> int:
    """Returns the length of a call's data, which only a write has."""
    return len(arguments.data) if name in WRITES else 0
