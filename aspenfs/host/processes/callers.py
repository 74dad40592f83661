"""Answers the daemon's questions about the processes that call it. No other module reads their /proc entries.

An answer is yes, no or None, which means unknown. A caller in an outer PID namespace has the thread id 0, and
nothing is known of it. docs/dev/design/values.md lists each question with what happens if it has no answer.

Some files of /proc wait for their process, which may itself be waiting for the daemon: `stat`, `syscall` and
`fd/` during execve(2), `cmdline` during a page fault, and the `fdinfo` of epoll during poll(2). So `Callers`
reads only `status`, `comm`, `loginuid`, `wchan`, `schedstat` and the lists of threads and children of an
arbitrary process, and more only of a thread that waits for our reply. `main` is a child process that searches
the descriptors of all others. This module imports only the standard library, so that it starts quickly.
"""

import ctypes
import marshal
import os
import re
import signal
import struct
import sys
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

LENGTH_BYTES: Final = 4  # before each answer of the child process
_READS_MAX: Final = 4096  # descriptors and threads of one search, which then takes some 15 ms
_SHORT_READS_MAX: Final = 64  # in the daemon's own process
_GENERATIONS_MAX: Final = 32  # between a process and its descendant
_FILES_KEPT: Final = 128  # open `status`, `comm` and `loginuid` files
_BLOCK_BYTES: Final = 1 << 14
_RUNNING_READS_MAX: Final = 20  # a thread shows no system call until it has left its CPU
_NO_LOGIN: Final = 0xFFFF_FFFF
_FIRST_PID_NAMESPACE: Final = "pid:[4026531836]"  # PID_NS_INIT_INO in linux/nsfs.h
# The capabilities are given as masks.
CAP_CHOWN = 1
CAP_DAC_OVERRIDE = 2
CAP_DAC_READ_SEARCH = 4
CAP_FOWNER = 8
CAP_FSETID = 16
_CAP_SYS_PTRACE: Final = 1 << 19

_GIT_OPTIONS_WITH_VALUE: Final = (b"-C", b"-c", b"--git-dir", b"--work-tree", b"--namespace", b"--config-env")
_FAMILY: Final = re.compile(rb"Name:\t(.*?)\n.*?\nTgid:\t(\d+)\n.*?\nPPid:\t(\d+)\n", re.DOTALL)
_GROUPS: Final = re.compile(rb"\nGroups:(.*)")
_NAMESPACE_PIDS: Final = re.compile(rb"\nNSpid:(.*)")
_SIGNALS: Final = re.compile(
    rb"\nSigPnd:\t(\w+)\nShdPnd:\t(\w+)\nSigBlk:\t(\w+)\nSigIgn:\t(\w+)\nSigCgt:\t(\w+)"
)
# In these functions of the kernel, a thread waits for a FUSE daemon's answer, or for a page to be read.
_FILE_WAIT: Final = re.compile(rb"request_wait_answer|fuse_|folio_wait_bit|wait_on_page_bit")
# This function of fs/fuse/dir.c looks up the last name of open(2), if the kernel has no entry for it.
_LAST_NAME_OF_OPEN: Final = b" fuse_atomic_open+"
_EXCLUSIVE: Final = os.O_CREAT | os.O_EXCL
_NO_CODE: Final = re.compile(rb"\nVmExe:\s*0 ")
_DESCRIPTOR: Final = re.compile(rb"flags:\s*(\d+)\n(?:mnt_id:.*\nino:\s*(\d+)\n)?")  # `ino` since Linux 5.14
_NOT_FATAL: Final = sum(
    1 << signal.Signals[f"SIG{name}"] - 1
    for name in ("CHLD", "CONT", "URG", "WINCH", "STOP", "TSTP", "TTIN", "TTOU")
)


class _SystemCalls(NamedTuple):
    """The numbers of system calls on one architecture."""

    # stat(2), access(2), readlink(2), chdir(2), execve(2) and their variants. A 32-bit process has other
    # numbers, but none of these creates a name there.
    looking: Collection[int]
    opening: dict[int, int]  # maps the variants of open(2) to the field of /proc/PID/syscall with their flags
    stat: Collection[int]  # the variants of stat(2) and fstat(2)
    renaming: Collection[int]
    chown: Collection[int]


