"""Joins consecutive WRITE requests of a file into one transaction, on a node with others.

The kernel splits a cached write at the end of a page, and sends the second part after the reply to the first.
If each part of an append were a transaction, another node's append could land between them. So the first part
is answered from a *run* in memory, which the second part completes.

A file has one run at a time, so the writers of one node never conflict with each other. Not here: what a
write does to a file (`writing.py`), and which calls end a run (`views/files_gate.py`).
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.filesystem.volume import Tasks
from aspenfs.filesystem.writing import Writer
from aspenfs.kv.watch import Signal
from aspenfs.limits import CHUNK_BYTES_MAX, FILE_BYTES_MAX

PAGE_BYTES: Final = 4096  # the kernel's
PAUSES_MAX: Final = 10  # of about a millisecond, for which a run stays open


class _Run:
    """Consecutive bytes of a file. For an append, `start` and `end` are only what the kernel assumes."""

    __slots__ = ("appends", "end", "ino", "is_answered", "is_open", "parts", "start", "written")

    def __init__(self, ino: int, start: int, appends: bool, written: Signal) -> None:
        self.ino, self.start, self.end, self.appends, self.written = ino, start, start, appends, written
        self.parts: list[bytes] = []
        self.is_open = True  # its transaction has not begun
        self.is_answered = False  # the WRITE of some part has returned

    def can_take(self, offset: int, size: int, appends: bool) -> bool:
        fits = offset + size - self.start <= CHUNK_BYTES_MAX
        return self.is_open and offset == self.end and appends == self.appends and fits


def may_be_split(offset: int, size: int) -> bool:
    """Whether a WRITE from the page cache may be the first part of a larger write(2)."""
    return offset % PAGE_BYTES != 0 and (offset + size) % PAGE_BYTES == 0


class Joiner:
    """The runs of one mount.

    `on_failure(ino, error)` is called if bytes could not be written after their WRITE had returned, and
    `invalidate(ino)` if the kernel's pages differ from what was stored."""

    def __init__(self, writer: Writer, on_failure: Callable[[int, errors.AspenError], None],
                 invalidate: Callable[[int], None]) -> None:  # fmt: skip
        self._writer, self._on_failure, self._invalidate = writer, on_failure, invalidate
        self.runs: Final[dict[int, _Run]] = {}  # by inode

    async def write(
        self, tasks: Tasks, ino: int, offset: int, data: bytes, *, appends: bool, expects_more: bool
    ) -> None:
        """Writes `data` at `offset`, or at the end of the file if it `appends`. With `expects_more` it
        returns before the transaction. TooLarge, and the errors of `Writer.write`."""
        if offset + len(data) > FILE_BYTES_MAX:
            raise errors.TooLarge(f"a file has at most {FILE_BYTES_MAX} bytes")
        while (run := self.runs.get(ino)) is not None and not run.can_take(offset, len(data), appends):
            await (self._write(run) if run.is_open else run.written.wait())
        if run is None:
            run = self.runs[ino] = _Run(ino, offset, appends, tasks.event())
        run.parts.append(data)
        run.end += len(data)
        if not expects_more:
            await self._write(run)
        elif not run.is_answered:
            run.is_answered = True
            tasks.spawn(partial(self._expire, tasks, run))

    async def finish(self, ino: int) -> None:
        """Returns when the store shows all writes to a file that have returned, or they have failed."""
        run = self.runs.get(ino)
        if run is not None and run.is_answered:
            await run.written.wait()

    async def _expire(self, tasks: Tasks, run: _Run) -> None:
        for _ in range(PAUSES_MAX):
            await tasks.pause()
            if not run.is_open:
                return
        with suppress(errors.AspenError):  # `on_failure` has got it
            await self._write(run)

    async def _write(self, run: _Run) -> None:
        run.is_open = False
        start, failure = None, None
        try:
            start = await self._writer.write(run.ino, None if run.appends else run.start, b"".join(run.parts))
        except errors.AspenError as error:
            failure = error
            raise
        finally:
            del self.runs[run.ino]
            if start is None and run.is_answered:
                self._on_failure(run.ino, failure or errors.Lost(f"a write to inode {run.ino} was given up"))
            if start != run.start:
                self._invalidate(run.ino)
            run.written.set()
