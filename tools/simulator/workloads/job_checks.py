"""Gives a simulated mount the real check of jobs (`vfs/locks/jobs.py`), with stand-ins for /proc and for the
kernel's open files.

There are no containers, and no process is hidden. The programs that use it are in `writers.py`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, Final, NamedTuple, cast

from aspenfs.host.processes.callers import Callers
from aspenfs.vfs.handles import Handle, Handles
from aspenfs.vfs.inodes import MountInodes
from aspenfs.vfs.locks.jobs import Jobs
from aspenfs.vfs.tree import OpenFile, Tree

_FIRST_NUMBER: Final = 1000  # of processes and handles; the programs of `locks.py` have the lower ones


class _Process(NamedTuple):
    parent: int
    group: int


class _ProcessTable:
    """Implements the part of `Callers` that `Jobs` uses."""

    def __init__(self) -> None:
        self.running: dict[int, _Process] = {}  # maps a pid to its process, until that ends

    def lineage(self, pid: int) -> list[int]:
        process = self.running.get(pid)
        return [] if process is None else [pid, *self.lineage(process.parent)]

    def process_group(self, pid: int) -> int:
        return self.running[pid].group if pid in self.running else 0

    def is_contained(self, pid: int) -> bool:
        return False

    def has_ended(self, pid: int) -> bool:
        return pid >= _FIRST_NUMBER and pid not in self.running  # the programs of `locks.py` never end


class _Inodes:
    """Implements the part of `MountInodes` that `Jobs` uses. No successor inherits its tables."""

    def __init__(self) -> None:
        self.handles = Handles()

    def table(self, name: str, *_: object) -> dict[Any, Any]:
        return {}


class SimJobs:
    """The processes of one host, and their open files in `tree`. All of them belong to one user."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._processes = _ProcessTable()
        self._numbers = count(_FIRST_NUMBER)
        self.jobs = Jobs(cast("MountInodes", _Inodes()), cast("Callers", self._processes))
        self.jobs.follow(tree)

    @contextmanager
    def process(self, *, parent: int = 0, group: int = 0) -> Iterator[int]:
        """Runs a process, by default in a process group of its own. Yields its pid."""
        pid = next(self._numbers)
        self._processes.running[pid] = _Process(parent, group or pid)
        try:
            yield pid
        finally:
            del self._processes.running[pid]

    @contextmanager
    def handle(self, ino: int, file: OpenFile, opener: int) -> Iterator[int]:
        """Registers an open file until its release, as the mount does. Yields its handle."""
        fh = file.handle = next(self._numbers)
        self.jobs.handles[fh] = Handle(self._tree, ino, file, uid=0, opener=opener)
        try:
            yield fh
        finally:
            del self.jobs.handles[fh]
            self.jobs.clear_error(fh)
            self.jobs.note_closed(fh)
