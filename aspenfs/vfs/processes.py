"""Relates the thread ids that the kernel reports for system calls to their processes and calls."""

import os
import re
from pathlib import Path
from typing import Final

_STACK_READS_MAX: Final = 20  # a thread shows no stack until it has left its CPU, which takes microseconds
# By architecture: the numbers of stat(2), access(2), readlink(2), chdir(2), execve(2) and their variants, and
# those of open(2) with the place of its flags. None of them makes a name in a 32-bit process.
_GENERIC_CALLS: Final = {48, 49, 78, 79, 221, 291, 439}, {56: 3}
_LOOKING_CALLS, _OPEN_CALLS = {
    "x86_64": ({4, 6, 21, 59, 80, 89, 262, 267, 269, 332, 439}, {2: 2, 257: 3}),
    "aarch64": _GENERIC_CALLS,
    "riscv64": _GENERIC_CALLS,
}.get(os.uname().machine, (set[int](), dict[int, int]()))


def same_process(thread: int, other: int) -> bool:
    """Whether two thread ids belong to the same process. Different ids match only while /proc shows both
    threads.
    """
    return thread == other or _process_of(thread) == _process_of(other) != 0


def is_making_name(thread: int) -> bool:
    """Whether a thread waits for the LOOKUP of the name that its mkdir(2), mknod(2), symlink(2), link(2) or
    bind(2) is about to make (`filename_create` in fs/namei.c). The request does not show that; the thread's
    kernel stack does, to root. Returns False if the stack cannot be read.
    """
    stack = _stack_of(thread)
    return b"filename_create" in stack and b"link_path_walk" not in stack


def is_passing_through(thread: int) -> bool:
    """Whether a thread waits for the LOOKUP of a name that is not the last of its path, for which every call
    would have used a cached one. Returns False if the stack cannot be read.
    """
    return b"link_path_walk" in _stack_of(thread)


def is_revalidating(thread: int) -> bool:
    """Whether a thread waits for the LOOKUP of a name whose entry the kernel still had. Returns False if the
    stack cannot be read.
    """
    return b"fuse_dentry_revalidate" in _stack_of(thread)


def _stack_of(thread: int) -> bytes:
    for _ in range(_STACK_READS_MAX):
        try:
            stack = Path(f"/proc/{thread}/stack").read_bytes()
        except OSError:
            break
        if b"fuse_" in stack:
            return stack
        os.sched_yield()
    return b""


def is_only_looking(thread: int) -> bool:
    """Whether a thread waits in a system call for which the kernel would have used a cached name. It would
    not for one that fails if the name exists. Returns False unless this process may trace the thread.
    """
    for _ in range(_STACK_READS_MAX):
        try:
            with open(f"/proc/{thread}/syscall", "rb", buffering=0) as file:
                fields = file.read(256).split()
        except OSError:
            break
        if len(fields) > 1:  # otherwise it is still running
            if (number := int(fields[0])) in _OPEN_CALLS:
                return not int(fields[_OPEN_CALLS[number]], 16) & os.O_EXCL
            return number in _LOOKING_CALLS
        os.sched_yield()
    return False


def _process_of(thread: int) -> int:
    try:
        status = Path(f"/proc/{thread}/status").read_bytes()
    except OSError:
        return 0
    found = re.search(rb"^Tgid:\s*(\d+)$", status, re.MULTILINE)
    return int(found[1]) if found is not None else 0
