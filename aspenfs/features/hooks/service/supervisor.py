"""The supervisor process between the daemon and the program of a hook. It imports little, to start quickly.

    supervisor LINE TIMEOUT_S UID GID GROUPS PROGRAM [ARGUMENT...]

LINE is the descriptor of a socket to the daemon. The supervisor ends the program's process group when the
program exits. At the timeout, or when LINE is closed, it also ends the descendants that have left that group.
So a killed or stopped daemon leaves no program behind. It writes the error, or "ok", to LINE.
"""

import os
import signal
import sys
from contextlib import suppress
from functools import partial

from aspenfs.host.processes import descendants
from aspenfs.host.processes.supervisor import GRACE_S, Exited, Supervisor

OK = "ok"


def _before_exec(supervisor: int) -> None:
    descendants.die_with_parent(supervisor)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the daemon's processes block some


def _watch(
    supervisor: Supervisor, timeout_s: float, uid: int, gid: int, groups: list[int], command: list[str]
) -> str:
    with suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("0")  # the daemon's protection is not for its hooks
    switches_user = os.geteuid() == 0
    try:
        pid = supervisor.start(
            command,
            process_group=0,
            umask=0o022,
            user=uid if switches_user else None,
            group=gid if switches_user else None,
            extra_groups=groups if switches_user else None,
            preexec_fn=partial(_before_exec, os.getpid()),
        )
    except OSError as error:
        return f"cannot start {command[0]}: {error.strerror}"
    if not isinstance(event := next(supervisor.events(timeout_s=timeout_s), None), Exited):
        supervisor.end(GRACE_S)
    for number in (signal.SIGTERM, signal.SIGKILL):
        descendants.send([-pid], number)  # its group
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if event is None:
        return f"killed after the timeout of {timeout_s:g} s"
    return OK if not code else f"exit code {code}" if code > 0 else f"killed by signal {-code}"


def main() -> None:
    line, timeout_s, uid, gid, groups, *command = sys.argv[1:]
    with Supervisor(int(line)) as supervisor:
        verdict = _watch(
            supervisor, float(timeout_s), int(uid), int(gid), [*map(int, groups.split())], command
        )
    with suppress(OSError):
        os.write(int(line), os.fsencode(verdict))


if __name__ == "__main__":
    main()
