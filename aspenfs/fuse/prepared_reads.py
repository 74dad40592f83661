"""Prepares the replies to the requests that usually follow the OPEN of a key or a secret.

A whole value bypasses the page cache, so cat(1) sends a GETATTR, a READ of the value and a READ at its end.
Each costs several times as much in Python as in C. So the handler of the OPEN, which has passed the barrier,
the policies and the audit trail, leaves these three replies with `tap.c`.

They cannot become stale, because the loop runs nothing else while they are valid. The tap gives each once at
most, and drops them at any other request, or when none comes for 0.2 ms. It reports what it has given before
anything else runs. For a crash before that report, it notes the READ in the ledger.
"""

import ctypes
from typing import Final

from aspenfs import errors
from aspenfs.fuse import loop, tap
from aspenfs.vfs.coherence import STRICT
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.tree import Attr
from aspenfs.vfs.values.handle import ValueHandle

_GAVE_ATTR, _GAVE_VALUE, _GAVE_END = 1, 2, 4  # as in tap.c
_NO_ATTR: Final = (0,) * 17
_BLOCK_BYTES: Final = 4096  # pyfuse3's st_blksize
_NS: Final = 10**9


class PreparedReads:
    """`is_plain` means that no mount option changes the attributes or their timeouts."""

    def __init__(self, filesystem: FileSystem, *, is_plain: bool) -> None:
        self._fs, self._gives_attr = filesystem, is_plain and filesystem.coherence.mode != STRICT
        self._prepared: tuple[ValueHandle, Attr | None] | None = None
        self._report = tap.Report(self._note_given)
        self._report_at = ctypes.cast(self._report, ctypes.c_void_p).value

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
        fields = _NO_ATTR if attr is None else _fields(inode, attr, fs.inodes.timeouts(tree, ino)[1])
        self._prepared, tap.prepared_value.value, tap.report.value = (file, attr), value, self._report_at
        tap.PREPARED.pack_into(tap.prepared, 0, file.handle, inode, len(value), *fields)

    def _note_given(self, given: int, request: int) -> None:
        assert self._prepared is not None
        (file, attr), self._prepared, tap.prepared_value.value = self._prepared, None, b""
        if attr is not None and given & _GAVE_ATTR:
            file.view.note_kept(attr)
        if given & _GAVE_VALUE:
            file.note_whole_read(request, has_met_end=bool(given & _GAVE_END))


def _fields(inode: int, attr: Attr, timeout_s: float) -> tuple[int, ...]:
    """Returns the fields of struct fuse_attr_out."""
    _, mode, nlink, uid, gid, rdev, size, blocks, atime, mtime, ctime = attr
    times = atime // _NS, mtime // _NS, ctime // _NS, atime % _NS, mtime % _NS, ctime % _NS
    timeout = divmod(int(timeout_s * _NS), _NS)
    return *timeout, inode, size, blocks, *times, mode, nlink, uid, gid, rdev, _BLOCK_BYTES
