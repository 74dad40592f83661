"""The supervisor process between the daemon and the program of a hook. It imports little, to start quickly.

    supervisor LINE TIMEOUT_S UID GID GROUPS PROGRAM [ARGUMENT...]

LINE is the descriptor of a socket to the daemon. The supervisor ends the program's process group when the
program exits. At the timeout, or when LINE is closed, it also ends the descendants that have left that group.
So a killed or stopped daemon leaves no program behind. It writes the error, or "ok", to LINE.
"""

import os
import select
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial

from aspenfs.host import descendants, linux

GRACE_S = 2.0  # between SIGTERM and SIGKILL
OK = "ok"


def _watch(line: int, timeout_s: float, uid: int, gid: int, groups: list[int], command: list[str]) -> str:
    with suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("0")  # the daemon's protection is not for its hooks
    switches = os.geteuid() == 0
    descendants.adopt()
    try:
        child = subprocess.Popen(
            command,
            process_group=0,
            umask=0o022,
            user=uid if switches else None,
            group=gid if switches else None,
            extra_groups=groups if switches else None,
            preexec_fn=partial(descendants.die_with_parent, os.getpid()),
        )
    except OSError as error:
        return f"cannot start {command[0]}: {error.strerror}"
    signal.signal(signal.SIGCHLD, lambda *_: _reap_orphans(child.pid))
    try:
        _reap_orphans(child.pid)
        waiting, ended = select.poll(), linux.pidfd_open(child.pid)
        waiting.register(ended, select.POLLIN)
        waiting.register(line, select.POLLIN)
        ready = dict(waiting.poll(timeout_s * 1000))
        if ended in ready:
            _signal(child.pid, signal.SIGTERM)
        else:
            descendants.end(GRACE_S)
    finally:
        _signal(child.pid, signal.SIGKILL)  # not reaped yet, so the number of the group is still its own
        child.kill()  # in case it has left the group
    code = child.wait()
    if not ready:
        return f"ended after the timeout of {timeout_s:g} s"
    return OK if not code else f"exit code {code}" if code > 0 else f"ended by signal {-code}"


def _reap_orphans(program: int) -> None:
    """Reaps exited descendants other than `program`, which might otherwise wait for ever for such a zombie to
    vanish.
    """
    peek = os.WEXITED | os.WNOHANG | os.WNOWAIT
    with suppress(ChildProcessError):
        while (ended := os.waitid(os.P_ALL, 0, peek)) is not None and ended.si_pid != program:
            os.waitpid(ended.si_pid, os.WNOHANG)


def _signal(group: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def main() -> None:
    line, timeout_s, uid, gid, groups, *command = sys.argv[1:]
    verdict = _watch(int(line), float(timeout_s), int(uid), int(gid), [*map(int, groups.split())], command)
    with suppress(OSError):
        os.write(int(line), os.fsencode(verdict))


if __name__ == "__main__":
    main()
