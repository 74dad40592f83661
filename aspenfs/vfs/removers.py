"""Identifies the process that removes a name, so that the trash can tell an accident from a program's work.

For example, SQLite deletes its journal at each commit, and then `rm -r` takes the directory. Only what `rm`
took may come back. Members and clients describe a remover by three fields:

- *id*: a hash of the mount and the process id. An `rm`, `rmdir` or `unlink` that `find`, `xargs`, `parallel`,
  `fd` or `bfs` started, through at most two shells, has the id of that program.
- *command*: it is one of those programs.
- *writer*: it had created the inode or opened it for writing.
"""

import hashlib
from collections.abc import Callable
from typing import Final

from aspenfs.host.callers import CALLERS, Process
from aspenfs.vfs.tree import Caller

WRITTEN_INODES_MAX: Final = 16_384  # beyond this, the inode that was opened longest ago is forgotten
WRITERS_MAX: Final = 16  # this many threads are remembered for one inode
REMOVER_ID_BYTES: Final = 7  # a trash item has the two flags in the eighth
_CACHED_S: Final = 1.0  # this is too short for the id of a thread to be used again
_SHELLS_MAX: Final = 2  # this many shells may stand between `find` and its `rm`

_REMOVING: Final = frozenset((b"rm", b"rmdir", b"unlink"))
_REPEATING: Final = frozenset((b"find", b"xargs", b"parallel", b"fd", b"fdfind", b"bfs"))
_SHELLS: Final = frozenset((b"sh", b"ash", b"dash", b"bash", b"ksh", b"zsh"))


class RemovingProcesses:
    """The processes of one mount. `mount` sets them apart from other hosts', and outlasts a takeover."""

    def __init__(self, mount: bytes, now_s: Callable[[], float]) -> None:
        self._mount = mount
        self._now_s = now_s
        # Maps an inode to the threads that have created it or opened it for writing. Inodes and threads have
        # the newest last, and only their limits remove the oldest.
        self._writers: dict[int, tuple[int, ...]] = {}
        self._cached = 0, 0.0, (0, 0, False)  # a thread, until when, and the result of `_read`

    def note_writer(self, ino: int, caller: Caller) -> None:
        """Records that the caller has created an inode, or opens it for writing."""
        others = [thread for thread in self._writers.pop(ino, ()) if thread != caller.pid]
        self._writers[ino] = (*others, caller.pid)[-WRITERS_MAX:]
        if len(self._writers) > WRITTEN_INODES_MAX:
            del self._writers[next(iter(self._writers))]

    def identify(self, caller: Caller | None, ino: int) -> tuple[int, bool, bool] | None:
        """Returns the remover for a name of `ino` that the caller removes, or None if it is unknown."""
        if caller is None or not caller.pid:  # 0: it is outside the daemon's PID namespace
            return None
        thread, until_s, process = self._cached
        if thread != caller.pid or self._now_s() >= until_s:
            process = self._read(caller.pid)
            self._cached = caller.pid, self._now_s() + _CACHED_S, process
        pid, id_, is_command = process
        is_writer = not is_command and any(
            writer == caller.pid or CALLERS.is_thread_of(writer, pid) for writer in self._writers.get(ino, ())
        )
        return id_, is_command, is_writer

    def _read(self, thread: int) -> tuple[int, int, bool]:
        """Returns a thread's process id, its remover's id, and whether that remover is a *command*."""
        process = CALLERS.process(thread) or Process(b"", thread, 0)
        command = (_repeating_ancestor(process) if process.name in _REMOVING else None) or process
        digest = hashlib.blake2b(b"%b %d" % (self._mount, command.pid), digest_size=REMOVER_ID_BYTES).digest()
        return process.pid, int.from_bytes(digest, "little"), command.name in _REMOVING | _REPEATING


def _repeating_ancestor(process: Process) -> Process | None:
    """Returns the `find` or `xargs` that has started a process, directly or through shells."""
    ancestor = CALLERS.process(process.parent)
    for _ in range(_SHELLS_MAX):
        if ancestor is not None and ancestor.name in _SHELLS:
            ancestor = CALLERS.process(ancestor.parent)
    return ancestor if ancestor is not None and ancestor.name in _REPEATING else None
