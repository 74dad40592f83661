"""The slots: memory that outlives the daemon, and holds each request from its arrival until its reply.

`tap.c` fills and frees them. This module maps them and the ledger, and decides what a successor does with the
requests that it finds there (docs/dev/design/takeover.md). Layouts and opcodes are those of linux/fuse.h.
"""

import contextlib
import ctypes
import errno
import logging
import mmap
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aspenfs.fuse import tap
from aspenfs.host import linux
from aspenfs.vfs.ledger import WORDS_BYTES, Ledger

log = logging.getLogger(__name__)

# This must equal the number in tap.c. Nearly all slots are for callers that wait for a lock.
SLOTS_MAX: Final = 16_384
# This table has the requests that only wait for a commit or an upload. A WRITE has the number of its bytes,
# and a request whose error could not be sent has the negated errno.
SYNCING: Final = "syncing"
_LEDGER_HALF_BYTES: Final = 4 << 30  # only the pages in use take memory
# struct shared of tap.c: slots in use, bytes of one, and the ledger's end when the last request was read.
_SHARED: Final = struct.Struct("=IIQ")
# The marks of repeated requests, a byte for each slot, begin at the first offset, and the slots at the
# second.
_REPEATED_AT = 1 << 15
_FIRST_AT = 1 << 16
# This file has the limit of a request's pages, which is 256 before Linux 6.13.
_PAGES_LIMIT: Final = Path("/proc/sys/fs/fuse/max_pages_limit")

_FORGETS: Final = frozenset({2, 42})
_UNANSWERED: Final = _FORGETS | {36}  # INTERRUPT
_LOOKUP = 1
_OPEN = 14
_READ = 15
_WRITE = 16
_SETXATTR = 21
_REMOVEXATTR = 24
_SETLKW = 33
# They may wait for a request that is not read yet, and can be repeated: SETLK, SETLKW, READDIRPLUS, LSEEK.
_LEFT_TO_SUCCESSOR: Final = _UNANSWERED | {32, _SETLKW, 44, 46}
# LOOKUP, GETATTR, READLINK, READ, STATFS, GETXATTR, LISTXATTR, OPENDIR, GETLK, STATX
_READS: Final = frozenset({1, 3, 5, 15, 17, 22, 23, 27, 31, 52})
# FALLOCATE and both COPY_FILE_RANGEs can be repeated, and end with a sync under O_DSYNC or `-o sync`.
_SLOW: Final = _READS | {43, 47, 53}
# Maps the opcode of a change of names to the offset of its names: SYMLINK, MKNOD, MKDIR, UNLINK, RMDIR,
# RENAME, LINK, CREATE, RENAME2.
_NAMES_AT: Final = {6: 0, 8: 16, 9: 8, 10: 0, 11: 0, 12: 8, 13: 8, 35: 16, 45: 16}
_RENAMES: Final = frozenset({12, 45})
_U64: Final = struct.Struct("=Q")
_WRITE_FLAGS: Final = struct.Struct("=20xI8xI")  # a WRITE has its own flags, and those of the open file
_WRITE_CACHE: Final = 1  # this flag marks the pages of a mapping
_ARGUMENTS_BYTES_MAX: Final = 16 + 2 * 4096  # this suffices for the two names of a rename


def create() -> tuple[int, int]:
    """Returns descriptors of new memory for the slots and for the ledger."""
    pages = 256
    with contextlib.suppress(OSError, ValueError):
        pages = max(pages, int(_PAGES_LIMIT.read_text(encoding="ascii")))
    slot_bytes = (pages + 2) * mmap.PAGESIZE
    slots = linux.memfd_create("aspenfs-slots")
    ledger = linux.memfd_create("aspenfs-ledger")
    os.ftruncate(slots, _FIRST_AT + SLOTS_MAX * slot_bytes)
    os.pwrite(slots, _SHARED.pack(0, slot_bytes, 0), 0)
    os.ftruncate(ledger, WORDS_BYTES + 2 * _LEDGER_HALF_BYTES)
    return slots, ledger


