"""A program behaves under `aspen run` as it does without. A local file stands for the secret."""

import os
import shlex
import signal
import socket
import struct
import subprocess
import sys
import termios
from contextlib import closing, suppress

import pytest

from tests.support.mount.mounting import BIN, alive, thread_states
from tests.support.waiting import DEADLINE_S, wait_for

IDLE = "while :; do sleep 0.1; done"
CATCHABLE = sorted(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD})
PRELUDE = """import os, signal, socket, sys
def log(*words): os.write(9, " ".join([*map(str, words), "\\n"]).encode())
def notify(text, *descriptors):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.connect(os.environ["NOTIFY_SOCKET"].replace("@", "\\0"))
        socket.send_fds(sender, [text.encode()], descriptors)
def catch(numbers):
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    log("up", os.getpid())
    while True: yield signal.sigwaitinfo(numbers).si_signo
"""


def python(code):
    return shlex.join([sys.executable, "-ISc", PRELUDE + code])


def sh(script):
    return shlex.join(["sh", "-c", script])


class Trial:
    """A caller's script, with a terminal and a NOTIFY_SOCKET. `$RUN` in it is `aspen run` with the options,
    or nothing for None. Programs log to descriptor 9.
    """

    def __init__(self, folder, script, options=""):
        folder.mkdir(exist_ok=True)
        self.secret, self._log = folder / "secret", folder / "log"
        self.secret.write_text('{"A": "1"}')
        self._log.touch()
        self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self.manager.bind("")
        self.manager.settimeout(DEADLINE_S)
        run = "" if options is None else f"{BIN}/aspen run --env {self.secret} --restart {options} --"
        address = b"@" + self.manager.getsockname()[1:]
        master, terminal = os.openpty()
        self.keyboard = os.fdopen(master, "wb", buffering=0)
        self.process = subprocess.Popen(
            ["env", "--default-signal", "setsid", "-c", "bash", "-c", f"exec 9>>log; {script}"],
            env={"PATH": os.environ["PATH"], "RUN": run, "A": "1", "NOTIFY_SOCKET": address},
            cwd=folder,
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
        )
        os.close(terminal)

    def lines(self, start=""):
        return [line.strip() for line in self._log.read_text().splitlines() if line.startswith(start)]

    def wait(self, start, count=1):
        assert wait_for(lambda: len(self.lines(start)) >= count), self.lines()
        return self.lines(start)[-1].split()[-1]

    def notification(self):
        """Returns its text, whether the main process has sent it, and the targets of its descriptors."""
        while True:
            text, ancillary, _, _ = self.manager.recvmsg(4096, 4096)
            parts, files = {kind: data for _, kind, data in ancillary}, []
            for (descriptor,) in struct.iter_unpack("i", parts.get(socket.SCM_RIGHTS, b"")):
                files.append(os.path.basename(os.readlink(f"/proc/self/fd/{descriptor}")))
                os.close(descriptor)
            if text != b"BARRIER=1":
                sender = struct.unpack("iII", parts[socket.SCM_CREDENTIALS])[0]
                return text.decode(), sender == self.process.pid, files

    def close(self):
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(ProcessLookupError):
                if os.getsid(pid) == self.process.pid:
                    os.kill(pid, signal.SIGKILL)
        self.process.wait()
        self.keyboard.close()
        self.manager.close()


def sends_each_signal(trial):
    pid = int(trial.wait("up"))
    for count, number in enumerate(CATCHABLE, 1):
        trial.process.send_signal(number)
        trial.wait("got", count)
    os.kill(pid, signal.SIGKILL)


def uses_the_terminal(trial):
    pid = int(trial.wait("up"))
    for count, key in enumerate((b"\x03", b"\x1c", b"\x1a"), 1):
        trial.keyboard.write(key)
        trial.wait("got", count)
    termios.tcsetwinsize(trial.keyboard, (30, 100))
    trial.wait("got", 4)
    trial.keyboard.close()
    trial.wait("got", 6)  # SIGHUP and SIGCONT
    os.kill(pid, signal.SIGKILL)


def suspends_and_types(trial):
    pid = int(trial.wait("up"))
    trial.keyboard.write(b"\x1a")
    trial.wait("job")
    states = thread_states(pid)
    trial.keyboard.write(b"for the shell\nfor the program\n")
    return states


def interrupts(trial):
    trial.wait("up")
    trial.keyboard.write(b"\x03")


def terminates(trial):
    trial.wait("up")
    trial.process.terminate()


def looks_for_the_rest(trial):
    trial.process.wait(DEADLINE_S)
    return alive(int(trial.wait("up")))


def receives(count):
    return lambda trial: [trial.notification() for _ in range(count)]