_GENERIC_CALLS: Final = _SystemCalls(
    {48, 49, 78, 79, 221, 291, 439}, {56: 3}, {79, 80, 291}, {38, 276}, {54, 55}
)
_CALLS_BY_MACHINE: Final = {
    "x86_64": _SystemCalls(
        looking={4, 6, 21, 59, 80, 89, 262, 267, 269, 332, 439},
        opening={2: 2, 257: 3},
        stat={4, 5, 6, 262, 332},
        renaming={82, 264, 316},
        chown={92, 93, 94, 260},
    ),
    "aarch64": _GENERIC_CALLS,
    "riscv64": _GENERIC_CALLS,
}
_LOOKING_CALLS, _OPEN_CALLS, _STAT_CALLS, _RENAME_CALLS, _CHOWN_CALLS = _CALLS_BY_MACHINE.get(
    os.uname().machine, _SystemCalls((), {}, (), (), ())
)
_AT_FDCWD = -100
_AT_STATX_DONT_SYNC = 0x4000
_STATX_INO = 0x100
_STATX: Final = struct.Struct("=32xQ96xII112x")  # the inode, and the device's major and minor number
_PR_SET_PDEATHSIG: Final = 1
_libc: Final = ctypes.CDLL(None, use_errno=True)


class Process(NamedTuple):
    """The process of a thread."""

    name: bytes
    pid: int
    parent: int
    is_in_exec: bool = False  # execve(2) has dropped its former program, and has not loaded the new one
    is_exiting: bool = False  # it has given up its descriptors


class Abilities(NamedTuple):
    """What this kernel and the daemon's privileges let it know."""

    has_proc: bool  # /proc is mounted, and is that of the daemon's PID namespace
    sees_all: bool  # no process lies outside that namespace
    may_trace: bool  # it may see the descriptors of other users' processes
    sees_children: bool  # CONFIG_PROC_CHILDREN


@cache
def abilities() -> Abilities:
    try:
        has_proc = os.readlink("/proc/self") == str(os.getpid())
        sees_all = os.readlink("/proc/self/ns/pid") == _FIRST_PID_NAMESPACE
    except FileNotFoundError:  # a kernel without PID namespaces has no such link
        has_proc = sees_all = os.path.exists("/proc/self/status")
    held = _capabilities(_read("self/status")) or 0
    sees_children = os.path.exists("/proc/thread-self/children")
    return Abilities(has_proc, sees_all, bool(held & _CAP_SYS_PTRACE), sees_children)


def protects_hard_links() -> bool:
    """Whether only a file's owner, and users who may read and write it, may link it."""
    return _read("sys/fs/protected_hardlinks") != b"0\n"


def _capabilities(status: bytes) -> int | None:
    """Returns the bits of the effective capabilities in a thread's status file."""
    field = status.partition(b"\nCapEff:")[2][:17]
    return int(field, 16) if field else None


