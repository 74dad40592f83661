"""The processes of a model host with their descriptors, and what a daemon can find out about them."""

import functools
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

from aspenfs.host.processes import callers
from tests.support.model import device
from tests.support.model.caches import PAGE, Dentry
from tests.support.model.device import Attributes, Op
from tests.support.model.kernel import File, Kernel
from tests.support.model.world import HIDDEN, VISIBLE, World

_FIRST_PID = 5_000_000  # beyond PID_MAX_LIMIT, so that a look at the real /proc finds nothing
_LOOKING_CALLS = frozenset({"stat", "open"})


class Host:
    """One machine. `disruptions` has the times at which a crash or a lost connection may have cost writes."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.kernel = Kernel(world, name)
        self.processes: dict[int, Process] = {}
        self.pids = count(_FIRST_PID)
        self.disruptions: list[list[float]] = []  # each from its start to its end

    def is_disrupted(self, since_s: float) -> bool:
        return any(end_s >= since_s for _, end_s in self.disruptions)


def _system_call(method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(method)
    async def call(self: Process, *arguments: Any) -> Any:
        world, name = self.host.world, method.__name__
        world.counts["system calls"] += 1
        world.note(self.name, name, *arguments)
        self.call, self.asked_s = (name, arguments), None
        try:
            result = await method(self, *arguments)
        except OSError as failure:
            world.note(self.name, name, "->", failure)
            raise
        world.note(self.name, name, "->", result)
        return result

    return call


class Process:
    """A process with one thread. Its methods are system calls."""

    is_exiting = is_killed = is_about_to_create = False
    call: tuple[str, tuple[Any, ...]] = "", ()
    asked_s: float | None = None
    directory: tuple[str, Dentry] | None = None
    mapped = b""

    def __init__(self, host: Host, uid: int = 0, visibility: str = VISIBLE, parent: int = 1) -> None:
        self.host, self._kernel, self.uid, self.visibility, self.parent = (
            host,
            host.kernel,
            uid,
            visibility,
            parent,
        )
        self.pid = next(host.pids)
        self.shown_pid = 0 if visibility == HIDDEN else self.pid
        self.name = f"{host.name}.{self.pid - _FIRST_PID}"
        self.files: dict[int, File] = {}
        host.processes[self.pid] = self
        host.world.note(self.name, f"starts: uid {uid}, {visibility}")

    def fork(self) -> Process:
        child = Process(self.host, self.uid, self.visibility, self.pid)
        for number, file in self.files.items():
            child.files[number] = file
            file.users += 1
        return child

    @_system_call
    async def exit(self, is_killed: bool = False) -> None:
        files, self.files = self.files, {}
        self.is_exiting, self.is_killed = True, is_killed
        for file in files.values():
            with suppress(OSError):
                await self._kernel.flush(self, file)
        for file in files.values():
            self._kernel.put(file)
        if self.directory:
            self._kernel.caches.put(self.directory[1])
        del self.host.processes[self.pid]

    # --- by path ---

    @_system_call
    async def chdir(self, path: str) -> None:
        """Later calls still name whole paths, so nothing may move this directory."""
        self.directory = f"{path}/", await self._kernel.chdir(self, path)

    @_system_call
    async def open(self, path: str, flags: int = os.O_RDONLY, mode: int = 0o666) -> int:
        return self._install(await self._kernel.open(self, path, flags, mode))

    def _install(self, file: File) -> int:
        number = next(number for number in count(3) if number not in self.files)
        self.files[number] = file
        return number

    @_system_call
    async def stat(self, path: str) -> Attributes:
        return await self._kernel.stat(self, path)

    @_system_call
    async def truncate(self, path: str, size: int) -> None:
        await self._kernel.truncate(self, path, size)

    @_system_call
    async def mkdir(self, path: str, mode: int = 0o777) -> None:
        await self._kernel.make(self, path, mode)

    @_system_call
    async def symlink(self, target: str, path: str) -> None:
        await self._kernel.make(self, path, 0, target)

    @_system_call
    async def unlink(self, path: str) -> None:
        await self._kernel.remove(self, path, Op.UNLINK)

    @_system_call
    async def rmdir(self, path: str) -> None:
        await self._kernel.remove(self, path, Op.RMDIR)

    @_system_call
    async def rename(self, path: str, new_path: str) -> None:
        await self._kernel.rename(self, path, new_path)

    async def mount(self, path: str) -> Dentry:
        return await self._kernel.mount(self, path)

    # --- by descriptor ---

    def dup(self, number: int) -> int:
        self.files[number].users += 1
        return self._install(self.files[number])

    def seek(self, number: int, position: int) -> None:
        self.files[number].position = position

    @_system_call
    async def close(self, number: int) -> None:
        file = self.files.pop(number)
        try:
            await self._kernel.flush(self, file)
        finally:
            self._kernel.put(file)

    @_system_call
    async def fstat(self, number: int) -> Attributes:
        return await self._kernel.attributes(self, self.files[number].inode)

    @_system_call
    async def fchmod(self, number: int, mode: int) -> None:
        await self._kernel.setattr(self, self.files[number].dentry, device.FATTR_MODE, mode)

    @_system_call
    async def fchown(self, number: int, uid: int) -> None:
        await self._kernel.setattr(self, self.files[number].dentry, device.FATTR_UID, uid)

    @_system_call
    async def ftruncate(self, number: int, size: int) -> None:
        file = self.files[number]
        await self._kernel.setattr(self, file.dentry, device.FATTR_SIZE, size, file)

    @_system_call
    async def fsync(self, number: int) -> None:
        await self._kernel.fsync(self, self.files[number])

    @_system_call
    async def flock(self, number: int, operation: int) -> None:
        await self._kernel.flock(self, self.files[number], operation)

    @_system_call
    async def fcntl(self, number: int, command: int, kind: int, start: int, length: int) -> int | None:
        """Sets or tests a lock. F_GETLK returns the type of a lock that is in the way, or F_UNLCK."""
        return await self._kernel.fcntl(self, self.files[number], command, kind, start, length)

    @_system_call
    async def getdents(self, number: int) -> list[str]:
        return await self._kernel.list(self, self.files[number])

    @_system_call
    async def read(self, number: int, size: int) -> bytes:
        return await self._kernel.read(self, self.files[number], size)

    @_system_call
    async def write(self, number: int, data: bytes) -> None:
        await self._kernel.write(self, self.files[number], data)

    @_system_call
    async def sendfile(self, number: int) -> bytes:
        return await self._kernel.splice(self, self.files[number], 1 << 24)

    @_system_call
    async def copy_file_range(self, source: int, target: int) -> int:
        return await self._kernel.copy(self, self.files[source], self.files[target])

    @_system_call
    async def read_mapped(self, number: int, size: int) -> bytes:
        """Maps the start of a file, reads that, and unmaps it. `mapped` keeps the pages before a SIGBUS."""
        file, self.mapped = self.files[number], b""
        await self._kernel.map(file)
        for index in range(-(-size // PAGE)):
            self.mapped += await self._kernel.fault(self, file, index)
        return self.mapped[:size]

    @_system_call
    async def write_mapped(self, number: int, data: bytes) -> None:
        """Maps the start of a file with MAP_SHARED, writes there, and calls msync(2)."""
        file = self.files[number]
        await self._kernel.map(file)
        for start in range(0, len(data), PAGE):
            piece = data[start : start + PAGE]
            (await self._kernel.fault(self, file, start // PAGE, writes=True))[: len(piece)] = piece
        await self._kernel.fsync(self, file)


class ModelCallers(callers.Callers):
    """The port for questions about callers, on the host that `host()` returns."""

    def host(self) -> Host:
        raise NotImplementedError

    def _find(self, thread: int) -> Process | None:
        return self.host().processes.get(thread)

    def process(self, thread: int) -> callers.Process | None:
        found = self._find(thread)
        return found and callers.Process(b"model", found.pid, found.parent, is_exiting=found.is_exiting)

    def process_group(self, thread: int) -> int:
        return thread if self._find(thread) else 0

    def is_contained(self, thread: int) -> bool | None:
        return self._find(thread) and False

    def has_ended(self, pid: int) -> bool:
        return self._find(pid) is None

    def is_thread_of(self, thread: int, pid: int) -> bool | None:
        return thread == pid if thread else None

    def is_alive(self, thread: int) -> bool | None:
        return self._find(thread) is not None if thread else None

    def groups(self, thread: int) -> tuple[int, ...] | None:
        return self._find(thread) and ()

    def is_capable(self, thread: int, any_of: int, uid: int, gid: int) -> bool | None:
        return self._find(thread) and False

    def is_killed(self, thread: int) -> bool | None:
        found = self._find(thread)
        return found and found.is_killed

    def is_only_looking(self, thread: int) -> bool | None:
        if (found := self._find(thread)) is None or found.visibility != VISIBLE:
            return None
        name, arguments = found.call
        return name in _LOOKING_CALLS and not (arguments[1:] and arguments[1] & os.O_EXCL)

    def is_about_to_create(self, thread: int) -> bool | None:
        found = self._find(thread)
        return None if found is None or found.visibility != VISIBLE else found.is_about_to_create

    def is_renaming(self, thread: int) -> bool | None:
        found = self._find(thread)
        return None if found is None or found.visibility != VISIBLE else found.call[0] == "rename"

    def is_changing_owner(self, thread: int) -> bool | None:
        found = self._find(thread)
        return None if found is None or found.visibility != VISIBLE else found.call[0] == "fchown"

    def current_call(self, thread: int) -> str | None:
        found = self._find(thread)
        return None if found is None or found.visibility != VISIBLE else found.call[0]

    def wanted_access(self, thread: int) -> int | None:
        if (found := self._find(thread)) is None or found.visibility != VISIBLE:
            return None
        name, arguments = found.call
        writes = name == "open" and arguments[1:] and arguments[1] & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC)
        return {"stat": 0, "fstat": 0, "open": os.R_OK | os.W_OK * bool(writes)}.get(name)

    def command_name(self, pid: int) -> str:
        return ""

    def login_uid(self, pid: int) -> int | None:
        return None

    async def writers(self, search: callers.Search) -> list[str] | None:
        host, queue, numbers = self.host(), list(search.processes), list[str]()
        for pid in queue:
            if pid != search.waiting:  # a child of the daemon takes over
                await host.world.preempt()
            if (found := host.processes.get(pid)) is None:
                continue
            if found.visibility != VISIBLE:
                return None
            for number, file in found.files.items():
                is_writer = file.inode.number == search.inode and file.flags & os.O_ACCMODE
                if search.only and str(number) not in search.only:
                    continue
                if is_writer and str(number) not in search.ignored:
                    numbers.append(str(number))
            if search.is_for_close:
                queue += [
                    one.pid for one in host.processes.values() if one.parent == pid and one.pid not in queue
                ]
        return numbers
