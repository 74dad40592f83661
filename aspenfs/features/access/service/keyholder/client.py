"""The daemon's client for the key process, which keeps the root key and the keyring out of the daemon's
memory.
"""

import logging
import os
import socket
import struct
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.protocol import decode_error
from aspenfs.features.access.core.seal.keyring import Derivation
from aspenfs.features.access.service.keyholder import frames, swap
from aspenfs.host.processes import children, python_child

log = logging.getLogger(__name__)

ANSWER_S: Final = 30  # for an answer that takes microseconds: then the process is taken for dead
BATCH_KEYS_MAX: Final = 1_024  # row keys that callers derive together: a few ms of the key process
_KEY_FILES: Final = ("SOPS_AGE_KEY_FILE", "CREDENTIALS_DIRECTORY")  # their paths may be relative


class _Batch:
    """The row keys of one exchange. `keys` stays empty if the exchange fails or is cancelled."""

    def __init__(self) -> None:
        self.wanted: list[Derivation] = []
        self.keys: Sequence[bytes] = ()
        self.ended = trio.Event()


class KeyProcess:
    """The `KeyHolderClient` that runs the key process as a child. It is started, sealed, by the first
    request. With `requires_mlock`, that request raises NotPermitted if the keys could be swapped to a disk.
    """

    def __init__(self, *, requires_mlock: bool = False) -> None:
        self._requires_mlock = requires_mlock
        self._is_locked = False  # the memory of the running process
        self.term = self.progress = 0
        self._process: subprocess.Popen[bytes] | None = None
        self._stream: trio.SocketStream | None = None
        self._turn = trio.Lock()
        self.opening = trio.Lock()
        self._batch: _Batch | None = None  # its first caller waits for `_turn`, and others may join

    @property
    def has_exited(self) -> bool:
        return self._process is not None and self._process.poll() is not None

    @property
    def swap_warning(self) -> str:
        is_at_risk = self.term and self._can_be_swapped()
        return f"{swap.RISK}: {swap.REMEDY}" if is_at_risk else ""

    def _can_be_swapped(self) -> bool:
        return not self._is_locked and swap.is_on()

    async def ask(self, method: str, *arguments: Any) -> Any:
        """Calls a `KeyHolder` method in the key process, and returns its result or raises its error.

        Raises Sealed if the process has died or does not respond.
        """
        if method == "derive" and (keys := await self._derive_together(*arguments)):
            return keys
        async with self._turn:
            return await self._call(method, *arguments)

    async def _derive_together(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        """Derives row keys in one exchange with those of all other callers that wait for the key process.

        So concurrent writers go on together, and share a sync of the log too. Returns no keys if the call
        must be made by itself: the batch is full, or has failed for a cause that may be another caller's.
        """
        batch = self._batch or _Batch()
        start = len(batch.wanted)
        if start + len(wanted) > BATCH_KEYS_MAX:
            return ()
        batch.wanted += wanted
        if batch is self._batch:  # an earlier caller makes the exchange
            await batch.ended.wait()
        else:  # this is the batch's first caller
            self._batch = batch
            try:
                async with self._turn:
                    self._batch = None  # later callers begin a new one
                    with suppress(errors.Corrupt):
                        batch.keys = await self._call("derive", batch.wanted)
            finally:
                if self._batch is batch:  # cancelled before its turn
                    self._batch = None
                batch.ended.set()
        if not self.term:  # sealed meanwhile
            return ()
        return batch.keys[start : start + len(wanted)]

    async def _call(self, method: str, *arguments: Any) -> Any:
        """Makes one call. The caller must hold `_turn`."""
        passed = None
        if arguments and isinstance(arguments[0], frames.Descriptor):
            passed = arguments[0]
            arguments = arguments[1:]
        with trio.CancelScope(shield=True):  # half an answer would be taken for the next one
            with trio.move_on_after(ANSWER_S):
                return await self._exchange(frames.packed([method, arguments]), passed)
            await self.end()
            raise errors.Sealed(
                "the process that holds the keys does not respond: run `aspen secrets unseal`"
            )

    async def _start(self) -> None:
        child = python_child.prepare(f"{__package__}.process", os.getpid(), variables=_KEY_FILES, cwd=None)
        ours, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(  # noqa: ASYNC220 – fork and exec of a few milliseconds
                **child, stdin=theirs.fileno(), stdout=subprocess.DEVNULL
            )
        self._stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        try:
            self._is_locked = await self._answer()
            if self._requires_mlock and self._can_be_swapped():
                raise errors.NotPermitted(swap.REFUSAL)
        except errors.AspenError:
            await self.end()
            raise

    async def _exchange(self, frame: bytes, passed: frames.Descriptor | None) -> Any:
        try:
            if self._stream is None:
                await self._start()
            if passed is not None:
                rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", passed.number)
                # The descriptor travels with the frame's first byte.
                sent_bytes = await self._open_stream().socket.sendmsg([frame[:1]], [rights])
                frame = frame[sent_bytes:]
            await self._open_stream().send_all(frame)
            return await self._answer()
        except trio.ClosedResourceError:  # a seal has ended the process during this request
            raise errors.Sealed from None
        except trio.BrokenResourceError, ConnectionError, EOFError:
            await self.end()
            log.warning("the process that holds the keys has exited: the secrets are sealed on this node")
            raise errors.Sealed from None

    def _open_stream(self) -> trio.SocketStream:
        """Raises Sealed if `end`, which waits for no request, has run since the request began."""
        if self._stream is None:
            raise errors.Sealed
        return self._stream

    async def _answer(self) -> Any:
        size = frames.length(await children.receive(self._open_stream(), frames.LENGTH_BYTES))
        body = await children.receive(self._open_stream(), size)
        if self._stream is None:  # the answer of an ended process must not bring its term back
            raise errors.Sealed
        was_sealed = not self.term
        error, message, result, self.term, self.progress = frames.unpacked(body)
        if was_sealed and (warning := self.swap_warning):
            log.warning("%s", warning)
        if error:
            raise decode_error({"name": error, "message": message})
        return result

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
