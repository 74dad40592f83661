"""Reads the host's allowlist file, and checks that only this host's administrator can change it and the files
that it names.

Every function blocks: call it in a thread.
"""

import os
import stat
from typing import Final

from aspenfs import errors
from aspenfs.features.hooks.core import allowlist
from aspenfs.features.hooks.core.allowlist import HostAllowlist
from aspenfs.formats.text import decode_text
from aspenfs.host import presence
from aspenfs.host.mount_table import aspen_mounts
from aspenfs.limits import MIB

_LINKS_MAX: Final = 40  # as in path_resolution(7)


def load(path: str) -> HostAllowlist:
    """Reads and parses the allowlist. A missing file allows nothing. Raises NotPermitted if the file is
    unreadable, unsafe or invalid.
    """
    try:
        return allowlist.parse(read(path))
    except FileNotFoundError:
        return HostAllowlist()
    except OSError as error:
        raise errors.NotPermitted(f"{path}: {error.strerror}") from None
    except errors.InvalidArgument as error:
        raise errors.NotPermitted(f"{path}: {error}") from None


def read(path: str) -> str:
    """Returns the text of a local file that only root or the daemon's user can write.

    Raises NotPermitted if other users or hosts can change it, InvalidArgument if it is no regular file or too
    large, or OSError.
    """
    check_local(path)
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        status = os.fstat(file.fileno())
        if status.st_uid not in (0, os.geteuid()) or status.st_mode & 0o022:
            raise errors.NotPermitted(f"other users can write {path}: chown root, chmod go-w")
        if not stat.S_ISREG(status.st_mode) or status.st_size > MIB:
            raise errors.InvalidArgument("must be a regular file of at most 1 MiB")
        return decode_text(file.read())


def check_local(path: str) -> None:
    """Checks that other hosts cannot change `path`, by resolving it one name at a time.

    Raises NotPermitted if that would lead through a mount of aspenfs, which it never enters. May raise
    OSError.
    """
    mounts = {mount.mountpoint for mount in aspen_mounts()}
    reached = "/"
    unresolved = path.split("/")
    links = 0
    while unresolved:
        step = os.path.normpath(os.path.join(reached, unresolved.pop(0)))
        if step in mounts:
            raise errors.NotPermitted(f"{path} is on aspenfs, where other hosts can change it: copy it")
        if not presence.is_symlink(step):
            reached = step
            continue
        if (links := links + 1) > _LINKS_MAX:
            raise errors.NotPermitted(f"{path}: too many levels of symbolic links")
        target = os.readlink(step)
        reached = "/" if target.startswith("/") else reached
        unresolved = target.split("/") + unresolved
