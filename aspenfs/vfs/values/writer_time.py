"""Measures how much of the time of an open draft is its writer's own, and not spent waiting for the mount.

`cat conf.d/* > key` may take ten seconds on a busy mount, nearly all in the requests for its sources. A timer
that counted those would store a part of the value. A program that sleeps or computes with its log open uses
its own time, so that a crash costs it only a second of that log.
"""

from collections.abc import Sequence

from aspenfs.host.processes.callers import Callers


class WriterTime:
    """Looks at the writer of one draft at the end of each step of its timer."""

    def __init__(self, callers: Callers, inode: int, step_s: float) -> None:
        self._callers = callers
        self._inode = inode
        self._step_s = step_s
        self._waiting_thread: int | None = None  # at the end of the previous step
        self._cpu_s = 0.0  # which that thread had used by then

    def own_part(self, last_writer: int, processes: Sequence[int]) -> float:
        """Returns the writer's part of the step that has just ended: 1 for all of it.

        `last_writer` is the thread of the last write, and `processes` have opened or written the file.
        """
        former_thread = self._waiting_thread
        former_cpu_s = self._cpu_s
        self._waiting_thread = thread = self._find_waiting(last_writer, processes)
        if thread is None:
            return 1
        # A thread that calls the mount in a tight loop is always found waiting, since the daemon serves
        # nothing while it looks. Its time on a CPU still brings its log to the store.
        self._cpu_s = self._callers.cpu_s(thread)
        used_s = max(0.0, self._cpu_s - former_cpu_s) if thread == former_thread else 0.0
        return used_s / self._step_s

    def _find_waiting(self, last_writer: int, processes: Sequence[int]) -> int | None:
        """Returns the thread whose wait for the mount delays the next write, if there is one."""
        if self._callers.held_up([last_writer], self._inode):
            return last_writer
        if last_writer == self._waiting_thread and self._callers.is_runnable(last_writer):
            return last_writer  # it has just got its answer, and has had no CPU for its next request
        # In `for f in *; do cat $f; done > key`, the shell waits for a child that has not written yet. If
        # several wait, they are workers beside the writer, and would keep its log back for ever.
        relatives = self._callers.held_up(self._callers.threads_below(processes), self._inode)
        return relatives[0] if len(relatives) == 1 else None