CATCHER = python("for number in catch(signal.valid_signals()): log('got', number)")
READER = "log('up', os.getpid()); log(input())"
LIKE_TOP = "signal.signal(signal.SIGTSTP, lambda *_: signal.raise_signal(signal.SIGSTOP)); "
JOB = "set -m; $RUN {}; echo job $(jobs -s | wc -l) >&9; read; fg"
SHOWS_PIDS = sh("echo $((LISTEN_PID - $$)) $((WATCHDOG_PID - $$)) $((SYSTEMD_EXEC_PID - $$)) >&3")
SHOWS_SIGNALS = "grep ^Sig[BI] /proc/self/status >&9"
NOTIFIES = "notify('READY=1\\nSTATUS=a=b'); notify('FDSTORE=1', 9); notify('X_OWN=1'); notify('STOPPING=1')"
WITH_BARRIER = """r, w = os.pipe(); notify("READY=1"); notify("BARRIER=1", w); os.close(w); os.read(r, 1)
notify("ERRNO=1"); input()"""
CASES = {
    "exit code": (f"exec $RUN {sh('exit 143')}", None),
    "crash": (f"ulimit -c 0; exec $RUN {sh('kill -SEGV $$')}", None),
    "death by a signal": (f"exec $RUN {python(READER)}", terminates),
    "every signal": (f"exec $RUN {CATCHER}", sends_each_signal),
    "ignored and blocked": (
        f"env --ignore-signal=HUP,INT,CHLD --block-signal=USR1 $RUN {SHOWS_SIGNALS}",
        None,
    ),
    "IgnoreSIGPIPE": (f"trap '' PIPE; SYSTEMD_EXEC_PID=$$ exec $RUN {SHOWS_SIGNALS}", None),
    "environment": ("$RUN env -u _ -u RUN -u PWD -u NOTIFY_SOCKET | sort >&9", None),
    "descriptors": ("$RUN ls /proc/self/fd >&9 5</dev/null <&-", None),
    "keys, size and hangup": (f"exec $RUN {CATCHER}", uses_the_terminal),
    "Ctrl-Z and fg": (JOB.format(python(READER)), suspends_and_types),
    "a handled Ctrl-Z": (JOB.format(python(LIKE_TOP + READER)), suspends_and_types),
    "a group of its own": (f"exec $RUN timeout 999 {python('log(next(catch([2])))')}", interrupts),
    "a daemon": (f"exec nohup $RUN {sh('sleep 999 & echo up $! >&9')}", looks_for_the_rest),
    "systemd's pids": (
        f"LISTEN_PID=$$ WATCHDOG_PID=$$ SYSTEMD_EXEC_PID=$$ exec $RUN {SHOWS_PIDS} 3>&9",
        None,
    ),
    "sd_notify": (f"exec $RUN {python(NOTIFIES)}", receives(4)),
    "a helper's sd_notify": (
        f"exec $RUN {sh(python(WITH_BARRIER) + '; exit 3')}",
        lambda trial: (receives(2)(trial), trial.manager.close(), trial.keyboard.write(b"\n")),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_program_does_the_same_with_and_without_the_command(tmp_path, case):
    def outcome(name, options):
        script, act = CASES[case]
        with closing(Trial(tmp_path / name, script, options)) as trial:
            seen, code = act and act(trial), trial.process.wait(DEADLINE_S)
            assert code not in (1, 2, 125, 126, 127), trial.lines()
            return seen, code, [line for line in trial.lines() if not line.startswith("up")]

    assert outcome("without", None) == outcome("with", "")


@pytest.mark.parametrize(("caller", "options"), [("", "--grace 1h"), ("SYSTEMD_EXEC_PID=$$", "--grace 0")])
def test_a_stop_waits_for_a_server_behind_a_script(tmp_path, caller, options):
    server = python("log('got', next(catch([15]))); log(input())")
    with closing(Trial(tmp_path, f"{caller} exec $RUN {sh(server + '; true')}", options)) as trial:
        terminates(trial)
        trial.wait("got")
        trial.keyboard.write(b"saved\n")
        assert (trial.process.wait(DEADLINE_S), trial.lines()[1:]) == (-signal.SIGTERM, ["got 15", "saved"])


def test_neither_a_thread_dump_nor_a_scripts_kill_0_counts_as_a_stop(tmp_path):
    script = f"trap 'echo dump' QUIT; trap 'trap - TERM; kill 0' TERM; echo up $A; {IDLE}"
    with closing(Trial(tmp_path, f"exec $RUN {sh(script)} >&9", "--grace 3s")) as trial:
        trial.wait("up 1")
        trial.process.send_signal(signal.SIGQUIT)
        trial.wait("dump")
        trial.secret.write_text('{"A": "2"}')
        trial.wait("up 2")


def test_a_change_does_not_revive_a_program_that_is_stopping(tmp_path):
    with closing(Trial(tmp_path, f"exec $RUN {CATCHER} 2>&9", "--grace 0")) as trial:
        terminates(trial)
        trial.secret.write_text('{"A": "2"}')
        trial.wait("aspen: the program may be about to stop")
        assert len(trial.lines("up")) == 1


def test_systemd_sees_no_restart_and_no_other_main_process(tmp_path):
    server = """
if pid := os.fork():
    sys.exit(notify(f"MAINPID={pid}\\nREADY=1"))
next(catch([15])); notify("STOPPING=1"); input(); sys.exit(7)"""
    with closing(Trial(tmp_path, f"WATCHDOG_USEC=400000 exec $RUN {python(server)}", "--grace 1h")) as trial:
        assert trial.notification()[0] == "READY=1"
        with (
            open(f"/proc/{trial.wait('up')}/environ") as file,
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other,
        ):
            other.sendto(b"STATUS=foreign", "\0" + file.read().split("NOTIFY_SOCKET=@")[1].split("\0")[0])
        trial.secret.write_text('{"A": "2"}')
        assert receives(3)(trial) == [("WATCHDOG=1", True, [])] * 3
        trial.keyboard.write(b"\n\n")
        assert set(iter(lambda: trial.notification()[0], "READY=1")) == {"WATCHDOG=1"}
        trial.wait("up", 2)
        trial.process.terminate()
        assert (trial.notification(), trial.process.wait(DEADLINE_S)) == (("STOPPING=1", True, []), 7)
