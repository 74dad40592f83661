"""Finds the working directories and mounts that depend on one top directory of a FUSE mount, from /proc.

The kernel reports neither to a file system (`vfs/user_roots.py`). Reading them can wait for a process that is
waiting for the daemon, so `main` is a child process. It sends no request to the mount.
"""

import os
from collections.abc import Sequence
from typing import NamedTuple

from aspenfs.host import callers


class Uses(NamedTuple):
    """`working` has the working directories at or below the directory, by thread: the inode, and whether
    getcwd(2) fails. `mounting` is a thread that has a mount at or below it, or a bind mount of it; else 0.
    """

    working: dict[int, tuple[int, bool]]
    mounting: int
    ended: set[int]


def find(device: int, name: bytes, threads: Sequence[int] | None) -> Uses:
    """Examines these threads, or with None all processes. `device` is the mount's minor number."""
    working, mounting, ended, namespaces = {}, 0, set(), set()
    for thread in map(int, filter(str.isdecimal, os.listdir("/proc"))) if threads is None else threads:
        try:
            link = f"/proc/{thread}/cwd"
            if b"/" + name in (path := os.readlink(link.encode())):
                inode, *found = callers.cached_identity(link)
                if found == [0, device]:
                    working[thread] = inode, path.endswith(b" (deleted)")
            view = os.readlink(f"/proc/{thread}/ns/mnt"), os.readlink(f"/proc/{thread}/root")
            if not mounting and view not in namespaces:
                with open(f"/proc/{thread}/mountinfo", "rb") as table:
                    mounting = thread if _has_mount(table.read(), device, name) else 0
                namespaces.add(view)
        except OSError:
            ended.add(thread)
    return Uses(working, mounting, ended)


def _has_mount(table: bytes, device: int, name: bytes) -> bool:
    mounts, tops = [line.split(b" ", 5) for line in table.split(b"\n") if line], {}
    for number, _, found, root, mountpoint, _ in mounts:
        if found == b"0:%d" % device:
            if root == b"/" + name:
                return True
            if root == b"/":
                tops[number] = os.path.join(mountpoint, name, b"")
    return any(parent in tops and (at + b"/").startswith(tops[parent]) for _, parent, _, _, at, _ in mounts)


def main() -> None:
    callers.answer_requests(lambda *request: tuple(find(*request)))
