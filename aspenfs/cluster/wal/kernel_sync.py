"""Asynchronous fdatasync by the kernel's workers, signalled by an eventfd, without a Python thread.

Belongs here: submitting a sync and collecting its result. Not here: scheduling syncs (`syncer.py`), their
effect on the log (`log.py`).

A thread that waits in fdatasync(2) must be woken and take the interpreter lock, and then wake the loop. That
costs 68 µs of CPU a sync and as much latency, against 20 µs this way (ADR 0014). Uses io_submit(2)
with IOCB_CMD_FDSYNC; Linux 4.18 and later.
"""

import contextlib
import errno
import logging
import os
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from caio import linux_aio

from aspenfs.host.disk import RealFile
from aspenfs.host.loop import polling

logger = logging.getLogger(__name__)

_FILES_MAX: Final = 64  # in one submission
_WAIT_SECONDS: Final = 10  # for one answer; `open` gives up then, `wait` waits again

Done = Callable[[OSError | None], object]


class HasFileno(Protocol):
    def fileno(self) -> int: ...


class KernelSync:
    """Syncs one set of files at a time. All methods except `wait` belong to the loop's thread."""

    def __init__(self, context: Any) -> None:
        self._context = context
        self._left = 0  # files whose sync has not ended
        self._error: OSError | None = None
        self._done: Done  # of the last `start`

    @classmethod
    def open(cls, directory: str | os.PathLike[str]) -> KernelSync | None:
        """Returns a KernelSync, or logs why not and returns None if the kernel lacks support in
        `directory`.
        """
        try:
            if not hasattr(linux_aio, "Context"):  # it is None if caio's own trial has failed
                raise OSError(
                    "io_setup(2) failed: check that it is permitted and that fs.aio-max-nr is high enough"
                )
            kernel_sync = cls(linux_aio.Context(max_requests=_FILES_MAX))
            os.set_inheritable(kernel_sync._context.fileno, False)
            kernel_sync._try(directory)
        except (OSError, OverflowError, SystemError, ValueError) as error:
            logger.info("syncs are made by a thread: asynchronous ones do not work here: %s", error)
            return None
        return kernel_sync

    def _try(self, directory: str | os.PathLike[str]) -> None:
        """Syncs `directory` once, to see whether the kernel can. Raises OSError if not."""
        answers: list[OSError | None] = []
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        with contextlib.closing(RealFile(descriptor)) as file:
            self.start([file], answers.append)
            self._hear(blocking=True)
        if answers != [None]:
            raise answers[0] if answers and answers[0] else OSError(errno.ETIMEDOUT, "no answer")

    @property
    def under_way(self) -> bool:
        return self._left > 0

    def start(self, files: Sequence[HasFileno], done: Done) -> None:
        """Starts syncing `files`, which must stay open until `run` calls `done` with None or the first error.

        If it raises OverflowError, SystemError or ValueError, nothing was started and `done` is not called.
        """
        assert self._left == 0
        if not 0 < len(files) <= _FILES_MAX:
            raise OverflowError(
                f"cannot sync {len(files)} files at once: the count must be 1 to {_FILES_MAX}"
            )
        operations = [linux_aio.Operation.fdsync(file.fileno()) for file in files]
        for operation in operations:
            operation.set_callback(self._ended)
        self._error = None
        self._done = done
        self._left = self._context.submit(*operations)
        if self._left < len(operations):
            self._error = OSError(errno.EAGAIN, "the kernel accepted only some of the files")

    def _ended(self, result: int) -> None:
        # Must not raise: the error would be lost. caio 0.12.10 gives a negative errno as an unsigned number.
        self._left -= 1
        if result >> 63 and self._error is None:
            number = -result % (1 << 64)
            self._error = OSError(number, os.strerror(number))

    def _hear(self, *, blocking: bool = False) -> None:
        """Collects the results that have arrived, and calls `done` after the last one."""
        before = self._left
        if blocking:
            self._context.process_events(_FILES_MAX, 1, _WAIT_SECONDS)
        else:
            self._context.process_events(_FILES_MAX)
        if before and not self._left:
            self._done(self._error)

    async def run(self) -> None:
        """Calls the `done` of each `start`, until cancelled."""
        await polling.serve(self._context.fileno, self._on_readable)

    def _on_readable(self) -> None:
        try:
            self._context.poll()
        except BlockingIOError:
            return
        self._hear()

    def wait(self) -> None:
        """Blocks until the sync in flight has ended and its `done` was called. For use after `run`
        has ended.
        """
        while self._left:
            self._hear(blocking=True)
