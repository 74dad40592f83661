"""Lets `fuse/tap.c` serve a reader of a small key or a cached file, from its OPEN to its RELEASE.

Most readers close their file within a millisecond, and building its objects costs more than all the rest. So
for a *quick open* this module only passes the barrier, and checks that an ordinary open would have nothing
to wait for or to refuse. The kernel has checked the permissions. Secrets never take this way, since they need
the policies and the audit trail.

The tap serves such files during a *burst*, in which the loop runs nothing else (`fuse/prepared_reads.py`).
Those that are still open at its end become ordinary open files first. So no write, lock, unlink or handover
ever meets a quick open. For a crash, their table lies in the memory of the ledger.
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.vfs.coherence import STALE, STRICT
from aspenfs.vfs.ledger import Ledger
from aspenfs.vfs.path_tracker import PathTracker
from aspenfs.vfs.tree import Attr, OpenFile, QuickReader
from aspenfs.vfs.values.files import Value, ValueFile
from aspenfs.vfs.values.reader import Reader
from aspenfs.vfs.values.whole_values import WholeValues

# As in tap.c. An entry is a struct quick_open: `_Entry`, struct fuse_attr_out, the value and the description.
ENTRIES, ENTRY_BYTES, VALUE_BYTES_MAX = 8, 4608, 4096
GAVE_ATTR, GAVE_VALUE, GAVE_END = 1, 2, 4
_ENTRY: Final = struct.Struct("=QQ IIII Q QQ")
_OFFER: Final = struct.Struct("=QQ QI4x QQQ qqq III IIIIII4x")  # from the inode on; the tap writes the rest
_OFFER_AT, _HANDLE_AT = 40, 32
_NO_ATTR: Final = (0,) * 17
_BLOCK_BYTES: Final = 4096  # pyfuse3's st_blksize
_NS: Final = 10**9


class _Entry(NamedTuple):
    open_request: int
    read_request: int  # that has got the value, or 0
    given: int
    flags: int
    thread: int
    uid: int
    handle: int  # 0: the entry is free
    inode: int
    size: int  # 0: the file is read through the kernel's pages


def pack_replies(inode: int, size: int, attr: Attr | None, timeout_s: float) -> bytes:
    """Returns the end of tap.c's struct prepared, from the inode on."""
    if attr is None:
        return _OFFER.pack(inode, size, *_NO_ATTR)
    _, mode, nlink, uid, gid, rdev, _, blocks, atime, mtime, ctime = attr
    times = atime // _NS, mtime // _NS, ctime // _NS, atime % _NS, mtime % _NS, ctime % _NS
    timeout, access = divmod(int(timeout_s * _NS), _NS), (mode, nlink, uid, gid)
    return _OFFER.pack(inode, size, *timeout, inode, attr.size, blocks, *times, *access, rdev, _BLOCK_BYTES)