def _map(descriptor: int) -> mmap.mmap:
    memory = mmap.mmap(descriptor, 0)
    memory.madvise(mmap.MADV_DONTFORK)
    memory.madvise(mmap.MADV_DONTDUMP)
    return memory


def _address(memory: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


class Slots:
    """The slots and the ledger of this process's mount. `device` is /dev/fuse of a mount to take over."""

    def __init__(self, slots: int, ledger: int, device: int | None) -> None:
        self.device = device
        self._memory = _map(slots)
        self._ledger_memory = _map(ledger)
        _, self._slot_bytes, read_at = _SHARED.unpack_from(self._memory)
        # A FORGET in the slots has had no effect yet if the ledger has recorded nothing since the last
        # request was read.
        self._has_new_forget = read_at == _U64.unpack_from(self._ledger_memory)[0]
        self.ledger = Ledger(memoryview(self._ledger_memory), self._is_waiting, self._discard)
        # `Operations` fills this table, and `take_over` removes the requests that it does not repeat.
        self._syncing = self.ledger.table(SYNCING)
        tap.share(_address(self._memory), _address(self._ledger_memory))

    def _discard(self, start: int, length: int) -> None:
        self._ledger_memory.madvise(mmap.MADV_REMOVE, start, length)

    def _is_waiting(self, unique: int) -> bool:
        """Whether the kernel still waits for the reply to a request.

        This probes it with the answer EAGAIN to an INTERRUPT of that request. If its caller was interrupted,
        that also makes the kernel send the INTERRUPT again, which the predecessor may have read.
        """
        if self.device is None or not unique:
            return False
        try:
            tap.send(self.device, unique | 1, -errno.EAGAIN)  # the lowest bit marks an INTERRUPT's id
        except OSError as error:
            return error.errno == errno.EINVAL  # it waits, and was not interrupted
        return True

    def _requests(self) -> Iterator[tuple[int, tap.FuseInHeader]]:
        """Yields the number and the header of each slot in use."""
        for number in range(_SHARED.unpack_from(self._memory)[0]):
            header = tap.FuseInHeader._make(tap.HEADER.unpack_from(self._memory, self._offset(number)))
            if header.length:
                yield number, header

    def _offset(self, number: int) -> int:
        return _FIRST_AT + number * int(self._slot_bytes)

    # --- handing over ---

    def is_drained(self, *, of_reads: bool, reads_left: int = 0, of_write_backs: bool = True) -> bool:
        """Whether all changes, and with `of_reads` all reads and syncs, are answered, except the requests
        that are always left to the successor, and `reads_left` reads or opens for reading. The write-backs of
        mapped pages count only with `of_write_backs`.
        """
        read_count = 0
        for number, header in self._requests():
            if header.opcode in _LEFT_TO_SUCCESSOR:
                continue
            if not of_write_backs and self._is_write_back(number, header):
                continue
            if not self._only_reads(number, header):
                return False
            read_count += 1
        return not of_reads or read_count <= reads_left

    def _is_write_back(self, number: int, header: tap.FuseInHeader) -> bool:
        flags, _ = _WRITE_FLAGS.unpack_from(self._memory, self._offset(number) + tap.ARGUMENTS)
        return header.opcode == _WRITE and bool(flags & _WRITE_CACHE)

    def _only_reads(self, number: int, header: tap.FuseInHeader) -> bool:
        if header.opcode != _OPEN:
            return header.opcode in _SLOW or header.unique in self._syncing
        flags = struct.unpack_from("=I", self._memory, self._offset(number) + tap.ARGUMENTS)[0]
        return not flags & (os.O_ACCMODE | os.O_TRUNC)

    # --- taking over ---

    def inodes_being_read(self) -> set[int]:
        return {header.inode for _, header in self._requests() if header.opcode == _READ}

    def waiting_appends(self) -> Iterator[tuple[int, int]]:
        """Yields the thread and the handle of each append that has no reply. `take_over` fails those."""
        for number, header in self._requests():
            start = self._offset(number) + tap.ARGUMENTS
            arguments = self._memory[start : start + _WRITE_FLAGS.size]
            is_append = header.opcode == _WRITE and _may_happen_twice(_WRITE, arguments)
            if is_append and header.unique not in self._syncing and self._is_waiting(header.unique):
                yield header.pid, _U64.unpack_from(arguments)[0]

    def take_over(self, *, after_crash: bool) -> list[tuple[int, bytes]]:
        """Has the requests of the previous daemon read again, in their order. One that may already have had
        its effect gets EIO instead, and so does one that a crash has interrupted twice.

        Returns the names, with their directories, that may have changed without the kernel's knowledge.
        """
        assert self.device is not None
        repeated = list[tuple[int, int]]()  # each has a request's id, which gives their order, and its slot
        failed = list[int]()
        names = list[tuple[int, bytes]]()
        used = _SHARED.unpack_from(self._memory)[0]
        for number, header in self._requests():
            opcode = header.opcode
            start = self._offset(number) + tap.ARGUMENTS
            arguments = self._memory[start : start + min(header.length - tap.ARGUMENTS, _ARGUMENTS_BYTES_MAX)]
            if opcode in _UNANSWERED:
                if opcode in _FORGETS and self._has_new_forget:
                    repeated.append((0, number))
            elif not self._is_waiting(header.unique):
                continue
            elif (outcome := self._syncing.get(header.unique, 0)) < 0:  # its sync has failed
                tap.reply(header.unique, error=-outcome)
            elif after_crash and opcode != _SETLKW and self._memory[_REPEATED_AT + number]:
                log.error(
                    "failing a request that may have crashed two daemons: opcode=%d inode=%d",
                    opcode,
                    header.inode,
                )
                failed.append(header.unique)
            elif _may_happen_twice(opcode, arguments) and not outcome:
                log.warning(
                    "failing an interrupted change that may have happened already: opcode=%d inode=%d",
                    opcode,
                    header.inode,
                )
                failed.append(header.unique)
                names += names_in(header, arguments)
            else:
                repeated.append((header.unique, number))
        for unique in self._syncing.keys() - dict(repeated).keys():
            del self._syncing[unique]
        for unique in failed:
            tap.reply(unique, error=errno.EIO)
        for number in set(range(used + 1)).difference(number for _, number in repeated):
            if number < SLOTS_MAX:  # a free slot may not have been wiped to its end
                self._memory.madvise(mmap.MADV_REMOVE, self._offset(number), self._slot_bytes)
        for _, number in sorted(repeated):
            self._memory[_REPEATED_AT + number] = after_crash
            tap.repeat(number)
        if repeated:
            log.info("requests of the previous daemon are repeated: count=%d", len(repeated))
        return names


def _may_happen_twice(opcode: int, arguments: bytes) -> bool:
    """Whether repeating a request that has had its effect would change something, or fail."""
    if opcode == _WRITE:
        flags, open_flags = _WRITE_FLAGS.unpack_from(arguments)
        return bool(open_flags & os.O_APPEND) and not flags & _WRITE_CACHE
    if opcode == _SETXATTR:
        return bool(struct.unpack_from("=4xI", arguments)[0] & os.XATTR_CREATE)
    return opcode in _NAMES_AT or opcode == _REMOVEXATTR


def names_in(header: tap.FuseInHeader, arguments: bytes) -> list[tuple[int, bytes]]:
    """Returns the names that a request looks up or changes, each with its directory."""
    if header.opcode not in _NAMES_AT and header.opcode != _LOOKUP:
        return []
    first, _, rest = arguments[_NAMES_AT.get(header.opcode, 0) :].partition(b"\0")
    if header.opcode in _RENAMES:
        return [(header.inode, first), (_U64.unpack_from(arguments)[0], rest.partition(b"\0")[0])]
    return [(header.inode, first)]
