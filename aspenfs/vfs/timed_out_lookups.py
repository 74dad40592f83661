"""Keeps `[ -e KEY ] || generate > KEY` from overwriting the key when its test has timed out.

A shell takes any error for "absent". So a process whose lookup has timed out, or its descendant, gets that
error once more when it would empty or replace a file at that path.
"""

from typing import Final

from aspenfs import errors
from aspenfs.host.processes.callers import Callers
from aspenfs.vfs.kernel.names import KernelNames, Name

_LOOKUPS_MAX: Final = 256  # beyond this many, the oldest is forgotten


class TimedOutLookups:
    def __init__(self, names: KernelNames, callers: Callers) -> None:
        self._names = names
        self._callers = callers
        # Holds a process with the name or inode that it has requested, until it is refused or has ended.
        self._lookups: dict[tuple[int, int | Name], None] = {}

    def add(self, thread: int, subject: int | Name) -> None:
        """Records that a thread's LOOKUP of a name, or its GETATTR of an inode, has timed out."""
        if process := self._callers.process(thread):
            self._lookups[process.pid, subject] = None
            if len(self._lookups) > _LOOKUPS_MAX:
                del self._lookups[next(iter(self._lookups))]

    def check(self, thread: int, inode: int | None) -> None:
        """Raises NoQuorum once if a thread may take the existing file `inode` for absent."""
        if not (self._lookups and inode):
            return
        self._lookups = {
            (pid, subject): None for pid, subject in self._lookups if self._callers.is_alive(pid)
        }
        names = [entry.name for entry in self._names.above([inode])]
        steps_of_path = {inode, *names, *(parent for parent, _ in names)}
        for pid, subject in self._lookups:
            if subject in steps_of_path and self._callers.descends_from(thread, pid):
                del self._lookups[pid, subject]
                raise errors.NoQuorum("this file exists, but this process's test for it has timed out")
