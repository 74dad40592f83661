"""A twin of fuse/tap.c, libfuse and pyfuse3's loop: what stands between a model kernel and a daemon's Python.

It writes the same slots, marks of the ledger and table of answers as tap.c, under the names that tap.c uses.
A burst ends before any other task of its daemon runs. The model has no ACLs, so nothing answers for those.
"""

import ctypes
import errno
import mmap
import os
import struct
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pyfuse3
import trio

from aspenfs.fuse import tap
from aspenfs.fuse.extra_requests import RawCaller, entry_out
from aspenfs.vfs.kernel.answers import ANSWERS, ENTRIES, ENTRY_BYTES, GAVE_ATTR, GAVE_END, GAVE_VALUE, Answer
from tests.support.model import device
from tests.support.model.device import Device, Op
from tests.support.model.world import World

SLOTS, SLOT_BYTES, FIRST_SLOT_AT, _REPEATED_AT = 48, 1 << 15, 1 << 16, 1 << 15
_END, _REPLIED, _REPLYING, _REQUEST = range(4)
_WORKER = "FUSE worker"
_U32 = struct.Struct("=I")
_FIELDS = ("mode", "uid", "gid", "size", "atime", "mtime")


class _QuickOpen(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_uint64) for name in ("open_request", "read_request")),
        *((name, ctypes.c_uint32) for name in ("given", "flags", "thread", "uid")),
        *((name, ctypes.c_uint64) for name in ("handle", "inode", "size")),
        ("attr", ctypes.c_ubyte * 104),
        ("for_successor", ctypes.c_ubyte * 4440),
        ("place", ctypes.c_uint64),
    )


class _Memory(ctypes.Structure):
    _fields_ = (("opens", _QuickOpen * ENTRIES), ("answers", Answer * ANSWERS))


def _bytes(answer: Answer, name: str) -> bytes:
    address = ctypes.c_void_p.from_buffer(answer, getattr(Answer, name).offset)
    return ctypes.string_at(address, getattr(answer, f"{name}_size"))


assert ctypes.sizeof(_QuickOpen) == ENTRY_BYTES


@dataclass
class _Burst(trio.abc.Instrument):
    """`questions` has the request of each answer, and the time until which that holds."""

    owner: Tap
    questions: list[tuple[object, float]] = field(default_factory=list)
    opened_count: int = 0
    open_count: int = 0

    __hash__ = object.__hash__

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if self.owner.owns(task) and not self.owner.is_reader(task):
            self.owner.end_burst()


