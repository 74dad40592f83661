"""The socket on which the account that sshd logs people in to reaches the forge, and this host's settings.

That account can name any key, so it is chosen on each host, and kept in the state directory, not in the
replicated state. What is said on the socket is in `web/ssh/`.

A login has three steps:

1. sshd runs the relay as AuthorizedKeysCommand with the offered key. For a stored key or a valid certificate,
   the daemon answers with a line of `authorized_keys`. This needs no majority, and for a key no open secrets,
   so that the session can say what is wrong.
2. sshd verifies the client's signature, and runs the relay as ForceCommand. The relay reads the key from
   `SSH_USER_AUTH`, so nothing that a client chooses is ever part of a command line.
3. The daemon identifies the key, or verifies the certificate itself, and looks the command up in its table.
   It identifies the key again before each request of the session.

The relay sends a u32 length and six fields with NUL between them: `1`, `lookup` or `session`, the key in
base64, `SSH_CONNECTION`, `GIT_PROTOCOL` and `SSH_ORIGINAL_COMMAND`. Its stdin follows as it is. The daemon
sends frames of a u8 and a u32: 1 or 2 and a length before bytes for stdout or stderr, and at the end 0 and
the exit code. Integers are big-endian.
"""

import json
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.control import server
from aspenfs.host.disk import sync_directory
from aspenfs.host.state_directory.paths import users_socket

log = logging.getLogger(__name__)

_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred of unix(7): pid, uid, gid

Handler = Callable[[trio.SocketStream], Awaitable[None]]


class SshSettings(NamedTuple):
    """How this host serves SSH. All but `uid` may be empty."""

    uid: int
    authority: str = ""  # the mount of the SSH engine whose certificates count
    clone_prefix: str = ""  # and a repository's name make the URL that the pages show
    url: str = ""  # of the pages, for links to patches


class SshSocket:
    """Listens while there are `settings`. `state` is the state directory."""

    def __init__(self, state: Path) -> None:
        self.path = users_socket(state, os.geteuid()).with_suffix(".ssh")
        self.settings: SshSettings | None = None
        self.file = state / "ssh.json"
        # The listening socket, and the inode of its file.
        self._listening: tuple[socket.socket, int] | None = None
        self._changed = trio.Event()

    def configure(self, settings: SshSettings | None) -> None:
        """Saves the settings and opens the socket, or with None removes both. A change ends all sessions.

        Raises InvalidArgument for a privileged account, and StorageError.
        """
        if settings is not None and settings.uid in (0, os.geteuid()):
            raise errors.InvalidArgument("the account must be neither root nor the user who runs the daemon")
        try:
            if settings is None:
                self.file.unlink(missing_ok=True)
                self._close()
            else:
                self._open()
                with (fresh := self.file.with_suffix(".new")).open("w") as file:
                    print(json.dumps(settings._asdict()), file=file, flush=True)
                    os.fsync(file)
                fresh.replace(self.file)
            sync_directory(self.file.parent)
        except OSError as error:
            raise errors.StorageError(f"cannot set up SSH: {error}") from None
        if self.settings is not None and self.settings != settings:
            self._changed.set()
        self.settings = settings

    async def run(self, load: Callable[[], Handler]) -> None:
        """Serves until cancelled. `load` is called once there is a socket, in a thread since it imports."""
        try:
            self.settings = SshSettings(**json.loads(self.file.read_bytes()))
            self._open()
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, errors.AspenError) as error:
            log.warning("git over SSH is off until `aspen forge sshd` is run again: %s", error)
        try:
            while True:
                changed = self._changed = trio.Event()
                async with trio.open_nursery() as nursery:
                    if self._listening is not None:
                        nursery.start_soon(self._accept, self._listening[0].dup(), load)
                    await changed.wait()
                    nursery.cancel_scope.cancel()
        finally:
            self._close()

    def _open(self) -> None:
        if self._listening is None:
            self._listening = server.listen_for_users(self.path)
            self._changed.set()

    def _close(self) -> None:
        if self._listening is not None:
            listening, inode = self._listening
            self._listening = None
            listening.close()
            server.remove(str(self.path), inode)
            self._changed.set()

    async def _accept(self, listening: socket.socket, load: Callable[[], Handler]) -> None:
        async def serve(stream: trio.SocketStream) -> None:
            try:
                credentials = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
                if self.settings is not None and _CREDENTIALS.unpack(credentials)[1] == self.settings.uid:
                    await handler(stream)
            except Exception:
                log.exception("ssh: a session failed")

        async with trio.SocketListener(trio.socket.from_stdlib_socket(listening)) as listener:
            try:
                handler = await trio.to_thread.run_sync(load)
            except (ImportError, errors.AspenError) as error:  # another build was installed
                log.warning("git over SSH is off until the daemon is restarted: %s", error)
                self._close()
            else:
                await trio.serve_listeners(serve, [listener])
