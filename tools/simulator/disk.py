"""An in-memory `seams.Disk` that injects the failures of real disks.

It keeps two images: what a process reads (the page cache) and what is durable. They differ by the unsynced
changes: for each file, the sectors written and the sizes set since the last datasync; for each directory, the
names created, moved and removed since the last `sync_directory`.

`crash()` is a power failure, which keeps a random but legal subset of the unsynced changes. Each 512-byte
sector is atomic, and independently keeps any version that it had since the last sync, so writes are lost,
torn and reordered. Sizes are journalled, so a prefix of the size changes survives. Each change of a name
survives or not, independently. `kill()` ends only the process, so all changes survive.

After either, every call raises `SimulatedCrash` until `restart()`. Handles that were opened before raise it
forever, since their process is gone.

Faults can be scheduled by operation number. `operations` counts the calls that change or sync something, so a
test can run once, read the counter, and then try a fault at every lower number. The callback `gate` makes
datasyncs take time: it is called with the file's name and no lock held, after the set of writes that the sync
covers is fixed and before they are durable.

All methods are thread-safe. The same seed and the same order of calls give the same images.
"""

import errno
import os
import random
import threading
from collections.abc import Callable
from typing import Literal, NamedTuple, NoReturn

from tools.simulator.disk_image import NameChange, SimDirectory, SimInode, resize_image

Operation = Literal[
    "open",
    "pread",
    "pwrite",
    "allocate",
    "truncate",
    "datasync",
    "rename",
    "unlink",
    "make_directory",
    "sync_directory",
]


class SimulatedCrash(BaseException):
    """The simulated machine is down. This is no Exception, so the code under test cannot swallow it."""


class _Fault:
    __slots__ = ("at", "errno", "operation", "times")

    def __init__(self, operation: Operation, at: int, errno_: int, times: int) -> None:
        self.operation = operation
        self.at = at
        self.errno = errno_
        self.times = times


class _ScheduledEnd(NamedTuple):
    operation: int  # its number
    is_power_failure: bool  # otherwise only the process is killed


class SimFile:
    """An open file of a `SimDisk`; see `seams.DiskFile`."""

    __slots__ = ("_disk", "closed", "epoch", "inode")

    def __init__(self, disk: SimDisk, inode: SimInode, epoch: int) -> None:
        self._disk = disk
        self.inode = inode
        self.epoch = epoch
        self.closed = False

    def pread(self, size: int, offset: int) -> bytes:
        return self._disk.pread(self, size, offset)

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        self._disk.pwrite(self, data, offset)

    def allocate(self, size: int) -> None:
        self._disk.allocate(self, size)

    def truncate(self, size: int) -> None:
        self._disk.truncate(self, size)

    def datasync(self) -> None:
        self._disk.datasync(self)

    def size(self) -> int:
        return self._disk.size(self)

    def close(self) -> None:
        self.closed = True


