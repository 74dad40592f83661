"""The echo process: finds a mount's inotify watches, and makes the system calls that raise their events.

The kernel raises an event only for a system call. These calls bear GID, by which the daemon passes them to
code that has no way to the store (`fuse/echo.py`). They go through a detached copy of the mount, which does
not keep the mount busy. A process without root can have neither: the daemon knows it by its pid, and it opens
the mount itself for each call. This module imports only the standard library.
"""

import ctypes
import errno
import marshal
import os
import re
import select
import signal
import stat
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Final

RESERVED_GID: Final = 0xFFFF_FFF0  # it lies above the ranges of accounts, and of containers' subordinate ids
_GIDS: Final = RESERVED_GID, 0xFFFF  # as in fuse/tap.c; 65535 is -1 in 16 bits, so no account has it
LENGTH_BYTES: Final = 4  # before each answer
Route = tuple[Sequence[bytes], int, bytes]  # the names down to a directory, its inode, and a name in it

_CAPABILITIES: Final = {"DAC_OVERRIDE": 1, "FOWNER": 3, "SETGID": 6, "SYS_PTRACE": 19, "SYS_ADMIN": 21}
_CLOCK_READS: Final = 8  # in a row, which take less than eight ticks
_OPEN_TREE = 428  # a system call of Linux 5.2
_MOUNT_SETATTR = 442  # a system call of Linux 5.12
_OPEN_TREE_CLONE = _MOUNT_ATTR_RDONLY = _PR_SET_PDEATHSIG = 1
_AT_FDCWD = -100
_AT_EMPTY_PATH = 0x1000
_AT_STATX_FORCE_SYNC = 0x2000
_STATX_UID = 8
_STATX_BYTES = 256
_MS_PRIVATE = 1 << 18
_ONLY_MTIME: Final = (ctypes.c_long * 4)(0, (1 << 30) - 2, 0, (1 << 30) - 1)  # UTIME_OMIT, UTIME_NOW
_libc: Final = ctypes.CDLL(None, use_errno=True)


def obstacle(uid: int = 0, *, is_private_client: bool = False) -> str | None:
    """Returns what this process, or a daemon of `uid`, lacks in order to run an echo process, or None."""
    if uid or os.geteuid():
        # A user finds no other user's watches, and only a client's calls are checked a second time.
        return None if is_private_client else "only root may give it to a member, or with allow_other"
    held = int(_read("/proc/self/status").partition(b"\nCapEff:")[2].split()[0], 16)
    if missing := [f"CAP_{name}" for name, bit in _CAPABILITIES.items() if not held >> bit & 1]:
        return f"it needs {', '.join(missing)}"
    if not _has_group(GID):
        return f"this user namespace lacks the group {_GIDS[-1]}"
    # This call always fails, and its errno shows whether open_tree(2) is available.
    _libc.syscall(_OPEN_TREE, -1, b"", 0)
    return "it needs open_tree(2) of Linux 5.2" if ctypes.get_errno() in (errno.ENOSYS, errno.EPERM) else None


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _has_group(gid: int) -> bool:
    with suppress(FileNotFoundError):
        ranges = (map(int, line.split()) for line in _read("/proc/self/gid_map").splitlines())
        return any(first <= gid < first + count for first, _, count in ranges)
    return True


# It depends on the user namespace alone, so a daemon's successor recognises the requests that it repeats.
GID: Final = next(filter(_has_group, _GIDS), _GIDS[0])
HAS_RESERVED_GID: Final = _has_group(RESERVED_GID)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


class _WatchSearch:
    """Finds the inodes of a FUSE connection that any visible process watches."""

    def __init__(self, device: int) -> None:
        self._watch = re.compile(rb" ino:(\w+) sdev:%x " % device)
        # Caches the watched inodes by pid and CPU time, since a process that has not run has added no watch.
        self._known: dict[tuple[int, int], set[int]] = {}
        # Some kernels count CPU time in ticks, between which a process can add one.
        self._is_clock_exact = len({time.thread_time_ns() for _ in range(_CLOCK_READS)}) == _CLOCK_READS

    def run(self) -> set[int]:
        known = self._known if self._is_clock_exact else {}
        self._known = {}
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            try:
                key = pid, time.clock_gettime_ns(~pid << 3 | 2)  # as clock_getcpuclockid(3) numbers it
                self._known[key] = known[key] if key in known else self._of_process(pid)
            except OSError:
                continue  # it has ended
        return set[int]().union(*self._known.values())

    def _of_process(self, pid: int) -> set[int]:
        inodes = set[int]()
        directory = os.open(f"/proc/{pid}/fd", os.O_RDONLY)
        try:
            for number in os.listdir(directory):
                try:
                    if os.readlink(number, dir_fd=directory) == "anon_inode:inotify":
                        text = _read(f"/proc/{pid}/fdinfo/{number}")
                        inodes.update(int(inode, 16) for inode in self._watch.findall(text))
                except OSError:
                    continue  # it was closed
        finally:
            os.close(directory)
        return inodes


