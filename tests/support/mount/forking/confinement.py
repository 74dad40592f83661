"""Runs `aspen`, `mount.aspen` and so all daemons as a container would, if ASPEN_TEST_CALLERS asks for it.

- `hidden`: in a PID namespace with its own /proc. The tests stay outside, so every caller has the pid 0.
- `untraced`: without CAP_SYS_PTRACE. The daemons see no descriptors of the tests, which have it.

Programs that a test's shell script starts are not confined. With `hidden`, a signal does not reach a command,
and the numbers in pid files are those of the namespace: read them with `mounting.read_pid`.
"""

import os
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from tests.support.machine import lacking

VARIABLE: Final = "ASPEN_TEST_CALLERS"
MODES: Final = ("hidden", "untraced")
CALLERS: Final = os.environ.get(VARIABLE) or ("untraced" if "tracing" in lacking() else "")
IS_HIDDEN: Final = CALLERS == "hidden"
assert CALLERS in ("", *MODES), f"{VARIABLE} must be one of {MODES}"


def confined() -> list[str]:
    """Returns what a command begins with to be confined."""
    if IS_HIDDEN:
        return ["nsenter", f"--target={_namespace()[1]}", "--pid", "--mount"]
    must_drop = CALLERS and "tracing" not in lacking()
    return ["setpriv", "--bounding-set=-sys_ptrace", "--inh-caps=-sys_ptrace"] if must_drop else []


def outer_pid(pid: int) -> int:
    """Returns the number by which the tests know a confined process; 0 if it is hidden and has ended."""
    if not IS_HIDDEN:
        return pid
    with suppress(OSError):
        inner = f"/proc/{_namespace()[1]}/root/proc/{pid}"
        namespace = os.readlink(f"{inner}/ns/pid")
        for outer in filter(str.isdecimal, os.listdir("/proc")):
            with suppress(OSError):
                if os.readlink(f"/proc/{outer}/ns/pid") == namespace:
                    numbers = Path(f"/proc/{outer}/status").read_text().partition("\nNSpid:")[2]
                    if numbers.partition("\n")[0].split()[-1] == str(pid):
                        return int(outer)
    return 0


@cache
def _namespace() -> tuple[subprocess.Popen[bytes], int]:
    """Makes the namespace, which ends with this process. Returns its holder and its first process."""
    assert not os.path.samefile("/proc/self/ns/mnt", f"/proc/{os.getppid()}/ns/mnt"), "tests are not isolated"
    subprocess.run(["mount", "--make-rshared", "/"], check=True)  # mounts pass in both directions
    script = "mount --make-private /proc && mount -t proc proc /proc && echo && read"  # bash reaps orphans
    command = ["unshare", "--pid", "--fork", "--mount", "--propagation=unchanged", "bash", "-c", script]
    holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/")
    assert holder.stdout is not None
    assert holder.stdout.readline(), "no PID namespace can be made"
    return holder, int(Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text())
