"""Reports to a client without a table of slots the states through which its writes take a file, each before
it can be committed. A connection has no table if it began while the cluster had no space for one.

A state is named by the file's ctime. After this member's death the client finds by them which of its writes
are committed, and whether anybody else has changed the file (`tree/kept_writes.py`).
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from aspenfs.features.client_mounts.core.export import FILES
from aspenfs.features.client_mounts.core.protocol import Notice, WireCall
from aspenfs.features.client_mounts.service.member.session import HANDLES_MAX, Session
from aspenfs.features.client_mounts.tree.changes import changed_handle
from aspenfs.features.files.api import FilesScope, written_state

Notify = Callable[[tuple[Any, ...]], None]
_FILES_MAX: Final = 2 * HANDLES_MAX


class WriteMarks:
    """Sends the notices BEFORE and WRITING. One instance serves all connections of a member."""

    def __init__(self, files: FilesScope) -> None:
        self._tree = files.tree
        # Maps an inode to the last session without slots that has changed its bytes. An entry goes with that
        # session's connection, or as the oldest beyond `_FILES_MAX`.
        self._writers: dict[int, tuple[Session, Notify]] = {}
        # Maps an inode to the count of running changes of its bytes, while there are any.
        self._running = Counter[int]()
        files.tree.writer.before_txn.append(self._before_txn)

    def begin(self, session: Session, notify: Notify, call: WireCall) -> int:
        """Notes that a call begins to change a file's bytes. Returns that inode for `end`, or 0 for other
        calls.

        Call it for each call, in their order.
        """
        opened = session.handles.get(changed_handle(call.name, call.arguments))
        if opened is None or opened.path.tree != FILES or not session.tag or session.slots:
            return 0
        ino = opened.ino
        self._writers[ino] = session, notify
        if len(self._writers) > _FILES_MAX:
            del self._writers[next(iter(self._writers))]
        if ino not in self._running and (state := written_state(opened.target)) is not None:
            notify((Notice.BEFORE, ino, call.number, *state))
        self._running[ino] += 1
        return ino

    def end(self, ino: int) -> None:
        self._running[ino] -= 1
        if not self._running[ino]:
            del self._running[ino]

    def forget(self, session: Session) -> None:
        self._writers = {ino: writer for ino, writer in self._writers.items() if writer[0] is not session}

    def _before_txn(self, ino: int, ctime: int, next_ctime: int) -> None:
        if ino in self._writers:
            session, notify = self._writers[ino]
            if session.open_counts[ino] == self._tree.open_files.counts.get(ino):
                # No one else here has the file open, so the write is this session's own.
                notify((Notice.WRITING, ino, ctime, next_ctime))
