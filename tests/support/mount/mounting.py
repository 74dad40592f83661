"""A real aspenfs mount for tests: `mount.aspen`, a daemon, a mountpoint; and its end, whatever happens.

A process that waits on a hung FUSE mount cannot be interrupted, not even by SIGKILL. So every mount has a
watchdog thread: past the deadline it aborts the connection, which ends all waits with ENOTCONN.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path

from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.features.access.service.keyholder import swap
from aspenfs.fuse import mounts
from aspenfs.host.mountpoint import set_immutable
from aspenfs.host.state_directory.paths import StateDirectory, users_socket
from tests.support.mount.forking import forked
from tests.support.mount.forking.confinement import outer_pid
from tests.support.waiting import DEADLINE_S, wait_for

DYING_S = 5.0  # for a killed daemon to end by itself
ROOT = Path(__file__).parents[3]
BIN = Path(sys.executable).parent
# `tools/stress kernel`. There /proc/PID has no `syscall`, and its `wchan` names arbitrary functions.
IS_UML = "User Mode Linux" in Path("/proc/cpuinfo").read_text()
SETUP_OPTIONS = "acl,inotify"  # those of `aspen setup` that change how the mount is served
ADDED_OPTIONS = os.environ.get("ASPEN_TEST_OPTIONS", "")  # every member gets them, before its test's own


def joined_options(*options: str) -> str:
    return ",".join(filter(None, options))


class Mount:
    """A state directory and a mountpoint of their own; `start` and `stop` as often as wanted."""

    def __init__(self, options: str = "", *, deadline_s: float = 290.0) -> None:
        self.base = Path(tempfile.mkdtemp(prefix="aspen-test-"))
        self.base.chmod(0o755)  # other users go through it to the mountpoint
        self.mountpoint, self.state = self.base / "mnt", self.base / "state"
        self.mountpoint.mkdir()
        self.options = options
        self.pid = 0
        self.environment = {
            "ASPEN_STATE_DIR": str(self.state),
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "PYTHONSAFEPATH": "1",  # the code of PYTHONPATH, also where this directory has another
        }
        self.deadline_s = deadline_s
        self._watchdog: threading.Timer | None = None
        self.log_seen = 0

    # --- life ---

    def start(self, options: str | None = None, spec: str = "demo") -> Mount:
        """Mounts; returns when the mount answers."""
        own = self.options if options is None else options
        chosen = joined_options("create", f"state_dir={self.state}", ADDED_OPTIONS, own)
        command = [sys.executable, "-m", "aspenfs.cli.mount", spec, str(self.mountpoint), "-o", chosen]
        environment = {**os.environ, **self.environment}
        done = subprocess.run(
            forked(command, environment),
            env=environment,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"mount.aspen: exit {done.returncode}: {done.stdout}{done.stderr}")
        self.pid = read_pid(self.state / "daemon.pid")
        self.extend()
        assert self.is_mounted()
        return self

    def rest(self) -> None:
        """Nobody uses the mount for now: no deadline."""
        if self._watchdog is not None:
            self._watchdog.cancel()

    def extend(self, deadline_s: float | None = None) -> None:
        """Starts the watchdog anew; each test calls it through the fixture."""
        self.rest()
        self._watchdog = threading.Timer(deadline_s or self.deadline_s, self._abort)
        self._watchdog.daemon = True
        self._watchdog.start()

    def _abort(self) -> None:
        print(f"watchdog: {self.mountpoint} is over its deadline; aborting", file=sys.stderr)
        self.kill()
        number = self.connection()
        if number is not None:
            subprocess.run(
                ["mount", "-t", "fusectl", "none", "/sys/fs/fuse/connections"],
                check=False,
                capture_output=True,
            )
            abort = Path(f"/sys/fs/fuse/connections/{number}/abort")
            if abort.exists():
                abort.write_text("1")

    def stop(self) -> None:
        """umount, and the end of daemon and keeper; what is not accepted within 30 s is a failure."""
        keeper = find_keeper(self.state)
        subprocess.run(["umount", str(self.mountpoint)], check=True, capture_output=True, timeout=30)
        assert wait_for(lambda: not alive(self.pid), 30), "the daemon did not end after umount"
        assert wait_for(lambda: not alive(keeper), 30), "the keeper did not end after umount"
        self.pid = 0

    def kill(self) -> None:
        """SIGKILL for keeper and daemon, as on a lost host; the mount stays behind, dead."""
        self.pid = kill_with_keeper(self.state) or self.pid
        if self.pid and alive(self.pid):
            send(self.pid, signal.SIGKILL)
            assert self.has_ended()

    def restart(self, *arguments: str) -> None:
        """`aspen restart`."""
        self.aspen("restart", *arguments)
        self.pid = read_pid(self.state / "daemon.pid")

    def crash(self) -> None:
        """SIGKILL for the daemon alone; returns when its successor is ready."""
        os.kill(self.pid, signal.SIGKILL)
        self.await_successor()

    def await_successor(self) -> None:
        assert wait_for(lambda: read_pid(self.state / "daemon.pid") not in (0, self.pid), 60), self.new_log()
        kept = KeptMount.find(StateDirectory(self.state))
        assert kept is not None, self.new_log()
        assert kept.wait(), self.new_log()
        self.pid = read_pid(self.state / "daemon.pid")

    def has_ended(self) -> bool:
        """Waits for the end of a daemon that was killed. One of its threads may be about to invalidate a name
        that a program renames just then: it waits for the program, and the program for the daemon. The kernel
        ends both once the connection is aborted, as the next `mount` does."""
        if wait_for(lambda: not alive(self.pid), DYING_S):
            return True
        number = self.connection()
        if number is not None:
            mounts.abort(number)
        return wait_for(lambda: not alive(self.pid), 60)

    def close(self) -> None:
        """Leaves nothing behind: no process, no mount, no directory."""
        self.rest()
        if self.pid and alive(self.pid) and self.is_mounted():
            done = subprocess.run(
                ["umount", str(self.mountpoint)], check=False, capture_output=True, timeout=30
            )
            # Busy: a test that failed has left a file open. There is nothing to wait for.
            if done.returncode == 0:
                wait_for(lambda: not alive(self.pid), 20)
        self.kill()
        while self.is_mounted():
            subprocess.run(
                ["umount", "-l", str(self.mountpoint)], check=False, capture_output=True, timeout=30
            )
        for suffix in (".sock", ".ssh"):  # a killed daemon leaves them
            users_socket(self.state, os.geteuid()).with_suffix(suffix).unlink(missing_ok=True)
        with suppress(OSError):
            set_immutable(self.mountpoint, False)  # after `aspen serve`
        shutil.rmtree(self.base)

    # --- looking ---

    def _mountinfo(self) -> list[str]:
        wanted = str(self.mountpoint)
        lines = Path("/proc/self/mountinfo").read_text().splitlines()
        return [line for line in lines if line.split()[4] == wanted]

    def is_mounted(self) -> bool:
        return any(" - fuse.aspen " in line for line in self._mountinfo())

    def connection(self) -> int | None:
        """The number of the FUSE connection: the minor number of the mount's device."""
        for line in self._mountinfo():
            return int(line.split()[2].split(":")[1])
        return None

    def new_log(self) -> str:
        """What the daemon has logged since the last call."""
        path = self.state / "daemon.log"
        text = path.read_text(errors="replace") if path.exists() else ""
        fresh, self.log_seen = text[self.log_seen :], len(text)
        return fresh

    def assert_healthy(self) -> None:
        """The daemon lives, is mounted, and has nothing to complain about."""
        assert alive(self.pid), f"the daemon ended:\n{self.new_log()}"
        assert self.is_mounted()
        complaints = re.findall(r"^.*(?: WARNING | ERROR |Traceback).*$", self.new_log(), re.MULTILINE)
        complaints = [line for line in complaints if swap.RISK not in line]  # that is about the machine
        assert not complaints, "\n".join(complaints)

    def aspen(self, *arguments: str, stdin: bytes = b"", check: bool = True) -> bytes:
        """Runs the command line program against this mount's daemon; its standard output."""
        environment = {**os.environ, **self.environment}
        done = subprocess.run(
            forked([str(BIN / "aspen"), *arguments], environment),
            env=environment,
            input=stdin,
            capture_output=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert not check or done.returncode == 0, done.stderr.decode()
        return done.stdout


def read_pid(path: Path) -> int:
    """The process in a pid file; 0 if there is none."""
    with suppress(OSError, ValueError):
        return outer_pid(int(path.read_text()))
    return 0


def find_keeper(state: Path) -> int:
    """The pid of the keeper of a state directory; 0 if it has none. The pid files may be stale, or copies."""
    pid = read_pid(state / "keeper.pid")
    with suppress(OSError):
        lock = (state / "lock").stat()
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if os.path.samestat(descriptor.stat(), lock):
                    return pid
    with suppress(OSError):  # until its first daemon serves, it has neither that file nor the lock
        status = Path(f"/proc/{read_pid(state / 'daemon.pid')}/stat").read_text()
        parent = int(status.rsplit(")", 1)[1].split()[1])
        if Path(f"/proc/{parent}/cmdline").read_text().endswith(f"aspenfs.cli.keeper\0{state}\0"):
            return parent
    return 0


def find_tunnels(daemon: int) -> set[int]:
    """Returns the pids of a daemon's tunnels for Iroh. It has at most one."""
    command = ["pgrep", "--parent", str(daemon), "--full", "aspenfs.cluster.tunnel.process"]
    return set(map(int, subprocess.run(command, capture_output=True, check=False).stdout.split()))


def kill_keeper(state: Path) -> bool:
    """SIGKILL for the keeper of a state directory alone. Returns whether there was one."""
    if keeper := find_keeper(state):
        send(keeper, signal.SIGKILL)
        assert wait_for(lambda: not alive(keeper), 60), "the keeper does not end"
    return bool(keeper)


def kill_with_keeper(state: Path) -> int:
    """SIGKILL for the keeper of a state directory and for its daemons. Returns the pid in `daemon.pid`, whose
    process may still be ending; 0 if there is no keeper, and then nothing is killed.

    The keeper is stopped first and killed last, so neither sees the other end: the keeper would start a
    successor, and the daemon would log a warning or, in the foreground, end in order.
    """
    if not (keeper := find_keeper(state)):
        return 0
    send(keeper, signal.SIGSTOP)
    daemons = [read_pid(state / "daemon.pid")]
    with suppress(OSError):  # a successor may not have written that file yet
        daemons += map(int, Path(f"/proc/{keeper}/task/{keeper}/children").read_text().split())
    for pid in filter(None, (*daemons, keeper)):
        send(pid, signal.SIGKILL)
    assert wait_for(lambda: not alive(keeper), 60), "the keeper does not end"
    return read_pid(state / "daemon.pid") or daemons[0]


def send(pid: int, number: signal.Signals) -> None:
    """Sends a signal to a process that may have ended."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def alive(pid: int) -> bool:
    """Whether any of its threads is left. A killed process whose sync thread still waits for the disk shows
    as a zombie, but holds its files: its mount does not answer, and its locks are not free."""
    return bool(thread_states(pid) - {"Z", "X"})


def thread_states(pid: int) -> set[str]:
    """The states of its threads, as the letters of proc(5); empty if the process is gone."""
    states = set()
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(FileNotFoundError, ProcessLookupError):
                states.add(Path(f"/proc/{pid}/task/{thread}/stat").read_text().rsplit(")", 1)[1].split()[0])
    return states


def sleeps_in(pid: int, function: str) -> bool:
    """Whether one of its threads sleeps in this function of the kernel."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            if function in (thread / ("stack" if IS_UML else "wchan")).read_text():
                return True
    return False
