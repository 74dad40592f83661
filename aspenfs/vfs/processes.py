"""Relates the thread ids that the kernel reports for system calls to their processes and calls."""

import os
import re
from pathlib import Path
from typing import Final

_STACK_READS_MAX: Final = 20  # a thread shows no stack until it has left its CPU, which takes microseconds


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
    for _ in range(_STACK_READS_MAX):
        try:
            stack = Path(f"/proc/{thread}/stack").read_bytes()
        except OSError:
            break
        if b"fuse_" in stack:
            return b"filename_create" in stack and b"link_path_walk" not in stack
        os.sched_yield()
    return False


def _process_of(thread: int) -> int:
    try:
        status = Path(f"/proc/{thread}/status").read_bytes()
    except OSError:
        return 0
    found = re.search(rb"^Tgid:\s*(\d+)$", status, re.MULTILINE)
    return int(found[1]) if found is not None else 0
