"""Finds and kills all descendants of this process, also those that have left its group or session.

A process that calls `adopt` becomes the parent of its orphaned descendants, so none can escape. Supervisors
import this file at each start, so it uses only the standard library.

The portable `aspen` uses it on other systems than Linux too. Those adopt no orphans and send no signal at
a parent's death. There `find` asks ps(1), and recognises an orphan only if an earlier call has seen it.
"""

import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
lazy import subprocess

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_LOOK_S = 0.02
# Outside Linux: the pid and the start time of each living descendant that `find` has returned.
_seen: set[tuple[int, bytes]] = set()

if sys.platform == "linux":
    import ctypes

    _prctl = ctypes.CDLL(None).prctl
    _CLOCK = time.CLOCK_BOOTTIME
else:
    _CLOCK = time.CLOCK_MONOTONIC

    def _prctl(*arguments: int) -> None:
        """Does nothing, since only Linux has the call."""


def adopt() -> None:
    """Makes this process the subreaper of its orphaned descendants. It must `reap` them."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def signal_at_death_of_parent(number: int) -> None:
    """Has the kernel send signal `number` when the thread that started this process ends, if it
    still runs.
    """
    _prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def die_with_parent(parent: int) -> None:
    """Has this process killed when the thread that started it ends. Call it in a child, before exec."""
    signal_at_death_of_parent(signal.SIGKILL)
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGKILL)


def reap() -> dict[int, int]:
    """Returns the exit codes, by pid, of the children that have ended. A signal is a negative code."""
    codes = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            pid, status = ended
            codes[pid] = os.waitstatus_to_exitcode(status)
    return codes


def find(spared: Collection[int] = ()) -> list[int]:
    """Returns the living descendants, but for those in `spared` and below them.

    Parents come first: a shell whose child ends before it would start its next command.
    """
    if sys.platform != "linux":
        return _find_by_ps(spared)
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # the usual case needs no walk of /proc
        return []
    children: dict[int, list[int]] = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
            # After the command's name, field 0 is the state, 1 the parent, and 17 the number of threads.
            is_dead = fields[0] == b"Z" and fields[17] == b"1"  # a zombie may have threads that run
            if not is_dead and pid not in spared:
                children.setdefault(int(fields[1]), []).append(pid)
    return _below_this_process(children)


def remember() -> None:
    """Lets `find` recognise the present descendants once they are orphans. A subreaper needs nothing."""
    if sys.platform != "linux":
        find()


def _find_by_ps(spared: Collection[int]) -> list[int]:
    parents: dict[int, int] = {}  # of each living process, by its pid
    starts: dict[int, bytes] = {}  # the same for its start time, which tells it from a later one of that pid
    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat=", "-o", "lstart="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, process_group=0) as ps:  # out of Ctrl-C's reach
        for line in ps.communicate()[0].splitlines():
            number, parent_number, state, start = line.split(None, 3)
            if not state.startswith(b"Z") and int(number) != ps.pid:
                parents[int(number)] = int(parent_number)
                starts[int(number)] = start
    _seen.intersection_update(starts.items())
    seen_pids = {pid for pid, _ in _seen}
    children: dict[int, list[int]] = {}
    for pid, parent in parents.items():
        if pid not in spared:
            counts_as_child = pid in seen_pids and parent not in seen_pids
            children.setdefault(os.getpid() if counts_as_child else parent, []).append(pid)
    descendants = _below_this_process(children)
    _seen.update((pid, starts[pid]) for pid in descendants)
    return descendants


def _below_this_process(children: dict[int, list[int]]) -> list[int]:
    descendants = []
    unvisited = [os.getpid()]
    while unvisited:
        below = children.pop(unvisited.pop(), [])
        descendants += below
        unvisited += below
    return descendants


def includes(pid: int) -> bool:
    """Whether a process is a descendant that has not been reaped."""
    with suppress(OSError, IndexError):
        while pid > 1:
            with open(f"/proc/{pid}/stat", "rb") as file:
                pid = int(file.read().rpartition(b")")[2].split()[1])  # its parent
            if pid == os.getpid():
                return True
    return False


def start_time(pid: int) -> int | None:
    """Returns when a process has started, in ticks since the boot, or None if it has ended."""
    with suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
        state, ticks = fields[0], fields[19]
        if state != b"Z":
            return int(ticks)
    return None


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def wait(timeout_s: float, living: Callable[[], list[int]]) -> None:
    """Waits until `living` finds no process. A suspended host's time counts, as it does for a lease."""
    deadline_s = time.clock_gettime(_CLOCK) + timeout_s
    while living() and (left_s := deadline_s - time.clock_gettime(_CLOCK)) > 0:
        time.sleep(min(left_s, _LOOK_S))


def end(
    grace_s: float = 0, spared: Collection[int] = (), living: Callable[[], list[int]] | None = None
) -> None:
    """Kills all descendants except `spared`, or those that `living` finds; with `grace_s`, that long after a
    SIGTERM. It reaps nothing.
    """
    living = living or (lambda: find(spared))
    if grace_s > 0 and (left := living()):
        send(left, signal.SIGTERM)
        wait(grace_s, living)
    killed: set[int] = set()
    while True:  # some may fork meanwhile
        # A process that forks and ends during a walk of /proc hides its child from that walk, so an empty
        # result is checked once more.
        alive = living() or living()
        left = [pid for pid in alive if pid not in killed]
        if not left:
            return
        send(left, signal.SIGKILL)
        killed.update(left)
