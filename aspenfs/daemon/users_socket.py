"""Opens the socket on which users other than root and the daemon's reach keys, secrets, events and topics.

It exists only if the mount lets other users in, and admits only those who can reach the mountpoint. The
protocol is the control socket's; each feature checks the rights to its own methods.
"""

import contextlib
import errno
import logging
import os
import socket
from pathlib import Path
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control import server
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.host.local_user import LocalUser, MountView
from aspenfs.host.mount_table import MountFlags
from aspenfs.host.state_directory.paths import StateDirectory, users_socket
from aspenfs.seams import Succession
from aspenfs.vfs import acl

log = logging.getLogger(__name__)

_DESCRIPTOR: Final = "users socket"
_THREADS_MAX: Final = 2  # that look at the directories above the mountpoint, which may be slow


def mount_view(options: MountOptions) -> MountView | None:
    """Returns how the mount shows its files to other users, or None if they get no socket."""
    if not options.allow_other or options.subtree != "/":
        return None
    flags = MountFlags(options.mountpoint)
    return MountView(options.read_only, options.uid, options.gid, options.umask or 0, flags.is_read_only)


class UsersSocket:
    """The listening socket. A successor inherits it, so clients wait in its queue during a restart."""

    def __init__(
        self, options: MountOptions, directory: StateDirectory, succession: Succession | None
    ) -> None:
        self._options = options
        self._succession = succession
        self._path = users_socket(directory.path, os.geteuid())
        self._listening: socket.socket | None = None
        self._is_left = False  # to a successor, which needs the socket's name to stay
        self._threads = trio.CapacityLimiter(_THREADS_MAX)

    async def serve(
        self, control: server.ControlServer, *, task_status: Any = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serves until cancelled. If the socket cannot be made, the node runs without it."""
        try:
            self._listening = None if mount_view(self._options) is None else self._open()
        except (OSError, errors.AspenError) as error:
            log.info("other users get no socket: %s", error)
        task_status.started()
        if self._listening is not None:
            try:
                await control.serve_users(self._listening, self._admit)
            finally:
                if not self._is_left:
                    with contextlib.suppress(OSError):
                        self._path.unlink()

    def hand_over(self) -> None:
        if self._listening is not None and self._succession is not None:
            self._succession.leave(_DESCRIPTOR, self._listening.fileno())
            self._is_left = True

    def _open(self) -> socket.socket:
        if self._succession is not None and (inherited := self._succession.take(_DESCRIPTOR)) is not None:
            listening = socket.socket(fileno=inherited)
            if self._path.exists():
                return listening
            listening.close()  # a successor that failed has removed its name
        return server.listen_for_users(self._path)[0]

    async def _admit(self, user: LocalUser) -> None:
        """Raises AccessDenied unless the user may search each directory above the mountpoint."""
        above = Path(self._options.mountpoint).parents
        if not await trio.to_thread.run_sync(
            lambda: all(_may_search(user, path) for path in above),
            abandon_on_cancel=True,
            limiter=self._threads,
        ):
            raise errors.AccessDenied(f"uid {user.uid} cannot reach this node's mountpoint")


def _may_search(user: LocalUser, path: Path) -> bool:
    """Whether a directory of the host lets the user pass, by its mode or its ACL (acl(5))."""
    try:
        status = path.stat()
    except OSError:
        return False
    try:
        entries = acl.parse(os.getxattr(path, acl.ACCESS))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            return False
        entries = []
    return user.may(os.X_OK, status.st_mode, status.st_uid, status.st_gid, entries)