class Callers:
    """The port for questions about callers; tests have a model of it. A `thread` is the id in a request.

    Methods that say so need a *waiting* thread: one whose request the daemon has read and has not answered.
    """

    def __init__(self) -> None:
        # Maps a pid and the name of one of its files in /proc to a descriptor; see `_read_kept`.
        self._kept: OrderedDict[tuple[int, str], int] = OrderedDict()

    def _status(self, thread: int) -> bytes:
        return self._read_kept(thread, "status") if thread else b""

    def process(self, thread: int) -> Process | None:
        status = self._status(thread)
        if (match := _FAMILY.match(status)) is None:
            return None
        is_in_exec = bool(_NO_CODE.search(status))
        is_exiting = b"\nFDSize:\t0\n" in status
        return Process(match[1], int(match[2]), int(match[3]), is_in_exec, is_exiting)

    def same_process(self, thread: int, other: int) -> bool | None:
        """Whether two threads belong to one process."""
        if thread and thread == other:
            return True
        first = self.process(thread)
        second = self.process(other)
        return None if first is None or second is None else first.pid == second.pid

    def descends_from(self, thread: int, pid: int) -> bool | None:
        """Whether a thread belongs to a process, or to one of its descendants."""
        lineage = self._lineage(thread)
        if not pid or (own_pid := next(lineage, None)) is None:
            return None
        return own_pid == pid or pid in lineage

    def lineage(self, thread: int) -> list[int]:
        """Returns a thread's process and then its ancestors, or nothing if the thread is hidden or gone."""
        return list(self._lineage(thread))

    def _lineage(self, thread: int) -> Iterator[int]:
        for _ in range(_GENERATIONS_MAX):
            if (process := self.process(thread)) is None:
                return
            yield process.pid
            thread = process.parent

    def process_group(self, thread: int) -> int:
        """Returns a thread's process group, or 0 if that is hidden or the thread is gone."""
        try:
            return os.getpgid(thread) if thread else 0
        except ProcessLookupError:
            return 0

    def is_contained(self, thread: int) -> bool | None:
        """Whether a thread is in a PID namespace below the daemon's, as in a container."""
        match = _NAMESPACE_PIDS.search(self._status(thread))
        return None if match is None else len(match[1].split()) > 1

    def is_thread_of(self, thread: int, pid: int) -> bool | None:
        return os.path.exists(f"/proc/{pid}/task/{thread}") if thread and abilities().has_proc else None

    def is_alive(self, thread: int) -> bool | None:
        return os.path.exists(f"/proc/{thread}") if thread and abilities().has_proc else None

    def has_ended(self, pid: int) -> bool:
        """Whether a process is hidden, gone or a zombie."""
        status = self._status(pid)
        return not status or b"\nState:\tZ" in status

    def runs(self, thread: int, program: bytes) -> bool | None:
        """Whether a thread has the name of that program, of which the kernel keeps 15 bytes."""
        return None if (process := self.process(thread)) is None else process.name == program[:15]

    # The next four answer only for a process with one thread. A second thread could be in a page fault on the
    # mount, and reading `cmdline` or `environ` would then wait for this daemon.

    def names_work_tree(self, thread: int) -> bool | None:
        """Whether a waiting git was given a work tree."""
        if b"\nThreads:\t1\n" in self._status(thread):
            with suppress(OSError):
                return any(
                    start in b"\0" + _read(f"{thread}/{name}", is_long=True)
                    for name, start in (("cmdline", b"\0--work-tree"), ("environ", b"\0GIT_WORK_TREE="))
                )
        return None

    def has_option(self, thread: int, option: bytes) -> bool | None:
        """Whether a waiting git was given a long option."""
        if b"\nThreads:\t1\n" in self._status(thread):
            with suppress(OSError):
                words = _read(f"{thread}/cmdline", is_long=True).split(b"\0")
                return any(word.partition(b"=")[0] == option for word in words)
        return None

    def has_variable(self, thread: int, assignment: bytes) -> bool | None:
        """Whether a waiting git was started with NAME=VALUE."""
        if b"\nThreads:\t1\n" in self._status(thread):
            with suppress(OSError):
                return assignment in _read(f"{thread}/environ", is_long=True).split(b"\0")
        return None

    def git_command(self, thread: int) -> bytes | None:
        """Returns the subcommand of a waiting git."""
        if b"\nThreads:\t1\n" not in self._status(thread):
            return None
        with suppress(OSError):
            words = iter(_read(f"{thread}/cmdline", is_long=True).split(b"\0")[1:])
            for word in words:
                if word in _GIT_OPTIONS_WITH_VALUE:
                    next(words, None)
                elif not word.startswith(b"-"):
                    return word
        return None

    def working_device(self, thread: int) -> int | None:
        """Returns the device number of a waiting thread's working directory."""
        if thread and abilities().has_proc:
            with suppress(OSError):
                _, major, minor = _inode_and_device(f"/proc/{thread}/cwd")
                return os.makedev(major, minor)
        return None

    def groups(self, thread: int) -> tuple[int, ...] | None:
        """Returns a thread's supplementary groups."""
        match = _GROUPS.search(self._status(thread))
        return None if match is None else tuple(map(int, match[1].split()))

    def is_capable(self, thread: int, any_of: int, uid: int, gid: int) -> bool | None:
        """Whether a thread has one of these capabilities for a file of these owners.

        Anybody can have all capabilities in a user namespace, but they count only for the ids that it maps.
        """
        if (held := _capabilities(self._status(thread))) is None:
            return None
        return bool(held & any_of) and _maps(thread, "uid_map", uid) and _maps(thread, "gid_map", gid)

    def pending_signals(self, thread: int) -> tuple[set[int], set[int]] | None:
        """Returns the signals that a thread is about to get, and those of them that will end it."""
        if (match := _SIGNALS.search(self._status(thread))) is None:
            return None
        of_thread, shared, blocked, ignored, caught = (int(mask, 16) for mask in match.groups())
        pending = (of_thread | shared) & ~(blocked | ignored)
        return _numbers(pending), _numbers(pending & ~(caught | _NOT_FATAL))

    def is_killed(self, thread: int) -> bool | None:
        """Whether a waiting thread closes its files because a signal ends its process.

        SIGPIPE is the usual end of a pipeline's commands, and does not count.

        A signal that ends a process at once stays pending, which anybody may see. One that dumps core, or
        that was blocked, shows only in the exit code, which is 0 unless the daemon may trace the process.
        """
        process = self.process(thread)
        if process is None:
            return None
        if not process.is_exiting:
            return False
        signals = set[int]()
        if match := _SIGNALS.search(self._status(thread)):
            of_thread, shared, blocked, ignored, caught = (int(mask, 16) for mask in match.groups())
            of_thread &= ~(1 << signal.SIGKILL - 1)  # by which exit(2) ends the other threads
            signals = _numbers((of_thread | shared) & ~(blocked | ignored | caught | _NOT_FATAL))
        signals.add((self.exit_status(thread) or 0) & 0x7F)  # the low bits are the signal, or 0
        return bool(signals - {0, signal.SIGPIPE})

    def exit_status(self, thread: int) -> int | None:
        """Returns the status of a waiting thread that `is_exiting`, in the form of wait(2)."""
        with suppress(OSError, IndexError):
            # Without the right to trace the process, `stat` shows 0. This read then fails, and gives None.
            os.readlink(f"/proc/{thread}/cwd")
            fields_after_name = _read(f"{thread}/stat").rpartition(b")")[2].split()
            return int(fields_after_name[49])  # exit_code, field 52 in proc(5)
        return None

    def is_only_looking(self, thread: int) -> bool | None:
        """Whether a waiting thread is in a system call for which the kernel would have used a cached name.

        It would not for a call that fails if the name exists, such as open(2) with O_EXCL.
        """
        if (call := self._system_call(thread)) is None:
            return None
        number, flags = call
        return not flags & os.O_EXCL if number in _OPEN_CALLS else number in _LOOKING_CALLS

    def is_about_to_create(self, thread: int) -> bool | None:
        """Whether a waiting thread looks up the last name of open(2) with O_EXCL, so that a CREATE follows
        the answer ENOENT. Only its kernel stack tells that name from the others, and only root may read that.
        """
        if (call := self._system_call(thread)) is None:
            return None
        _, flags = call
        if flags & _EXCLUSIVE != _EXCLUSIVE:
            return False
        try:
            return _LAST_NAME_OF_OPEN in _read(f"{thread}/stack")
        except OSError:
            return None

    def wanted_access(self, thread: int) -> int | None:
        """Returns the permission bits that a waiting thread's system call needs on its file.

        They are known only for open(2) and stat(2).
        """
        number, flags = self._system_call(thread) or (-1, 0)
        if number in _OPEN_CALLS:
            return os.R_OK | (os.W_OK if flags & (os.O_ACCMODE | os.O_CREAT | os.O_TRUNC) else 0)
        return 0 if number in _STAT_CALLS else None

    def is_renaming(self, thread: int) -> bool | None:
        """Whether a waiting thread is in rename(2)."""
        return None if (call := self._system_call(thread)) is None else call[0] in _RENAME_CALLS

    def is_changing_owner(self, thread: int) -> bool | None:
        """Whether a waiting thread is in chown(2)."""
        return None if (call := self._system_call(thread)) is None else call[0] in _CHOWN_CALLS

    def current_call(self, thread: int) -> Hashable | None:
        """Returns a value that is the same for all requests of a waiting thread's system call.

        It is None if the call is unknown, and for open(2) with O_PATH, whose GETATTR comes in a later call.
        """
        call = self._system_call(thread)
        return None if call is None or call[1] & os.O_PATH else call

    def _system_call(self, thread: int) -> tuple[int, int] | None:
        """Returns the number of a waiting thread's system call, and its flags if it is open(2)."""
        for _ in range(_RUNNING_READS_MAX if thread and abilities().has_proc else 0):
            try:
                fields = _read(f"{thread}/syscall").split()
            except OSError:
                break
            if len(fields) > 1:  # else it reads "running"
                number = int(fields[0])
                flags = int(fields[_OPEN_CALLS[number]], 16) if number in _OPEN_CALLS else 0
                return number, flags
            os.sched_yield()
        return None

    async def writers(self, search: Search) -> list[str] | None:
        """Runs a search. Only a daemon can (`daemon/mount/callers.py`)."""
        return None

    async def openers(self, inode: int, device: int | None) -> list[int]:
        """Returns the processes that are known to have a file open. Only a daemon can search for them."""
        return []

    # --- for the timer of a draft ---

    def held_up(self, threads: Iterable[int], inode: int) -> list[int]:
        """Returns those of the threads that wait for the mount's work, other than on `inode`. Only a daemon
        knows them (`daemon/mount/callers.py`).
        """
        return []

    def threads_below(self, processes: Iterable[int]) -> Iterator[int]:
        """Yields the threads of processes and of their descendants, but only so many as is quick."""
        queue = [process for process in processes if process and abilities().has_proc]
        reads_left = _SHORT_READS_MAX
        for process in queue:
            with suppress(OSError):  # it has ended, or /proc hides it
                for thread in os.listdir(f"/proc/{process}/task"):
                    yield int(thread)
                    reads_left -= 1
                    if not reads_left:
                        return
                    children = map(int, _read(f"{process}/task/{thread}/children").split())
                    queue += [child for child in children if child not in queue]

    def waits_for_file(self, thread: int) -> bool:
        """Whether a thread is known to wait for some FUSE daemon, or for a page of some file."""
        with suppress(OSError):
            return bool(_FILE_WAIT.search(_read(f"{thread}/wchan")))
        return False

    def is_runnable(self, thread: int) -> bool:
        return b"\nState:\tR" in self._status(thread)

    def cpu_s(self, thread: int) -> float:
        """Returns the time for which a thread has run, or 0 if that is unknown."""
        with suppress(OSError, IndexError):
            return int(_read(f"{thread}/schedstat").split()[0]) / 1e9
        return 0.0

    # --- for the audit trail ---

    def command_name(self, pid: int) -> str:
        """Returns the command name of a process, with invalid UTF-8 escaped; "" if it is unknown."""
        return self._read_kept(pid, "comm").removesuffix(b"\n").decode(errors="backslashreplace")

    def login_uid(self, pid: int) -> int | None:
        """Returns the user who has logged in, which sudo and su leave as it is."""
        text = self._read_kept(pid, "loginuid") if pid else b""
        return int(text) if text.isdigit() and int(text) != _NO_LOGIN else None

    def _read_kept(self, pid: int, name: str) -> bytes:
        """Returns a file of a process, or b"".

        The file stays open: it never refers to a later process with that pid, and is read much faster.
        """
        for _ in range(2 if abilities().has_proc else 0):
            descriptor = self._kept.get((pid, name))
            try:
                if descriptor is None:
                    descriptor = self._kept[pid, name] = os.open(f"/proc/{pid}/{name}", os.O_RDONLY)
                    if len(self._kept) > _FILES_KEPT:
                        os.close(self._kept.popitem(last=False)[1])
                data = os.pread(descriptor, _BLOCK_BYTES, 0)
                return data if len(data) < _BLOCK_BYTES else _read(f"{pid}/{name}")
            except OSError:  # it has ended; another one may have its number by now
                if descriptor is None:
                    break
                os.close(self._kept.pop((pid, name)))
        return b""


