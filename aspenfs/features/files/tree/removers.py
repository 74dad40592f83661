"""Identifies the process that removes a name, to record it in the trash item.

While the trash is off, nothing is recorded or read. `features/files/core/trash/removals.py` groups items by
their remover.

A remover is 0 if it is unknown. Otherwise its bits are:

- 8 to 63: a hash of the mount and the process id. An `rm`, `rmdir` or `unlink` that `find`, `xargs`,
  `parallel`, `fd` or `bfs` started, through at most two shells, has the id of that program.
- 1: *command*: it is one of those programs.
- 0: *writer*: it had created the inode or opened it for writing. A mount remembers that for its last 16,384
  such inodes.
"""

import hashlib
from typing import Final

from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.core.trash.rows import REMOVER_ID_BYTES, UNKNOWN_REMOVER, Remover
from aspenfs.features.files.core.volume import Volume
from aspenfs.host.callers import CALLERS, Process
from aspenfs.vfs.tree import Caller

WRITTEN_INODES_MAX: Final = 16_384  # then the one that was opened longest ago is forgotten
WRITERS_MAX: Final = 16  # threads that are remembered for one inode
_CACHED_NS: Final = 10**9  # too short for the id of a thread to be used again
_SHELLS_MAX: Final = 2  # between `find` and its `rm`

_REMOVING: Final = frozenset((b"rm", b"rmdir", b"unlink"))
_REPEATING: Final = frozenset((b"find", b"xargs", b"parallel", b"fd", b"fdfind", b"bfs"))
_SHELLS: Final = frozenset((b"sh", b"ash", b"dash", b"bash", b"ksh", b"zsh"))


class Removers:
    """Identifies the removing processes on one mount, and remembers which threads wrote each inode."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._mount = b"%d %d" % (volume.store.node_id, volume.now())  # other hosts have the same process ids
        self._writers: dict[int, tuple[int, ...]] = {}  # by inode: threads; both with the newest last
        self._cached = 0, 0, 0, UNKNOWN_REMOVER  # a thread, until when, its process, its remover

    def note_writer(self, ino: int, caller: Caller) -> None:
        """Records that the caller has created an inode, or opens it for writing."""
        if trash_rows.retention_ns(self._volume.store):
            others = [thread for thread in self._writers.pop(ino, ()) if thread != caller.pid]
            self._writers[ino] = (*others, caller.pid)[-WRITERS_MAX:]
            if len(self._writers) > WRITTEN_INODES_MAX:
                del self._writers[next(iter(self._writers))]

    def identify(self, caller: Caller | None, ino: int) -> Remover:
        """Returns the remover for a name of `ino` that the caller removes."""
        if caller is None or not caller.pid:  # 0: it is outside the daemon's PID namespace
            return UNKNOWN_REMOVER
        thread, until_ns, pid, remover = self._cached
        now_ns = self._volume.monotonic_ns()
        if thread != caller.pid or now_ns >= until_ns:
            pid, remover = self._read(caller.pid)
            self._cached = caller.pid, now_ns + _CACHED_NS, pid, remover
        is_writer = not remover.is_command and any(
            writer == caller.pid or CALLERS.is_thread_of(writer, pid) for writer in self._writers.get(ino, ())
        )
        return remover._replace(is_writer=is_writer)

    def _read(self, thread: int) -> tuple[int, Remover]:
        process = CALLERS.process(thread) or Process(b"", thread, 0)
        command = (_repeating_ancestor(process) if process.name in _REMOVING else None) or process
        digest = hashlib.blake2b(b"%b %d" % (self._mount, command.pid), digest_size=REMOVER_ID_BYTES).digest()
        is_command = command.name in _REMOVING | _REPEATING
        return process.pid, Remover(int.from_bytes(digest, "little"), is_command, False)


def _repeating_ancestor(process: Process) -> Process | None:
    """Returns the `find` or `xargs` that has started a process, directly or through shells."""
    ancestor = CALLERS.process(process.parent)
    for _ in range(_SHELLS_MAX):
        if ancestor is not None and ancestor.name in _SHELLS:
            ancestor = CALLERS.process(ancestor.parent)
    return ancestor if ancestor is not None and ancestor.name in _REPEATING else None