class QuickOpens:
    """The quick opens of one mount. `gives_attr` means that no mount option changes the attributes."""

    gives_attr = False

    def __init__(self, values: WholeValues, paths: PathTracker, ledger: Ledger | None) -> None:
        self._values, self._inodes, self._paths, self._ledger = values, values.inodes, paths, ledger
        self.table = memoryview(bytearray(ENTRIES * ENTRY_BYTES)) if ledger is None else ledger.quick_opens
        self._offers: dict[tuple[int, int, int], tuple[QuickReader, bytes]] = {}  # of this burst
        self._pack = msgpack.Packer().pack

    def offer(self, place: int, inode: int, flags: int, thread: int, uid: int) -> bool:
        """Fills a free entry for a read-only OPEN. Returns False if that must take the ordinary way."""
        try_barrier, key = self._values.host.try_barrier, (inode, flags, uid)
        (tree, ino), mode = self._inodes.locate(inode), self._inodes.coherence.mode
        if try_barrier is None or mode == STRICT or not tree.has_quick_readers:
            return False
        # Each OPEN needs its own barrier: the state stands still during a burst, but a lease can expire.
        if mode != STALE and not try_barrier((ino,) if tree.read_gate else None):
            return False
        if not thread:
            self._inodes.coherence.note_hidden_caller()
        if not self._paths.is_settled(thread) or self._paths.doubts_permissions(inode, uid):
            return False
        try:
            if (offer := self._offers.get(key) or self._new_offer(inode, flags, uid)) is None:
                return False
        except errors.AspenError:  # the ordinary open reports it
            return False
        self._offers[key], start = offer, place * ENTRY_BYTES + _OFFER_AT
        self.table[start : start + len(offer[1])] = offer[1]
        return True

    def _new_offer(self, inode: int, flags: int, uid: int) -> tuple[QuickReader, bytes] | None:
        inodes, values, coherence = self._inodes, self._values, self._inodes.coherence
        tree, ino = inodes.locate(inode)
        if inode in inodes.doubtful or coherence.inodes.is_held(inode) or tree.may_have_locks(ino):
            return None
        if coherence.kernel.is_pending(inode) or coherence.inodes.holds_old_pages(inode):
            return None
        if not tree.has_values and self._paths.covers(tree) and coherence.inodes.is_size_in_doubt(inode):
            return None
        if (reader := tree.quick_reader(ino, flags, uid)) is None:
            return None
        size, attr = len(reader.content), reader.attr if self.gives_attr else None
        if tree.has_values and not (0 < size <= VALUE_BYTES_MAX and values.is_undisputed(inode, size)):
            return None
        coherence.inodes.drop_old_attributes(inode)
        replies = pack_replies(inode, size, attr, coherence.timeouts(tree).attr_timeout_s)
        return reader, replies + reader.content + self._pack((reader.description, reader.origin))

    def end_burst(self) -> None:
        self._offers.clear()

    def adopt(self) -> Iterator[tuple[int, OpenFile]]:
        """Yields the inode and an ordinary open file for each entry. The caller must record each at once."""
        for _, entry in self._take_entries():
            reader = self._offers[entry.inode, entry.flags, entry.uid][0]
            file = reader.open()
            file.handle = entry.handle
            if isinstance(file, ValueFile):
                value = Value(reader.content, origin=reader.origin)
                file = self._values.adopt_reader(
                    entry.inode, file, value, entry.flags, entry.thread, entry.uid
                )
                if reader.attr is not None and entry.given & GAVE_ATTR:
                    file.view.note_kept(reader.attr)
                if entry.read_request:
                    file.note_whole_read(entry.read_request, has_met_end=bool(entry.given & GAVE_END))
            yield entry.inode, file

    def inherit(self) -> None:
        """Turns the entries of a crashed daemon into the ledger's records of open files."""
        for start, entry in self._take_entries():
            if self._ledger is None or self._ledger.is_waiting(entry.open_request):  # the OPEN is repeated
                continue
            rest = msgpack.Unpacker(use_list=False)
            rest.feed(self.table[start + _OFFER_AT + _OFFER.size : start + ENTRY_BYTES])
            content, (description, origin) = rest.read_bytes(entry.size), rest.unpack()
            if content:
                reader = Reader(content, entry.size, origin)
                if entry.read_request:
                    reader.advance(0, entry.size, entry.read_request)
                self._values.record_reader(entry.handle, reader, entry.flags, entry.thread, entry.uid)
            self._ledger.opened(entry.handle, (entry.inode, bool(content), description))

    def _take_entries(self) -> Iterator[tuple[int, _Entry]]:
        """Yields each entry in use with its offset, and frees it once its records count for a successor."""
        for start in range(0, ENTRIES * ENTRY_BYTES, ENTRY_BYTES):
            if struct.unpack_from("=Q", self.table, start + _HANDLE_AT)[0]:
                yield start, _Entry._make(_ENTRY.unpack_from(self.table, start))
                if self._ledger is not None:
                    self._ledger.mark_replied()
                struct.pack_into("=Q", self.table, start + _HANDLE_AT, 0)