CALLERS: Final = Callers()


def _maps(thread: int, name: str, id_: int) -> bool:
    """Whether a thread's user namespace maps one of our ids. Our own map shows those of the parent."""
    text = _read(f"{thread}/{name}")
    ranges = (map(int, line.split()) for line in text.splitlines())
    return text == _read(f"self/{name}") or any(first <= id_ < first + count for _, first, count in ranges)


def same_process(thread: int, other: int) -> bool:
    """Whether two threads are known to belong to one process."""
    return bool(CALLERS.same_process(thread, other))


class Search(NamedTuple):
    """A search for the descriptors by which `processes` can write a file of the mount.

    The kernel does not mark the last close(2) of a file, so this has to show whether one was the last.
    """

    inode: int
    device: int | None  # the mount's minor device number
    processes: tuple[int, ...]
    waiting: int = 0  # a process that has a waiting thread, or 0
    is_for_close: bool = False  # it includes the descendants, and ends at the first descriptor
    ignored: Collection[str] = ()  # the numbers of descriptors that do not count
    # A descendant's descriptor with O_CLOEXEC does not count: fork(2) has copied it, but not on purpose.
    skips_copies: bool = False
    only: Collection[str] = ()  # if not empty, it looks only at the descriptors with these numbers

    def run(self, *, is_short: bool = False) -> list[str]:
        """Returns the numbers of the descriptors. Raises OSError if /proc does not show them.

        With `is_short`, it raises BlockingIOError before it would take long or read what may block.
        """
        queue = list(self.processes)
        writable = []
        reads_left = _SHORT_READS_MAX if is_short else _READS_MAX

        def names(path: str) -> list[str]:
            nonlocal reads_left
            with suppress(FileNotFoundError, ProcessLookupError):
                listed = os.listdir(f"/proc/{path}")
                reads_left -= len(listed)
                if reads_left < 0:
                    raise BlockingIOError("too many file descriptors and threads to inspect")
                return listed
            return []

        for process in queue:
            if is_short and process != self.waiting:
                raise BlockingIOError("this process may be in execve(2)")
            # The descriptor 0 comes last, since it is seldom one for writing.
            numbers = self.only or sorted(names(f"{process}/fd"), key="0".__eq__)
            for number, flags in self._descriptors(process, numbers):
                is_copy = flags & os.O_CLOEXEC and process not in self.processes
                if not (is_copy and self.skips_copies):
                    writable.append(number)
                    if self.is_for_close:
                        return writable
            if self.is_for_close and not abilities().sees_children:
                raise OSError("this kernel does not list the children of a process")
            for thread in names(f"{process}/task") if self.is_for_close else ():
                children = map(int, _read(f"{process}/task/{thread}/children", is_long=True).split())
                queue += [child for child in children if child not in self.processes]
        return writable

    def openers(self) -> list[int]:
        """Returns all processes that have the file open, as far as /proc shows them."""
        found = []
        for process in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError):  # it has ended, or is hidden
                numbers = os.listdir(f"/proc/{process}/fd")
                if any(self._descriptors(process, numbers, includes_readers=True)):
                    found.append(process)
        return found

    def _descriptors(
        self, process: int, numbers: Collection[str], *, includes_readers: bool = False
    ) -> Iterator[tuple[str, int]]:
        for number in numbers:
            link = f"/proc/{process}/fd/{number}"
            with suppress(FileNotFoundError, ProcessLookupError):  # it has been closed
                if number in self.ignored or not os.readlink(link).startswith("/"):  # such as epoll's
                    continue
                info = _DESCRIPTOR.search(_read(f"{process}/fdinfo/{number}"))
                if info is None:
                    continue
                flags = int(info[1], 8)
                inode = int(info[2] or 0)  # 0 if the kernel does not show it
                is_wanted = includes_readers or flags & os.O_ACCMODE
                if is_wanted and inode in (0, self.inode) and self._is_at(link):
                    yield number, flags

    def _is_at(self, link: str) -> bool:
        inode, major, minor = _inode_and_device(link)
        return inode == self.inode and (self.device is None or (major, minor) == (0, self.device))