class Tap:
    """That of one daemon. `owns` tells its tasks, and `may_crash` is called where it could die unfinished."""

    fd, is_deaf, is_mute, is_dead = -1, False, False, False
    reader: trio.lowlevel.Task | None = None
    _burst: _Burst | None = None
    _unanswered: int | None = None
    has_lease: Callable[[], bool]  # the model's log commits without its members, as after their leases

    def __init__(
        self,
        world: World,
        dev: Device,
        memory: tuple[int, int],
        owns: Callable[[trio.lowlevel.Task], bool],
        may_crash: Callable[[], None],
    ) -> None:
        self._world, self._device, self.owns, self._may_crash = world, dev, owns, may_crash
        self._slots, self._ledger = mmap.mmap(memory[0], 0), memoryview(mmap.mmap(memory[1], 48)).cast("Q")
        self._uniques: dict[int, int] = {}  # by slot
        self._repeats: deque[int] = deque()
        self._patches: list[tuple[int, int, int, int]] = []
        self._handlers: set[trio.lowlevel.Task] = set()
        self._taken: Collection[int] = ()
        self.hooks = SimpleNamespace(decide=None)

    # --- the functions of fuse/tap.py ---

    def patch(self, unique: int, offset: int, set_bits: int, clear_bits: int = 0) -> None:
        self._patches.append((unique, offset, set_bits, clear_bits))

    def take(self, opcodes: Collection[int], function: tap.Interceptor) -> None:
        self._taken, self._take = opcodes, function

    def has_requests(self) -> bool:
        return self.fd >= 0 and bool(self._device.unread)

    def repeat(self, number: int) -> None:
        self._uniques[number] = tap.HEADER.unpack_from(self._slots, self._at(number))[2]
        self._repeats.append(number)

    def send(self, descriptor: int, unique: int, code: int, payload: bytes = b"") -> None:
        if unique & 1:  # the answer to an INTERRUPT
            raise device.error(errno.EINVAL if unique - 1 in self._device.unanswered else errno.ENOENT)
        reply = bytearray(payload)
        for patch in [one for one in self._patches if one[0] == unique]:
            self._patches.remove(patch)
            if not code:
                _U32.pack_into(reply, patch[1], _U32.unpack_from(reply, patch[1])[0] & ~patch[3] | patch[2])
        if self.is_mute:
            return
        self._ledger[_REQUEST], self._ledger[_REPLYING] = unique, self._ledger[_END]
        self._may_crash()
        if not self.is_dead:
            self._device.reply(unique, bytes(reply), -code)
            self._may_crash()
        self._ledger[_REPLIED] = self._ledger[_REPLYING]
        for number in [number for number, one in self._uniques.items() if one == unique]:
            self._free(number)

    # --- slots ---

    @staticmethod
    def _at(number: int) -> int:
        return FIRST_SLOT_AT + number * SLOT_BYTES

    def _free(self, number: int) -> None:
        del self._uniques[number]
        _U32.pack_into(self._slots, self._at(number), 0)
        _U32.pack_into(self._slots, 0, max(self._uniques, default=-1) + 1)

    def _read(self) -> bytes | None:
        if self._unanswered is not None:
            self._free(self._unanswered)
            self._unanswered = None
        if self.is_deaf or self.is_dead or not (self._repeats or self._device.unread):
            return None
        self._note_read()
        if self._repeats:
            number = self._repeats.popleft()
        else:
            request = self._device.unread.popleft()
            number = next(number for number in range(SLOTS) if number not in self._uniques)
            assert request.header.length <= SLOT_BYTES
            self._uniques[number], self._slots[_REPEATED_AT + number] = request.header.unique, 0
            self._slots[self._at(number) : self._at(number) + request.header.length] = bytes(request)
            _U32.pack_into(self._slots, 0, max(self._uniques) + 1)
        length, opcode, *_ = tap.HEADER.unpack_from(self._slots, self._at(number))
        self._unanswered = number if opcode == Op.FORGET else None
        return self._slots[self._at(number) : self._at(number) + length]

    def _note_read(self) -> None:
        device.U64.pack_into(self._slots, 8, self._ledger[_END])

    # --- bursts ---

    def is_reader(self, task: trio.lowlevel.Task) -> bool:
        """Whether a task is the worker that reads, or the one that is about to."""
        return task.name == _WORKER and task not in self._handlers

    def end_burst(self) -> None:
        if (burst := self._burst) is not None:
            self._burst = None
            trio.lowlevel.remove_instrument(burst)
            if not self.is_dead:
                self.reader.context.copy().run(self.hooks.report, burst.opened_count, burst.open_count)
                self._note_read()

    def _find_answer(self, header: tap.FuseInHeader, flags: int, name: bytes) -> int | None:
        asked = header.opcode, header.inode, flags, name, header.pid, header.uid, header.gid
        for place, (question, until_s) in enumerate(self._burst.questions if self._burst else ()):
            if question == asked and trio.current_time() < until_s and self.has_lease():
                self._world.counts["repeated answers"] += 1
                return place
        if (lasts_ns := self.hooks.decide(*asked)) < 0:
            return None
        if self._burst is None:
            self._burst = _Burst(self)
            trio.lowlevel.add_instrument(self._burst)
        self._burst.questions.append((asked, trio.current_time() + lasts_ns / 1e9))
        return len(self._burst.questions) - 1

    def _reply_for(self, header: tap.FuseInHeader, arguments: bytes, file: _QuickOpen, size: int) -> int:
        if header.inode != file.inode or not size:
            return 0
        if header.opcode == Op.GETATTR:
            return GAVE_ATTR if device.Entry.of_inode(bytes(file.attr)).attributes.mode else 0
        if header.opcode != Op.READ:
            return 0
        handle, offset, wanted, flags, *_ = device.IO_IN.unpack_from(arguments)
        if handle != file.handle or not flags & device.READ_LOCKOWNER:
            return 0
        if not file.given & GAVE_VALUE:
            return GAVE_VALUE if not offset and wanted >= size else 0
        return GAVE_END if not file.given & GAVE_END and offset == size else 0

    def _answer(self, header: tap.FuseInHeader, arguments: bytes) -> bool:
        if self._burst is not None and len(self._burst.questions) == ANSWERS:
            return False
        if header.opcode == Op.LOOKUP:
            return self._look_up(header, arguments[:-1])
        if header.opcode == Op.OPEN:
            return self._open_quickly(header, _U32.unpack_from(arguments)[0])
        opens = self._memory.opens if self._burst else ()
        return any(self._answer_quick_open(header, arguments, one) for one in opens if one.handle)

    def _look_up(self, header: tap.FuseInHeader, name: bytes) -> bool:
        if not self.hooks.looked_up_trees >> (header.inode >> 48) % 64 & 1:
            return False
        if (place := self._find_answer(header, 0, name)) is None:
            return False
        self._memory.answers[place].lookups += 1
        self._world.counts["quick lookups"] += 1
        self.send(0, header.unique, 0, _bytes(self._memory.answers[place], "reply"))
        return True

    def _open_quickly(self, header: tap.FuseInHeader, flags: int) -> bool:
        one = next((one for one in self._memory.opens if not one.handle), None)
        if flags & (os.O_ACCMODE | os.O_TRUNC | os.O_APPEND) or one is None:
            return False
        if (place := self._find_answer(header, flags, b"")) is None:
            return False
        burst, found = self._burst, self._memory.answers[place]
        if found.is_audited and not self.hooks.audit(place):
            return False
        ctypes.memmove(ctypes.byref(one, _QuickOpen.inode.offset), _bytes(found, "reply"), found.reply_size)
        one.open_request, one.read_request, one.given, one.place = header.unique, 0, 0, place
        one.flags, one.thread, one.uid = flags, header.pid, header.uid
        one.handle = self.hooks.first_handle + burst.opened_count
        burst.opened_count, burst.open_count = burst.opened_count + 1, burst.open_count + 1
        self._world.counts["quick opens of secrets" if found.is_audited else "quick opens"] += 1
        caching = device.DIRECT_IO if found.value_size else device.KEEP_CACHE
        self.send(0, header.unique, 0, device.OPEN_OUT.pack(one.handle, caching | device.NOFLUSH))
        return True

    def _answer_quick_open(self, header: tap.FuseInHeader, arguments: bytes, one: _QuickOpen) -> bool:
        if header.opcode == Op.RELEASE and device.U64.unpack_from(arguments)[0] == one.handle:
            one.handle, self._burst.open_count = 0, self._burst.open_count - 1
            self.send(0, header.unique, 0)
            return True
        value = _bytes(self._memory.answers[one.place], "value")
        if bit := self._reply_for(header, arguments, one, len(value)):
            one.read_request = header.unique if bit == GAVE_VALUE else one.read_request
            self.send(
                0, header.unique, 0, {GAVE_ATTR: bytes(one.attr), GAVE_VALUE: value, GAVE_END: b""}[bit]
            )
            one.given |= bit
        return bool(bit)

    # --- pyfuse3 ---

    def init(self, operations: pyfuse3.Operations, *_: object) -> None:
        self.fd, self._operations = 0, operations
        operations.init()
        self._memory = _Memory.from_address(self.hooks.memory)

    async def main(self, **_: int) -> None:
        async with trio.open_nursery() as self._workers:
            self._workers.start_soon(self._work, name=_WORKER)

    def terminate(self) -> None:
        self.is_deaf = True

    async def _work(self) -> None:
        """Reads until a request needs a handler. The next worker starts when that suspends or ends."""
        self.reader = trio.lowlevel.current_task()
        while True:
            if (request := self._read()) is None:
                await self._device.readers.park()
                if self._world.random.random() < 0.2:  # the daemon is busy, or the burst's time is over
                    self.end_burst()
                    await self._world.preempt()
                continue
            header, arguments = (
                tap.FuseInHeader._make(tap.HEADER.unpack_from(request)),
                request[tap.ARGUMENTS :],
            )
            if not self._answer(header, arguments):
                self.end_burst()
                if not (header.opcode in self._taken and self._take(header, arguments)):
                    break
        self._workers.start_soon(self._work, name=_WORKER)
        self._handlers.add(self.reader)
        tap.restore(request[: tap.HEAD_BYTES].ljust(tap.HEAD_BYTES, b"\0"))
        try:
            code, payload = 0, await self._handle(header, arguments)
        except pyfuse3.FUSEError as refusal:
            code, payload = -refusal.errno, b""
        if header.opcode != Op.FORGET:
            self.send(0, header.unique, code, payload)

    async def _handle(self, header: tap.FuseInHeader, arguments: bytes) -> bytes:  # noqa: C901 – a table of opcodes
        operations, inode, caller = (
            self._operations,
            header.inode,
            RawCaller(header.uid, header.gid, header.pid, 0),
        )
        first = device.U64.unpack_from(arguments.ljust(8, b"\0"))[0]
        match header.opcode:
            case Op.LOOKUP:
                return entry_out(await operations.lookup(inode, arguments[:-1], caller))
            case Op.FORGET:
                await operations.forget([(inode, first)])
            case Op.GETATTR:
                return _attr_out(await operations.getattr(inode, caller))
            case Op.SETATTR:
                valid, handle, size, mode, uid = device.SETATTR_IN.unpack(arguments)
                fields = SimpleNamespace(
                    **{f"update_{name}": valid >> bit & 1 for bit, name in enumerate(_FIELDS)}, update_ctime=0
                )
                wanted = SimpleNamespace(st_size=size, st_mode=mode, st_uid=uid)
                return _attr_out(await operations.setattr(inode, wanted, fields, handle or None, caller))
            case Op.READLINK:
                return await operations.readlink(inode, caller)
            case Op.SYMLINK:
                return entry_out(await operations.symlink(inode, *arguments[:-1].split(b"\0"), caller))
            case Op.MKDIR:
                return entry_out(await operations.mkdir(inode, arguments[8:-1], first | 0o40000, caller))
            case Op.UNLINK:
                await operations.unlink(inode, arguments[:-1], caller)
            case Op.RMDIR:
                await operations.rmdir(inode, arguments[:-1], caller)
            case Op.RENAME:
                name, new_name = arguments[8:-1].split(b"\0")
                await operations.rename(inode, name, first, new_name, 0, caller)
            case Op.OPEN:
                return _open_out(await operations.open(inode, first, caller))
            case Op.CREATE:
                flags, mode = device.CREATE_IN.unpack_from(arguments)
                file, entry = await operations.create(inode, arguments[16:-1], mode, flags, caller)
                return entry_out(entry) + _open_out(file)
            case Op.READ:
                return bytes(await operations.read(*device.IO_IN.unpack(arguments)[:3]))
            case Op.WRITE:
                offset, data = device.IO_IN.unpack_from(arguments)[1], arguments[device.IO_IN.size :]
                return device.TWO_WORDS.pack(await operations.write(first, offset, data), 0)
            case Op.FLUSH:
                await operations.flush(first)
            case Op.FSYNC:
                await operations.fsync(first, False)
            case Op.RELEASE:
                await operations.release(first)
            case Op.OPENDIR:
                return device.OPEN_OUT.pack(await operations.opendir(inode, caller), 0)
            case Op.READDIRPLUS:
                await operations.readdir(first, device.IO_IN.unpack(arguments)[1], entries := [])
                return b"".join(entries)
            case Op.RELEASEDIR:
                await operations.releasedir(first)
            case _:
                raise AssertionError(header)
        return b""


def readdir_reply(entries: list[bytes], name: bytes, entry: pyfuse3.EntryAttributes, position: int) -> bool:
    entries.append(device.DIRENT.pack(entry_out(entry), position, name))
    return True


def _attr_out(entry: pyfuse3.EntryAttributes) -> bytes:
    timeout = divmod(round(entry.attr_timeout * 1e9), 10**9)
    return device.ATTR_OUT.pack(*timeout) + entry_out(entry)[device.ENTRY_OUT.size :]


def _open_out(file: Any) -> bytes:
    return device.OPEN_OUT.pack(
        file.fh, file.direct_io * device.DIRECT_IO | file.keep_cache * device.KEEP_CACHE
    )
