"""Replaces the files of `aspen secrets sops` atomically."""

import contextlib
import os
import stat
import tempfile
from pathlib import Path

from aspenfs.host import presence
from aspenfs.host.disk import sync_directory


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Atomically and durably replaces `path`, or the target of that symlink.

    An existing file keeps its mode and owner; a new one gets `mode`.
    """
    if presence.exists(path) and not presence.is_file(path):  # /dev/stdout, a pipe
        path.write_bytes(data)
        return
    path = Path(os.path.realpath(path))
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as draft:
            _take_over(path, descriptor, mode)
            draft.write(data)
            draft.flush()
            os.fsync(descriptor)
        os.replace(name, path)
    except BaseException:
        os.unlink(name)
        raise
    sync_directory(path.parent)


def _take_over(path: Path, descriptor: int, mode: int) -> None:
    """Gives the open draft the mode and owner of `path`, or `mode` if there is no such file."""
    try:
        former = path.stat()
    except FileNotFoundError:
        os.fchmod(descriptor, mode)
        return
    if (former.st_uid, former.st_gid) != (os.geteuid(), os.getegid()):
        with contextlib.suppress(PermissionError):  # then it belongs to who edits it
            os.fchown(descriptor, former.st_uid, former.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(former.st_mode))
