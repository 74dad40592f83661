"""Lets `tap.c` answer the requests of readers, each of which costs several times as much in Python.

A whole value bypasses the page cache, so cat(1) sends a GETATTR, a READ of the value and a READ at its end.
The handler of an OPEN, which has passed the barrier, the policies and the audit trail, leaves these three
replies with the tap. For a quick open (`vfs/quick_opens.py`) the tap also answers the OPEN and the RELEASE.

The replies cannot become stale, because they last for one *burst*, in which the loop runs nothing else. A
burst ends at any request that needs Python, at most 0.6 ms after the loop has got other work, and within 5 ms
in any case. The tap then reports what it has given. For a crash before that, it notes the READ in the ledger.
"""

import ctypes
import logging
import sys

from aspenfs import errors
from aspenfs.fuse import loop, tap
from aspenfs.fuse.waiting import abandoned
from aspenfs.vfs.coherence import STRICT
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.quick_opens import GAVE_ATTR, GAVE_END, GAVE_VALUE, pack_replies
from aspenfs.vfs.tree import Attr
from aspenfs.vfs.values.handle import ValueHandle

log = logging.getLogger(__name__)


class PreparedReads:
    """`is_plain` means that no mount option changes the attributes or their timeouts."""

    def __init__(self, filesystem: FileSystem, *, is_plain: bool) -> None:
        self._fs, self._gives_attr = filesystem, is_plain and filesystem.coherence.mode != STRICT
        self._prepared: tuple[ValueHandle, Attr | None] | None = None

    def start(self) -> None:
        """Connects the tap to this file system."""
        hooks, opens = tap.hooks, self._fs.quick_opens
        opens.gives_attr = self._gives_attr
        hooks.opens = ctypes.addressof(ctypes.c_char.from_buffer(opens.table))
        hooks.idle_ns, hooks.report = tap.IdleNs(_idle_ns), tap.Report(self._end_burst)
        hooks.offer = tap.Offer(self._offer)

    def _offer(self, place: int, inode: int, flags: int, thread: int, uid: int) -> int:
        fs = self._fs
        try:
            if not abandoned and fs.quick_opens.offer(place, inode, flags, thread, uid):
                fs.next_handle += 1
                return fs.next_handle - 1
        except Exception:  # the tap would get an undefined result
            log.exception("unexpected error in a quick open")
        return 0

    async def prepare(self, file: ValueHandle) -> None:
        """Prepares for a file that was just opened, if it can. The handler must not suspend afterwards."""
        fs, inode, hook = self._fs, file.view.inode, loop.active()
        tree, ino = fs.inodes.locate(inode)
        if tree.is_remote or fs.inodes.doubtful or not (value := file.undisputed_value()):
            return
        try:  # the attributes of a secret have just come with its name
            attr = await tree.getattr(ino) if file.is_key and self._gives_attr else None
        except errors.AspenError:
            return
        if hook is None or hook.session is None or not hook.session.read_next_at_once():
            return
        timeout_s = fs.inodes.timeouts(tree, ino)[1] if attr and not file.needs_quiet else 0.0
        replies = pack_replies(inode, len(value), attr, timeout_s)
        self._prepared, tap.prepared_value.value = (file, attr), value
        tap.prepared[:] = file.handle.to_bytes(8, sys.byteorder) + replies

    def _end_burst(self, given: int, request: int, open_count: int) -> None:
        self._fs.end_burst(open_count)
        if self._prepared is not None:
            (file, attr), self._prepared, tap.prepared_value.value = self._prepared, None, b""
            if attr is not None and given & GAVE_ATTR:
                file.view.note_kept(attr)
            if given & GAVE_VALUE:
                file.note_whole_read(request, has_met_end=bool(given & GAVE_END))


def _idle_ns() -> int:
    hook = loop.active()
    return -1 if hook is None or hook.session is None else hook.session.idle_ns()