class _MountCopy:
    """A copy of the mount without the mounts inside it. It exists from its first use until the unmount.

    Without root it is the mount itself, which is busy until `close`.
    """

    def __init__(self, mountpoint: bytes, device: int, hidden: bytes) -> None:
        self._mountpoint = mountpoint
        self._device = device
        self._hidden = hidden
        self._root: int | None = None

    def close_if_unmounted(self, table: bytes) -> None:
        if not re.search(rb"(?m)^\d+ \d+ 0:%d " % self._device, table):
            self.close()

    def close(self) -> None:
        if self._root is not None:
            os.close(self._root)
            self._root = None

    def _open_root(self) -> int:
        if self._root is None:
            root = os.open(self._mountpoint, os.O_PATH) if os.geteuid() else _copy_mount(self._mountpoint)
            with ExitStack() as stack:
                stack.callback(os.close, root)
                if os.fstat(root).st_dev != os.makedev(0, self._device):
                    raise OSError(errno.ENODEV, "another file system is at the mountpoint")
                stack.pop_all()
            self._root = root
        return self._root

    def _enter(self, stack: ExitStack, route: Route) -> int:
        """Returns a descriptor of the route's directory. Raises ESTALE if its path leads to another inode."""
        at = self._open_root()
        names, inode, _ = route
        for name in names:  # one by one, so that no symbolic link leads out of the mount
            at = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY, dir_fd=at)
            stack.callback(os.close, at)
        status = os.fstat(at)
        if (status.st_dev, status.st_ino) != (os.makedev(0, self._device), inode):
            raise OSError(errno.ESTALE, "the directory has been moved")
        return at

    def _pin(self, stack: ExitStack, at: int, name: bytes) -> int:
        """Returns a descriptor of O_PATH for a name. Raises EXDEV if another file system is mounted on it."""
        inode = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=at)
        stack.callback(os.close, inode)
        if os.fstat(inode).st_dev != os.makedev(0, self._device):
            raise OSError(errno.EXDEV, "another file system is mounted there")
        if os.geteuid():  # utimensat(2) checks the cached owner, and the daemon's reply names this user
            flags = _AT_EMPTY_PATH | _AT_STATX_FORCE_SYNC
            _checked(_libc.statx(inode, b"", flags, _STATX_UID, ctypes.create_string_buffer(_STATX_BYTES)))
        return inode

    def perform(self, call: str, route: Route, target: Route | None, is_made_up: bool) -> int:
        """Makes a call on the name of `route`. Returns 0 or an errno, ENODEV if the mount is out of reach."""
        try:  # only a daemon that recognises this thread shows the hidden directory
            os.close(os.open(self._hidden, os.O_PATH | os.O_NOFOLLOW, dir_fd=self._open_root()))
        except OSError:
            return errno.ENODEV
        try:
            with ExitStack() as stack:
                at = self._enter(stack, route)
                _, _, name = route
                if is_made_up:  # this makes the kernel look the name up, whatever it has cached
                    with suppress(FileExistsError):
                        os.mknod(name, dir_fd=at)
                if target is not None:
                    _, _, new_name = target
                    os.rename(name, new_name, src_dir_fd=at, dst_dir_fd=self._enter(stack, target))
                elif call in ("attrib", "modify", "close_write"):
                    _call_on_inode(call, self._pin(stack, at, name))
                else:
                    _call_on_name(call, at, name)
        except OSError as error:
            return error.errno or errno.EIO
        return 0


def _copy_mount(mountpoint: bytes) -> int:
    root = _checked(_libc.syscall(_OPEN_TREE, _AT_FDCWD, mountpoint, _OPEN_TREE_CLONE))
    # struct mount_attr: the flags to set, those to clear, the propagation, a user namespace.
    wanted = (ctypes.c_uint64 * 4)(0, _MOUNT_ATTR_RDONLY, _MS_PRIVATE, 0)
    _libc.syscall(_MOUNT_SETATTR, root, b"", _AT_EMPTY_PATH, wanted, ctypes.c_size_t(32))
    return root


def _call_on_name(call: str, at: int, name: bytes) -> None:
    match call:
        case "mknod" | "mkdir" | "unlink" | "rmdir":
            getattr(os, call)(name, dir_fd=at)
        case "forget":
            with suppress(FileNotFoundError):
                os.lstat(name, dir_fd=at)
        case "stat":  # twice, in case an invalidation has overtaken the first
            os.lstat(name, dir_fd=at)
            os.lstat(name, dir_fd=at)


def _call_on_inode(call: str, inode: int) -> None:
    path = b"/proc/self/fd/%d" % inode  # for a symbolic link it leads to the link, and not to its target
    match call:
        case "attrib":
            os.utime(path)
        case "modify":
            _checked(_libc.utimensat(_AT_FDCWD, path, _ONLY_MTIME, 0))
        case "close_write":
            if stat.S_ISREG(os.fstat(inode).st_mode):  # a device may have taken its place
                os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK))


def main() -> None:
    """Answers the daemon's requests, one at a time: None for a search, or the arguments of `perform`."""
    daemon, mountpoint, device, hidden = sys.argv[1:]
    _checked(_libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL))
    if os.getppid() != int(daemon):
        return
    copy = _MountCopy(os.fsencode(mountpoint), int(device), hidden.encode())
    search = _WatchSearch(int(device))
    # In a thread of its own, because a change of the group cancels a thread's PR_SET_PDEATHSIG.
    caller = ThreadPoolExecutor(1, initializer=_libc.setfsgid, initargs=(ctypes.c_uint(GID),))
    with open("/proc/self/mountinfo", "rb", buffering=0) as table, suppress(EOFError, ConnectionError):
        while True:
            # The kernel reports a change of the mount table as an exceptional condition.
            if select.select([0], [], [table])[2]:
                table.seek(0)
                copy.close_if_unmounted(table.read())
                continue
            if (request := marshal.load(sys.stdin.buffer)) is None:
                began_s = time.thread_time()
                answer = marshal.dumps((search.run(), time.thread_time() - began_s))
            elif os.geteuid():  # in the main thread, whose requests bear the process's pid
                answer = marshal.dumps(copy.perform(*request))
                copy.close()
            else:
                answer = marshal.dumps(caller.submit(copy.perform, *request).result())
            sys.stdout.buffer.write(len(answer).to_bytes(LENGTH_BYTES) + answer)
            sys.stdout.buffer.flush()
