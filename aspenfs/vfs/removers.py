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
from typing import Final, NamedTuple

from aspenfs.host.processes.callers import CALLERS, Process
from aspenfs.vfs.tree import Caller

WRITTEN_INODES_MAX: Final = 16_384  # beyond this, the inode that was opened longest ago is forgotten
WRITERS_MAX: Final = 16  # this many threads are remembered for one inode
REMOVER_ID_BYTES: Final = 7  # a trash item has the two flags in the eighth
_CACHED_S: Final = 1.0  # this is too short for the id of a thread to be used again
_SHELLS_MAX: Final = 2  # this many shells may stand between `find` and its `rm`

_REMOVING: Final = frozenset((b"rm", b"rmdir", b"unlink"))
_REPEATING: Final = frozenset((b"find", b"xargs", b"parallel", b"fd", b"fdfind", b"bfs"))
_SHELLS: Final = frozenset((b"sh", b"ash", b"dash", b"bash", b"ksh", b"zsh"))


class _CachedThread(NamedTuple):
    """What was last read from /proc about a thread."""

    thread: int
    expires_s: float
    pid: int
    remover_id: int
    is_command: bool


class RemovingProcesses:
    """The processes of one mount. `mount` sets them apart from other hosts', and outlasts a takeover."""

    def __init__(self, mount: bytes, now_s: Callable[[], float]) -> None:
        self._mount = mount
        self._now_s = now_s
        # Maps an inode to the threads that have created it or opened it for writing. Inodes and threads have
        # the newest last, and only their limits remove the oldest.
        self._writers: dict[int, tuple[int, ...]] = {}
        self._cached: _CachedThread | None = None

    def note_writer(self, ino: int, caller: Caller) -> None:
        """Records that the caller has created an inode, or opens it for writing."""
        others = [thread for thread in self._writers.pop(ino, ()) if thread != caller.pid]
        self._writers[ino] = (*others, caller.pid)[-WRITERS_MAX:]
        if len(self._writers) > WRITTEN_INODES_MAX:
            del self._writers[next(iter(self._writers))]

    def identify(self, caller: Caller | None, ino: int) -> tuple[int, bool, bool] | None:
        """Returns the *id*, *command* and *writer* of a caller that removes a name of `ino`, or None if the
        caller is unknown. Clients send this tuple as it is.
        """
        if caller is None or not caller.pid:  # 0: it is outside the daemon's PID namespace
            return None
        cached = self._cached
        if cached is None or cached.thread != caller.pid or self._now_s() >= cached.expires_s:
            cached = self._cached = self._read(caller.pid)
        is_writer = not cached.is_command and any(
            writer == caller.pid or CALLERS.is_thread_of(writer, cached.pid)
            for writer in self._writers.get(ino, ())
        )
        return cached.remover_id, cached.is_command, is_writer

    def _read(self, thread: int) -> _CachedThread:
        process = CALLERS.process(thread) or Process(b"", thread, 0)
        command = (_repeating_ancestor(process) if process.name in _REMOVING else None) or process
        digest = hashlib.blake2b(b"%b %d" % (self._mount, command.pid), digest_size=REMOVER_ID_BYTES).digest()
        return _CachedThread(
            thread,
            expires_s=self._now_s() + _CACHED_S,
            pid=process.pid,
            remover_id=int.from_bytes(digest, "little"),
            is_command=command.name in _REMOVING | _REPEATING,
        )


def _repeating_ancestor(process: Process) -> Process | None:
    """Returns the `find` or `xargs` that has started a process, directly or through shells."""
    ancestor = CALLERS.process(process.parent)
    for _ in range(_SHELLS_MAX):
        if ancestor is not None and ancestor.name in _SHELLS:
            ancestor = CALLERS.process(ancestor.parent)
    return ancestor if ancestor is not None and ancestor.name in _REPEATING else None
