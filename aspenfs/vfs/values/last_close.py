"""Finds out whether a close(2) is the last one of a file that is open for writing.

The kernel sends a FLUSH for each close, and marks none as the last. `echo x > key` sends two, since the shell
closes a copy of its descriptor before it writes. So this module searches /proc for another descriptor
(`host/processes/callers.py`). What follows from the answer for a draft is in `writer.py`.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from aspenfs.host.processes.callers import Process, Search
from aspenfs.vfs.values.host import ValueHost

_AUTHORS_MAX: Final = 64  # only the latest writers are remembered


@dataclass(slots=True)
class CloseDetector:
    """Searches the opener, the closer and the writers of one open file, and their descendants."""

    host: ValueHost
    inode: int
    opener: int  # a process, or 0 if it is unknown
    authors: tuple[int, ...] = ()  # these other processes have written, or are the parents of those
    earlier: Collection[str] = ()  # the descriptors of the inode that the opener had before
    killed_closers: tuple[int, ...] = ()  # these threads were being killed when their FLUSH was interrupted
    _last_thread: int = 0  # `note_author` has looked at this thread last

    async def note_earlier_descriptors(self) -> None:
        """Records the opener's descriptors during its open, so that none is taken for a copy of this one."""
        if self.opener:
            search = Search(self.inode, self.host.device(), (self.opener,), self.opener)
            self.earlier = await self.host.callers.writers(search) or ()

    def note_author(self, thread: int) -> None:
        """Records a process that writes, and the script that may have started it."""
        if thread != self._last_thread:
            self._last_thread = thread
            author = self.host.callers.process(thread)
            if author is not None and author.pid != self.opener:
                family = (author.pid, author.parent) if author.parent > 1 else (author.pid,)
                self.authors = tuple(dict.fromkeys((*family, *self.authors)))[:_AUTHORS_MAX]

    def is_killed(self, thread: int, closer: Process | None, *, is_written: bool) -> bool:
        """Whether a signal is killing a writer that closes. Before the first write, any closer may be one."""
        if closer is None or not closer.is_exiting:
            return False
        may_be_writer = closer.pid in (self.opener, *self.authors) or not is_written
        return may_be_writer and bool(self.host.callers.is_killed(thread))

    async def is_last(self, closer: Process | None, *, is_written: bool) -> bool | None:
        """Whether a process's close leaves no descriptor that could write. None means that it is unknown."""
        if closer is None or not (closer.pid and self.opener):
            return None
        search = Search(
            self.inode,
            self.host.device(),
            tuple(dict.fromkeys((closer.pid, self.opener, *self.authors))),
            waiting=closer.pid,
            is_for_close=True,
            ignored=self.earlier,
            skips_copies=is_written,
        )
        descriptors = await self.host.callers.writers(search)
        return None if descriptors is None else not descriptors
