"""Decides whether a last line without a newline counts, in files that act on each line.

`printf 100` into a topic must publish 100, and a writer that is killed after `10` must publish nothing.
A writer that is killed in the middle of a line closes its files too. So the line counts only if the latest
FLUSH of each process that wrote a part of it came while that lived, or as it exited with 0. Nor may the
opener or a writer's parent have been killed, since a script may have had more to add.

The opener's close(2) ends the line if no other descriptor is left, and gets the error. Otherwise RELEASE
does. Shells ignore close(2), so each loss also goes to the log and the status (`values/failures.py`).
"""

from abc import ABC, abstractmethod
from contextlib import suppress
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.host.processes.callers import Search
from aspenfs.state_machine.patience import Saving
from aspenfs.vfs.records import LineRecord
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.values.failures import CUT_LINE
from aspenfs.vfs.values.whole_values import WholeValues

_PROCESSES_MAX: Final = 64  # a line remembers only its latest processes
_UNKNOWN: Final = 0  # it stands for a process that cannot be seen, and so is never seen to close


class LineWriter(OpenFile, ABC):
    """An open file that keeps the beginning of a line until its newline comes."""

    needs_flush = True
    label = ""  # its path in its tree, for the log
    opening_thread = 0
    needs_space = False  # its lines fail on a full disk
    line_number = 0  # it grows with each write that ends a line

    @property
    @abstractmethod
    def has_begun_line(self) -> bool:
        """Whether it keeps bytes of a line, of which no write has failed."""

    @abstractmethod
    def refuse_line(self, error: errors.AspenError) -> None:
        """Makes later writes fail, since the rest of a refused line would pass for a line."""

    @abstractmethod
    async def end_line(self) -> None:
        """Acts on the begun line as if its newline had come."""


def _with(process: int, others: tuple[int, ...]) -> tuple[int, ...]:
    """Returns `others` with `process` added in front, if it is new. The oldest drop out at the limit."""
    return others if process in others else (process, *others)[:_PROCESSES_MAX]


class LastLines:
    def __init__(self, values: WholeValues) -> None:
        self._values = values
        self._host = values.host
        self._inodes = values.inodes
        # Maps a handle to its unfinished line, from the write that begins the line until it ends or is lost.
        self.begun: dict[int, LineRecord] = self._inodes.table("begun lines")

    async def write(self, file: LineWriter, inode: int, thread: int, uid: int, data: bytes) -> int:
        """Writes to the file, and records the writer if a line stays unfinished."""
        if file.needs_space and not file.has_begun_line and b"\n" not in data:
            try:
                with Saving():
                    await self._values.shared.check_store()  # only write(2) can tell a shell
            except errors.AspenError as error:
                file.refuse_line(error)
                raise
        number = file.line_number
        callers = self._host.callers
        try:
            written = await file.write(0, data)
        finally:
            if file.handle in self.begun and (file.line_number != number or not file.has_begun_line):
                del self.begun[file.handle]
        if file.has_begun_line:
            if (line := self.begun.get(file.handle)) is None:
                opener = callers.process(file.opening_thread)
                line = LineRecord(inode, file.label, uid, opener.pid if opener else _UNKNOWN)
            writer = callers.process(thread)
            pid = writer.pid if writer else _UNKNOWN
            if writer and pid != line.opener and writer.parent > 1:
                line = line._replace(parents=_with(writer.parent, line.parents))
            self.begun[file.handle] = line._replace(
                writers=_with(pid, line.writers), doubted=_with(pid, line.doubted)
            )
        return written

    async def flush(self, file: LineWriter, thread: int) -> None:
        """Handles a close(2): updates which processes keep the begun line from counting, and ends the line if
        its opener closes the last descriptor.
        """
        if (line := self.begun.get(file.handle)) is None:
            return
        callers = self._host.callers
        doubted = line.doubted
        closer = callers.process(thread)
        pid = closer.pid if closer else _UNKNOWN
        # A writer that closes while it lives, or exits with 0, clears its doubt. A hidden closer, a writer
        # that exits otherwise, and a killed opener or parent add one.
        if closer and pid in line.writers and (not closer.is_exiting or callers.exit_status(thread) == 0):
            doubted = tuple(other for other in doubted if other != pid)
        elif (
            not closer
            or pid in line.writers
            or (pid in (line.opener, *line.parents) and callers.is_killed(thread))
        ):
            doubted = _with(pid, doubted)
        line = self.begun[file.handle] = line._replace(doubted=doubted)
        # A search would wait for a closer's execve(2).
        if closer and pid == line.opener and not (doubted or closer.is_in_exec):
            holders = tuple(dict.fromkeys((pid, *line.writers, *line.parents)))
            held = await callers.writers(
                Search(line.inode, self._host.device(), holders, pid, is_for_close=True)
            )
            if held == [] and self.begun.get(file.handle) is line:
                await self._end(file)

    async def release(self, file: OpenFile) -> None:
        """Ends a begun line. This host's later requests wait for that, so its lines keep their order."""
        with suppress(errors.AspenError):
            await self._values.run_late(partial(self._end, file))

    def unmounted(self) -> None:
        """Reports the begun lines, whose files the kernel will never close."""
        for line in self.begun.values():
            self._report(line, errors.Lost(CUT_LINE).because(Reason.CUT_LINE))

    def _report(self, line: LineRecord, error: errors.AspenError) -> None:
        self._values.failures.publish(self._inodes.locate(line.inode)[0].name, line.label, line.uid, error)

    async def _end(self, file: OpenFile) -> None:
        """Acts on a file's begun line. Reports and raises the error if it is doubted or fails."""
        if (line := self.begun.get(file.handle)) is None:
            return
        try:
            if not isinstance(file, LineWriter):
                raise errors.Lost("the unfinished line was lost when the daemon restarted")
            if line.doubted:
                raise errors.Lost(CUT_LINE).because(Reason.CUT_LINE)
            await file.end_line()
        except errors.AspenError as error:
            self._report(line, error)
            self.begun.pop(file.handle, None)
            raise
        self.begun.pop(file.handle, None)  # it goes last, so that the successor of a crash reports it
