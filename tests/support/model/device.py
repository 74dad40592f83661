"""/dev/fuse between a model kernel and its daemons, with the layouts of linux/fuse.h."""

import enum
import os
import struct
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import trio

from aspenfs.fuse import tap
from tests.support.model.world import World


class Op(enum.IntEnum):
    LOOKUP, FORGET, GETATTR, SETATTR, READLINK, SYMLINK = 1, 2, 3, 4, 5, 6
    MKDIR, UNLINK, RMDIR, RENAME, OPEN, READ, WRITE = 9, 10, 11, 12, 14, 15, 16
    RELEASE, FSYNC, FLUSH, OPENDIR, RELEASEDIR = 18, 20, 25, 27, 29
    GETLK, SETLK, SETLKW, CREATE, READDIRPLUS, COPY_FILE_RANGE = 31, 32, 33, 35, 44, 47


U64 = struct.Struct("=Q")
GETATTR_IN = struct.Struct("=I4xQ")  # flags, handle
SETATTR_IN = struct.Struct("=I4xQQ44xI4xI8x")  # valid, handle, size, mode, uid
FATTR_MODE, FATTR_UID, FATTR_SIZE, FATTR_FH = 1, 2, 8, 64
TWO_WORDS = struct.Struct("=II")  # the flags of an OPEN; mode and umask of a MKDIR; the count of a write
CREATE_IN = struct.Struct("=II8x")  # flags, mode
IO_IN = struct.Struct("=QQIIQI4x")  # handle, offset, size, flags, owner, the open file's flags
READ_LOCKOWNER, WRITE_CACHE = 2, 1
RELEASE_IN = struct.Struct("=QIIQ")  # handle, flags, flags of the release, owner; a FLUSH has the same layout
FSYNC_IN = struct.Struct("=Q8x")
LOCK_IN = struct.Struct("=QQQQIII4x")  # handle, owner, start, end, type, pid, flags
LOCK_OUT = struct.Struct("=QQII")  # start, end, type, pid
OFFSET_MAX = (1 << 63) - 1
COPY_IN = struct.Struct("=7Q")  # handle, offset; inode, handle, offset; length, flags
OPEN_OUT = struct.Struct("=QI4x")  # handle, flags
DIRECT_IO, KEEP_CACHE, CACHE_DIR, NOFLUSH = 1, 2, 8, 32
ENTRY_OUT = struct.Struct("=Q8xQQII")  # inode; seconds, then ns of both timeouts; struct fuse_attr follows
ENTRY_BYTES = 128
ATTR_OUT = struct.Struct("=QI4x")  # the timeout; struct fuse_attr follows
DIRENT = struct.Struct("=128sQ32p")  # an entry, its position and its name; shorter than the real one
_ATTR = struct.Struct("=8xQ16xq12xI4xI4xI16x")


class Attributes(NamedTuple):
    size: int
    mtime_s: int
    mtime_ns: int
    mode: int
    uid: int

    def __str__(self) -> str:
        return f"mode={self.mode:o} uid={self.uid} size={self.size}"


class Entry(NamedTuple):
    """A reply with attributes. Only that for a name has the first two fields."""

    number: int
    name_s: float
    attributes_s: float
    attributes: Attributes

    @classmethod
    def of_name(cls, reply: bytes) -> Entry:
        number, name_s, attributes_s, name_ns, attributes_ns = ENTRY_OUT.unpack_from(reply)
        attributes = Attributes(*_ATTR.unpack_from(reply, ENTRY_OUT.size))
        return cls(number, name_s + name_ns / 1e9, attributes_s + attributes_ns / 1e9, attributes)

    @classmethod
    def of_inode(cls, reply: bytes) -> Entry:
        seconds, ns = ATTR_OUT.unpack_from(reply)
        return cls(0, 0.0, seconds + ns / 1e9, Attributes(*_ATTR.unpack_from(reply, ATTR_OUT.size)))

    def __str__(self) -> str:
        name = f"{self.number:x} for {self.name_s:g}s, " if self.number else ""
        return f"{name}{self.attributes} for {self.attributes_s:g}s"


def error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class Request:
    """`done` runs in the daemon's write(2) of the reply, as the end of a background request does."""

    failure: OSError | None = None
    reply = b""

    def __init__(self, header: tap.FuseInHeader, arguments: bytes, done: Callable[[Request], None]) -> None:
        self.header, self.arguments, self.done = header, arguments, done
        self.is_answered = trio.Event()

    def __bytes__(self) -> bytes:
        return tap.HEADER.pack(*self.header) + self.arguments

    def __str__(self) -> str:
        opcode = Op(self.header.opcode)
        at = {Op.LOOKUP: 0, Op.UNLINK: 0, Op.RMDIR: 0, Op.MKDIR: 8, Op.RENAME: 8, Op.CREATE: 16}.get(opcode)
        names = [] if at is None else self.arguments[at:-1].decode().split("\0")
        return " ".join((f"#{self.header.unique} {opcode.name} {self.header.inode:x}", *names))


class Device:
    def __init__(self, world: World, host: str) -> None:
        self._world, self._host, self._unique = world, host, 0
        self.unread: deque[Request] = deque()
        self.unanswered: dict[int, Request] = {}
        self.readers = trio.lowlevel.ParkingLot()

    def send(
        self,
        opcode: Op,
        inode: int,
        arguments: bytes,
        uid: int = 0,
        pid: int = 0,
        done: Callable[[Request], None] = lambda _: None,
    ) -> Request:
        self._unique += 2
        length = tap.HEADER.size + len(arguments)
        request = Request(
            tap.FuseInHeader(length, opcode, self._unique, inode, uid, uid, pid, 0, 0), arguments, done
        )
        if opcode != Op.FORGET:
            self.unanswered[self._unique] = request
        self.unread.append(request)
        self.readers.unpark_all()
        self._world.counts["requests"] += 1
        return request

    def reply(self, unique: int, payload: bytes, number: int) -> None:
        request = self.unanswered.pop(unique)
        request.reply, request.failure = payload, error(number) if number else None
        opcode, told = request.header.opcode, list[object]()
        if number:
            told = [request.failure]
        elif opcode in (Op.LOOKUP, Op.MKDIR, Op.CREATE):
            told = [Entry.of_name(payload)]
        elif opcode in (Op.GETATTR, Op.SETATTR):
            told = [Entry.of_inode(payload)]
        elif opcode in (Op.READ, Op.OPEN):
            told = [payload if opcode == Op.READ else OPEN_OUT.unpack(payload)]
        self._world.note(self._host, "    answers", request, "->", *told)
        request.done(request)
        request.is_answered.set()
