"""Finds the descriptors of an inode in /proc. The kernel's requests do not show which close(2) is the last.

Nothing here sends a request to the mount. But a read of /proc can wait for a process that is in execve(2),
which waits for its FLUSH. So a search runs in a thread, unless it is short and stays within a process that
waits in close(2). For other users' processes it needs CAP_SYS_PTRACE.
"""

import os
import re
import signal
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

_READS_MAX: Final = 1024  # of one search, which then takes some 15 ms
_SHORT_READS_MAX: Final = 48
_BLOCK_BYTES: Final = 1 << 14
_INFO: Final = re.compile(rb"flags:\s*(\d+)\nmnt_id:\s*(\d+)\nino:\s*(\d+)\n")  # Linux 5.14
_FAMILY: Final = re.compile(rb"\nTgid:\s*(\d+)\n.*?\nPPid:\s*(\d+)\n", re.DOTALL)
_NO_CODE: Final = re.compile(rb"\nVmExe:\s*0 ")


class Descriptor(NamedTuple):
    number: str
    flags: int
    mount_id: bytes
    has_lock: bool  # one that the kernel keeps itself


class Thread:
    """A thread as /proc shows it now; this never waits. `process` and `parent` are 0 if it is hidden."""

    def __init__(self, thread: int) -> None:
        try:
            self._status = _read(f"{thread}/status", is_short=True)
        except OSError:
            self._status = b""
        self._thread, found = thread, _FAMILY.search(self._status)
        self.process, self.parent = (int(found[1]), int(found[2])) if found else (0, 0)

    @property
    def is_in_exec(self) -> bool:
        """Whether it closes its files for execve(2), which has not loaded the new program yet."""
        return _NO_CODE.search(self._status) is not None or b"\nThreads:" not in self._status

    def is_being_killed(self) -> bool:
        """Whether it closes its files because a signal ends it. SIGPIPE is the usual end of a pipeline's
        commands, and does not count.
        """
        if b"\nFDSize:\t0\n" not in self._status:  # it still has its table of descriptors
            return False
        try:
            code = _read(f"{self._thread}/stat").rpartition(b")")[2].split()[49:]  # see proc_pid_stat(5)
        except OSError:
            return False
        return bool(code) and int(code[0]) & 0x7F not in (0, signal.SIGPIPE)


class Search:
    """One bounded search for an inode of the mount with the minor device number `device`. Its methods raise
    OSError if /proc does not have the answer. A search `within` a process is short, and ends at any other.
    """

    def __init__(self, inode: int, device: int | None, within: int = 0) -> None:
        self._inode, self._device, self._within = inode, device, within
        self._reads_left = _SHORT_READS_MAX if within else _READS_MAX

    def descriptors(self, process: int) -> Iterator[Descriptor]:
        """Yields a process's descriptors of the inode, and those of the same inode in another mount."""
        if self._within not in (0, process):
            raise OSError("this search needs a thread")
        for number in self._names(f"{process}/fd"):
            if _has_path(process, number) and (info := _read(f"{process}/fdinfo/{number}", is_short=True)):
                if (found := _INFO.search(info)) is None:
                    raise OSError("this kernel does not show the inodes of descriptors")
                if int(found[3]) == self._inode:
                    yield Descriptor(number, int(found[1], 8), found[2], b"\nlock:" in info)

    def is_held(self, processes: Collection[int], ignored: Collection[str], *, is_written: bool) -> bool:
        """Whether one of these processes, or a descendant, has a descriptor for writing, other than those
        with the `ignored` numbers. Once the file `is_written`, a descendant's does not count if it has
        O_CLOEXEC: that is a copy by fork(2), which nobody has meant to pass on.
        """
        queue = list(processes)
        for process in queue:
            for one in self.descriptors(process):
                is_stray = is_written and process not in processes and one.flags & os.O_CLOEXEC
                counts = one.flags & os.O_ACCMODE and one.number not in ignored and not is_stray
                if counts and (not is_written or self._is_in_mount(process, one)):
                    return True
            for thread in self._names(f"{process}/task"):
                children = map(int, _read(f"{process}/task/{thread}/children").split())
                queue += [child for child in children if child not in processes]
        return False

    def has_lock(self, process: int) -> bool:
        """Whether a process has a lock that the kernel keeps itself. Any process counts if it is hidden."""
        try:
            return any(one.has_lock for one in self.descriptors(process))
        except OSError:
            return b":%d " % self._inode in _read("locks")

    def _is_in_mount(self, process: int, descriptor: Descriptor) -> bool:
        line = re.search(rb"^%b \d+ 0:(\d+) " % descriptor.mount_id, _read(f"{process}/mountinfo"), re.M)
        return line is None or self._device in (None, int(line[1]))

    def _names(self, path: str) -> list[str]:
        try:
            names = os.listdir(f"/proc/{path}")
        except (FileNotFoundError, ProcessLookupError):
            return []
        self._reads_left -= len(names)
        if self._reads_left < 0:
            raise OSError("too many descriptors and threads")
        return names


def _has_path(process: int, number: str) -> bool:
    """Whether a descriptor is a file's. The fdinfo of an epoll or io_uring instance needs a lock, which
    another thread of its process holds while it waits for the mount.
    """
    try:
        return os.readlink(f"/proc/{process}/fd/{number}").startswith("/")
    except (FileNotFoundError, ProcessLookupError):
        return False


def _read(path: str, *, is_short: bool = False) -> bytes:
    """Returns a file of /proc; nothing if its process or descriptor is gone."""
    try:
        descriptor = os.open(f"/proc/{path}", os.O_RDONLY)
        try:
            if is_short:
                return os.read(descriptor, _BLOCK_BYTES)
            return b"".join(iter(lambda: os.read(descriptor, _BLOCK_BYTES), b""))
        finally:
            os.close(descriptor)
    except (FileNotFoundError, ProcessLookupError):
        return b""
