"""The daemon's client for the key process, which keeps the root key and the keyring out of the daemon's
memory.
"""

import logging
import os
import socket
import struct
import subprocess
import sys
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.protocol import decode_error
from aspenfs.features.secrets.service.keyholder import frames
from aspenfs.host import installation_guard

log = logging.getLogger(__name__)

ANSWER_S: Final = 30  # for an answer that takes microseconds: then the process is taken for dead


class KeyProcess:
    """The `KeyHolderClient` that runs the key process as a child. It is started, sealed, by the first
    request.
    """

    def __init__(self) -> None:
        self.term = self.progress = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._stream: trio.SocketStream | None = None
        self._turn = trio.Lock()

    async def ask(self, method: str, *arguments: Any) -> Any:
        """Calls a `KeyHolder` method in the key process, and returns its result or raises its error.

        Raises Sealed if the process has died or does not respond.
        """
        passed = None
        if arguments and isinstance(arguments[0], frames.Descriptor):
            passed, arguments = arguments[0], arguments[1:]
        async with self._turn:
            with trio.CancelScope(shield=True):  # half an answer would be taken for the next one
                with trio.move_on_after(ANSWER_S):
                    return await self._exchange(frames.packed([method, arguments]), passed)
                await self.end()
                raise errors.Sealed("the process with the keys does not answer: run `aspen secrets unseal`")

    async def _start(self) -> None:
        installation_guard.check()
        ours, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(  # noqa: ASYNC220 – fork and exec of a few milliseconds
                [
                    sys.executable,
                    "-m",
                    "aspenfs.features.secrets.service.keyholder.process",
                    str(os.getpid()),
                ],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                close_fds=True,
                env={name: value for name, value in os.environ.items() if name in _ENVIRONMENT},
            )
        self._stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        try:
            await self._answer()
        except errors.AspenError:
            await self.end()
            raise

    async def _exchange(self, frame: bytes, passed: frames.Descriptor | None) -> Any:
        try:
            if self._stream is None:
                await self._start()
            assert self._stream is not None
            if passed is not None:
                rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", passed.number)
                frame = frame[await self._stream.socket.sendmsg([frame[:1]], [rights]) :]
            await self._stream.send_all(frame)
            return await self._answer()
        except (trio.BrokenResourceError, ConnectionError, EOFError):
            await self.end()
            log.warning("the process with the keys has ended: the secrets are sealed here")
            raise errors.Sealed from None

    async def _answer(self) -> Any:
        body = await self._received(frames.length(await self._received(frames.LENGTH_BYTES)))
        error, message, result, self.term, self.progress = frames.unpacked(body)
        if error:
            raise decode_error({"name": error, "message": message})
        return result

    async def _received(self, size: int) -> bytes:
        assert self._stream is not None
        parts = b""
        while len(parts) < size:
            part = await self._stream.receive_some(size - len(parts))
            if not part:
                raise EOFError
            parts = parts + part if parts else bytes(part)
        return parts

    async def end(self) -> None:
        """Kills the key process, which destroys every key in it."""
        self.term = self.progress = 0
        stream, self._stream = self._stream, None
        process, self._process = self._process, None
        with trio.CancelScope(shield=True):  # a cancelled init ends it too
            if stream is not None:
                await stream.aclose()
            if process is not None:
                process.kill()
                await trio.to_thread.run_sync(process.wait)


_ENVIRONMENT: Final = ("PATH", "PYTHONPATH", "VIRTUAL_ENV", "LANG", "LC_ALL", "HOME", "SOPS_AGE_KEY_FILE",
                       "CREDENTIALS_DIRECTORY")  # fmt: skip