class SimDisk:
    """A disk that injects faults, as the module describes. `capacity_bytes` may be changed at any time."""

    def __init__(self, seed: int = 0, *, capacity_bytes: int = 1 << 40) -> None:
        self.capacity_bytes = capacity_bytes
        self.operations = 0
        self.gate: Callable[[str], object] | None = None
        self._rng = random.Random(seed)
        self._lock = threading.RLock()
        self._root = SimDirectory()
        self._names: list[NameChange] = []  # the changes of names that are not durable yet
        self._used = 0  # bytes
        self._epoch = 0  # rises at each crash and kill, which makes the open files invalid
        self._down = False
        self._down_at: _ScheduledEnd | None = None
        self._faults: list[_Fault] = []

    # --- planning and causing faults ---

    def fail(self, operation: Operation, errno_: int, *, at: int = 0, times: int = 1) -> None:
        """Makes the first `times` calls of `operation` fail with `errno_`, from operation number `at` on.

        A failed pwrite or allocate has written some prefix; a failed datasync has lost some of
        the unsynced data for good; the other calls change nothing. Negative `times`: until `heal()`.
        """
        with self._lock:
            self._faults.append(_Fault(operation, at, errno_, times))

    def crash_at(self, operation: int) -> None:
        """Schedules a power failure during the operation with this number; the first one is 1."""
        with self._lock:
            self._down_at = _ScheduledEnd(operation, is_power_failure=True)

    def kill_at(self, operation: int) -> None:
        """Schedules the death of the process during the operation with this number."""
        with self._lock:
            self._down_at = _ScheduledEnd(operation, is_power_failure=False)

    def crash(self) -> None:
        """Simulates a power failure: only a random, legal subset of the unsynced changes survives."""
        with self._lock:
            self._lose_unsynced()
            self._epoch += 1
            self._down = True
            self._down_at = None

    def kill(self) -> None:
        """Simulates the death of the process: its handles become invalid, but all its writes survive."""
        with self._lock:
            self._epoch += 1
            self._down = True
            self._down_at = None

    def restart(self) -> None:
        """Makes the disk usable again and cancels the scheduled faults. Old handles stay invalid."""
        with self._lock:
            self._down = False
            self.heal()

    def heal(self) -> None:
        """Cancels all scheduled faults."""
        with self._lock:
            self._down_at = None
            self._faults.clear()

    def flip(self, path: str, offset: int, bit: int) -> None:
        """Inverts one bit of a file in both images, to simulate silent corruption of the medium."""
        with self._lock:
            inode = self._file(path)
            assert 0 <= offset < len(inode.data), (path, offset, len(inode.data))
            inode.flip(offset, bit)

    @property
    def used_bytes(self) -> int:
        """The bytes of the capacity that are in use. It can be read while the machine is down."""
        return self._used

    # --- the port ---
    # In these methods, `down` means that a scheduled crash or kill hits the call. That takes the place of a
    # scheduled error. A `NameChange` has the directory whose sync makes it durable, then the entry that it
    # removes, and the one that it adds.

    def open(self, path: str, *, create: bool = False) -> SimFile:
        with self._lock:
            self._check_up(self._epoch)
            directory, name = self._parent(path)
            node = directory.entries.get(name)
            if isinstance(node, SimDirectory):
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
            if node is None:
                if not create:
                    self._raise_planned("open", count=False)
                    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
                node = SimInode()
                down = self._down_now()
                if not down:
                    self._raise_planned("open")
                self._change_names(NameChange(directory, None, (directory, name, node)), down)
            else:
                self._raise_planned("open", count=False)
            return SimFile(self, node, self._epoch)

    def rename(self, source: str, target: str) -> None:
        with self._lock:
            self._check_up(self._epoch)
            old_directory, old_name = self._parent(source)
            node = old_directory.entries.get(old_name)
            if node is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), source)
            directory, name = self._parent(target)
            replaced = directory.entries.get(name)
            if replaced is node:
                return
            if isinstance(replaced, SimDirectory) and (isinstance(node, SimInode) or replaced.entries):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), target)
            if isinstance(replaced, SimInode) and isinstance(node, SimDirectory):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), target)
            down = self._down_now()
            if not down:
                self._raise_planned("rename")
            removed = (old_directory, old_name, node)
            self._change_names(NameChange(directory, removed, (directory, name, node)), down)

    def unlink(self, path: str) -> None:
        with self._lock:
            self._check_up(self._epoch)
            node = self._file(path)
            directory, name = self._parent(path)
            down = self._down_now()
            if not down:
                self._raise_planned("unlink")
            self._change_names(NameChange(directory, (directory, name, node), None), down)

    def remove_directory(self, path: str) -> None:
        """Removes an empty directory, like `RealDisk.remove_directory`."""
        with self._lock:
            self._check_up(self._epoch)
            node = self._directory(path)
            if node.entries:
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
            directory, name = self._parent(path)
            down = self._down_now()
            if not down:
                self._raise_planned("unlink")
            self._change_names(NameChange(directory, (directory, name, node), None), down)

    def list(self, directory: str) -> list[str]:
        with self._lock:
            self._check_up(self._epoch)
            return sorted(self._directory(directory).entries)

    def make_directory(self, path: str) -> None:
        with self._lock:
            self._check_up(self._epoch)
            here = self._root
            for name in _parts(path):
                node = here.entries.get(name)
                if node is None:
                    node = SimDirectory()
                    down = self._down_now()
                    if not down:
                        self._raise_planned("make_directory")
                    self._change_names(NameChange(here, None, (here, name, node)), down)
                if isinstance(node, SimInode):
                    raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
                here = node

    def sync_directory(self, path: str) -> None:
        with self._lock:
            self._check_up(self._epoch)
            directory = self._directory(path)
            if self._down_now():
                self._go_down()
            self._raise_planned("sync_directory")
            still_unsynced = []
            for change in self._names:
                if change.home is directory:
                    change.persist()
                else:
                    still_unsynced.append(change)
            self._names = still_unsynced

    def free_bytes(self) -> int:
        with self._lock:
            self._check_up(self._epoch)
            return max(0, self.capacity_bytes - self._used)

    # --- calls on open files ---

    def pread(self, file: SimFile, size: int, offset: int) -> bytes:
        with self._lock:
            self._check_open(file)
            self._raise_planned("pread")
            return bytes(file.inode.data[offset : offset + size])

    def pwrite(self, file: SimFile, data: bytes | bytearray | memoryview, offset: int) -> None:
        inode = file.inode
        content = bytes(data)
        with self._lock:
            self._check_open(file)
            if self._down_now():
                # The machine died inside the call: some prefix had reached the page cache.
                self._write(inode, content[: self._rng.randint(0, len(content))], offset)
                self._go_down()
            fault = self._planned("pwrite")
            size_max = self._room(inode, offset + len(content))
            if fault or size_max < len(content) + offset:
                written_bytes = self._rng.randint(0, len(content)) if fault else max(0, size_max - offset)
                self._write(inode, content[:written_bytes], offset)
                self._fail(fault or errno.ENOSPC)
            self._write(inode, content, offset)

    def allocate(self, file: SimFile, size: int) -> None:
        inode = file.inode
        with self._lock:
            self._check_open(file)
            end = len(inode.data)
            if self._down_now():
                if size > end:
                    self._write(inode, bytes(self._rng.randint(0, size - end)), end)
                self._go_down()
            fault = self._planned("allocate")
            if size <= end:
                if fault:
                    self._fail(fault)
                return
            size_max = self._room(inode, size)
            target = self._rng.randint(end, size) if fault else min(size, size_max)
            self._write(inode, bytes(target - end), end)
            if fault or target < size:
                self._fail(fault or errno.ENOSPC)

    def truncate(self, file: SimFile, size: int) -> None:
        inode = file.inode
        with self._lock:
            self._check_open(file)
            if self._down_now():
                if self._rng.random() < 0.5:
                    self._resize(inode, size)
                self._go_down()
            self._raise_planned("truncate")
            if size > self._room(inode, size):
                self._fail(errno.ENOSPC)
            self._resize(inode, size)

    def datasync(self, file: SimFile) -> None:
        inode = file.inode
        with self._lock:
            self._check_open(file)
            if self._down_now():
                self._go_down()
            fault = self._planned("datasync")
            covered = len(inode.pending)
        if self.gate is not None:
            self.gate(inode.name)  # others may write meanwhile, which this sync does not cover
        with self._lock:
            self._check_open(file)
            if fault:
                # As Linux does: what was not written back stays readable, counts as clean, and no
                # later sync will write it.
                inode.keep_some(self._rng)
                self._lose_size(inode)
                self._fail(fault)
            inode.sync(covered)

    def size(self, file: SimFile) -> int:
        with self._lock:
            self._check_open(file)
            return len(file.inode.data)

    # --- inside; the lock is held ---

    def _check_open(self, file: SimFile) -> None:
        self._check_up(file.epoch)
        if file.closed:
            self._fail(errno.EBADF)

    def _check_up(self, epoch: int) -> None:
        if self._down or epoch != self._epoch:
            raise SimulatedCrash

    def _down_now(self) -> bool:
        """Whether a scheduled crash or kill hits the next operation. It does not count that operation."""
        return self._down_at is not None and self.operations + 1 >= self._down_at.operation

    def _go_down(self) -> NoReturn:
        assert self._down_at is not None
        self.operations += 1
        if self._down_at.is_power_failure:
            self.crash()
        else:
            self.kill()
        raise SimulatedCrash

    def _planned(self, operation: Operation, *, count: bool = True) -> int:
        """Counts the operation, and returns the errno of a fault scheduled for it, or 0."""
        if count:
            self.operations += 1
        for fault in self._faults:
            if fault.operation == operation and self.operations >= fault.at:
                fault.times -= 1
                if not fault.times:
                    self._faults.remove(fault)
                return fault.errno
        return 0

    def _raise_planned(self, operation: Operation, *, count: bool = True) -> None:
        """Like `_planned`, but raises the fault as an OSError. A pread is never counted."""
        fault = self._planned(operation, count=count and operation != "pread")
        if fault:
            self._fail(fault)

    def _fail(self, errno_: int) -> NoReturn:
        raise OSError(errno_, os.strerror(errno_))

    def _room(self, inode: SimInode, size: int) -> int:
        """Returns the largest size up to `size` that the free space allows the file to have."""
        free_bytes = max(0, self.capacity_bytes - self._used)
        return min(size, len(inode.data) + free_bytes)

    def _resize(self, inode: SimInode, size: int) -> None:
        if inode.links:
            self._used += size - len(inode.data)
        inode.resize(size)

    def _write(self, inode: SimInode, content: bytes, offset: int) -> None:
        if content:
            if offset + len(content) > len(inode.data):
                self._resize(inode, offset + len(content))
            inode.write(content, offset)

    def _lose_size(self, inode: SimInode) -> None:
        # The cached size outlives a failed sync; make the durable one catch up with zeros, so that
        # the next sync, which has nothing pending to say about it, leaves both images equal in size.
        resize_image(inode.durable, len(inode.data))

    def _change_names(self, change: NameChange, down: bool) -> None:
        """Applies a change of names. With `down`, the machine goes down just before it or just after it."""
        if down and self._rng.random() < 0.5:
            self._go_down()
        if change.removed is not None:
            directory, name, node = change.removed
            del directory.entries[name]
            if change.added is None:
                self._unlinked(node)
        if change.added is not None:
            directory, name, node = change.added
            replaced = directory.entries.get(name)
            if replaced is not None:
                self._unlinked(replaced)
            directory.entries[name] = node
            if isinstance(node, SimInode):
                node.links = 1
                node.name = name
        self._names.append(change)
        if down:
            self._go_down()

    def _unlinked(self, node: SimInode | SimDirectory) -> None:
        if isinstance(node, SimInode) and node.links:
            node.links = 0
            self._used -= len(node.data)

    def _lose_unsynced(self) -> None:
        """Makes a random part of the unsynced changes durable, and resets the page cache to the result."""
        # The chance that each change of a name survives: none, all, half, or any.
        survive = self._rng.choice((0.0, 1.0, 0.5, self._rng.random()))
        for change in self._names:
            if self._rng.random() < survive:
                change.persist()
        self._names.clear()
        self._used = 0
        directories = [self._root]
        for directory in directories:
            directory.entries = dict(directory.durable)
            for node in directory.entries.values():
                if isinstance(node, SimDirectory):
                    directories.append(node)
                else:
                    node.keep_some(self._rng)
                    node.data = bytearray(node.durable)
                    node.links = 1
                    self._used += len(node.data)

    def _parent(self, path: str) -> tuple[SimDirectory, str]:
        """Returns the directory that holds a path's last name, and that name."""
        parts = _parts(path)
        assert parts, path
        return self._directory("/".join(parts[:-1])), parts[-1]

    def _directory(self, path: str) -> SimDirectory:
        here: SimDirectory = self._root
        for name in _parts(path):
            node = here.entries.get(name)
            if node is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            if isinstance(node, SimInode):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
            here = node
        return here

    def _file(self, path: str) -> SimInode:
        directory, name = self._parent(path)
        node = directory.entries.get(name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if isinstance(node, SimDirectory):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return node


def _parts(path: str) -> list[str]:
    parts = path.split("/")
    assert path[:1] != "/", path
    assert ".." not in parts, path
    return [part for part in parts if part]
