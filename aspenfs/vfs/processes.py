"""Relates the thread ids that the kernel reports for system calls to their processes and calls."""

import os
from pathlib import Path
from typing import Final

_STACK_READS_MAX: Final = 20  # a thread shows no stack until it has left its CPU, which takes microseconds


def is_making_name(thread: int) -> bool:
    """Whether a thread waits for the LOOKUP of the name that its mkdir(2), mknod(2), symlink(2), link(2) or
    bind(2) is about to make (`filename_create` in fs/namei.c). The request does not show that; the thread's
    kernel stack does, to root. Returns False if the stack cannot be read.
    """
    stack = _stack_of(thread)
    return b"filename_create" in stack and b"link_path_walk" not in stack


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