def _inode_and_device(link: str) -> tuple[int, int, int]:
    """Returns a file's inode, and the major and minor number of its device.

    It sends no request to a FUSE daemon. It would to a server of NFS, so it is only for likely files.
    """
    result = ctypes.create_string_buffer(_STATX.size)
    if _libc.statx(_AT_FDCWD, link.encode(), _AT_STATX_DONT_SYNC, _STATX_INO, result):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return _STATX.unpack(result.raw)


def _numbers(mask: int) -> set[int]:
    return {bit + 1 for bit in range(mask.bit_length()) if mask >> bit & 1}


def _read(path: str, *, is_long: bool = False) -> bytes:
    """Returns a file of /proc; nothing if its process or descriptor is gone."""
    try:
        descriptor = os.open(f"/proc/{path}", os.O_RDONLY)
        try:
            data = os.read(descriptor, _BLOCK_BYTES)
            if (is_long and data) or len(data) == _BLOCK_BYTES:
                data += b"".join(iter(lambda: os.read(descriptor, _BLOCK_BYTES), b""))
            return data
        finally:
            os.close(descriptor)
    except FileNotFoundError, ProcessLookupError:
        return b""


def main() -> None:
    """Runs the daemon's searches one at a time, and answers None for one that has failed.

    A request has the name of a method of `Search`, and that search's fields.
    """
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    with suppress(EOFError, ConnectionError):
        while True:
            method, fields = marshal.load(sys.stdin.buffer)
            found = None
            with suppress(OSError):
                found = getattr(Search(*fields), method)()
            answer = marshal.dumps(found)
            sys.stdout.buffer.write(len(answer).to_bytes(LENGTH_BYTES) + answer)
            sys.stdout.buffer.flush()
