"""Runs Python scripts in the mounts of several hosts, and bounds how long a change takes to show there."""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from aspenfs.limits import SESSION_TTL_MS
from tests.support.mount.clusters import Node

KEPT_S = 1.0  # names and attributes in another host's kernel
SOON_S = 30.0  # where a kernel must be told: it takes ms, but who tells may have to wait for a processor
ORPHANS_S = SESSION_TTL_MS / 1000 + 30  # until those of a host that is gone have ended


def at_once(*work: Any) -> list[Any]:
    """Runs all at the same time; what each returned."""
    with ThreadPoolExecutor(len(work)) as pool:
        return [future.result() for future in [pool.submit(one) for one in work]]


def python(node: Node, script: str, *arguments: str, check: bool = True, timeout_s: float = 60) -> str:
    """Runs a script with `os`, `sys`, `time`, `mmap` and `fcntl` in the mount's directory `files`."""
    text = f"import fcntl, mmap, os, sys, time\nos.chdir({str(node.mountpoint)!r} + '/files')\n{script}"
    done = node.run(sys.executable, "-S", "-c", text, *arguments, check=check, timeout_s=timeout_s)
    return done.stdout.decode() + done.stderr.decode()


@contextlib.contextmanager
def holding(node: Node, script: str) -> Iterator[Any]:
    """A process in the mount that does one step of `script`, a generator `steps()`, for each call; what the
    step yields."""
    text = f"""
import fcntl, mmap, os, sys
os.chdir({str(node.mountpoint)!r} + '/files')
{script}
step = steps()
for line in sys.stdin:
    print(next(step), flush=True)
"""
    command = [*node.network.place(node.number), sys.executable, "-S", "-c", text]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd="/"
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        stdin, stdout = process.stdin, process.stdout

        def step() -> str:
            stdin.write("\n")
            stdin.flush()
            return stdout.readline().rstrip("\n")

        try:
            yield step
        finally:
            process.kill()  # not one that waits for a daemon: then the tests end its daemon first


def orphans(node: Node) -> int:
    """How many inodes have no name."""
    told = node.sh("stat -f -c '%c %d' files; find files -xdev -printf '%i\\n' | sort -u | wc -l").split()
    total, free, named = map(int, told)
    return total - free - named
