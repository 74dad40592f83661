"""Finds the process that serves etcd's API for a mount."""

from pathlib import Path


def server_pid(mount):
    children = [
        pid for task in Path(f"/proc/{mount.pid}/task").glob("*/children") for pid in task.read_text().split()
    ]
    return next(int(pid) for pid in children if "etcd.service" in Path(f"/proc/{pid}/cmdline").read_text())
