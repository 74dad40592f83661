"""`aspen lock` when its claim fails, or has to wait."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.features.kv.cli import lock
from aspenfs.features.kv.cli.lock_runner import EXIT_LOST, LockRunner
from aspenfs.host.processes import descendants
from tests.support.waiting import DEADLINE_S, wait_for


class Scripted(LockRunner):
    """Waits behind another holder. The claim fails in the third wait."""

    def __init__(self, failure: Any) -> None:
        holder = Mock(key=b"other", value=b"ann")
        self.claim: Any = Mock(failure=None, key=b"own", spent=0, ttl_s=15, holder=holder)
        self._failures = [failure, None, None]
        super().__init__(self.claim, "the lock a")

    def _wait(self, *_: Any) -> None:
        self.claim.failure = self._failures.pop()


@pytest.mark.parametrize("wait", [lambda holding: holding.acquire(None), LockRunner.keep])
def test_a_lost_lease_has_its_own_exit_code(wait: Any) -> None:
    with pytest.raises(Failure, match="expired") as raised:
        wait(Scripted(errors.LeaseNotFound("expired")))
    assert raised.value.exit_code == EXIT_LOST


def test_a_terminal_shows_the_holder_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with pytest.raises(errors.NoSpace):
        Scripted(errors.NoSpace()).acquire(None)
    assert capsys.readouterr().err == "aspen: waiting for the lock a: it is held by ann\n"


ORPHANED = """
import os, sys
from unittest.mock import Mock
from aspenfs.features.kv.cli.lock_runner import LockRunner, Supervisor

os.getppid = lambda: 0
with LockRunner(Mock(), "the lock a") as holding:
    holding._spawn(supervisor := Supervisor(os.pipe()[0]), ["echo", "unprotected"], {})
    sys.exit(next(supervisor.events()).code)
"""


def test_a_command_does_not_start_if_the_holder_has_died_since_the_fork() -> None:
    done = subprocess.run([sys.executable, "-c", ORPHANED], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (256 - signal.SIGKILL, ""), done.stderr


def test_a_holder_without_a_command_prints_its_token_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    holding = MagicMock(acquire=lambda _: Mock(key=b"a/7", value=b"ann", create_revision=9, lease=7))
    lock._hold(holding, [], None, as_json=True)
    assert json.loads(capsys.readouterr().out) == {"key": "a/7", "value": "ann", "token": 9, "lease": 7}
    holding.keep.assert_called_once()


HOLDER = """
import sys
from unittest.mock import Mock
from aspenfs.features.kv.cli import lock_runner

lock_runner._LINGER_S = lock_runner.GRACE_S = 0.05
with lock_runner.LockRunner(Mock(failure=None, spent=0, ttl_s=600), "the lock a") as held:
    sys.exit(held.run(["sh", "-c", sys.argv[1]], {}))
"""
# Each child prints its pid once it ignores SIGTERM.
CHILD = "sh -c 'trap \"\" TERM; echo $$; exec sleep 600 >&-'"
FAMILY = f"{CHILD} & read go; (setsid {CHILD} &); read go; echo $PPID; read go; exit 7"


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.parametrize(
    ("victim", "number", "code"),
    [
        ("holder", signal.SIGKILL, -signal.SIGKILL),
        ("job", signal.SIGKILL, -signal.SIGKILL),
        ("supervisor", signal.SIGKILL, 128 + signal.SIGKILL),
        ("holder", signal.SIGTERM, 128 + signal.SIGTERM),
        ("nobody", 0, 7),
    ],
)
def test_no_child_outlives_the_holder_but_a_daemon_of_a_command_that_ends_by_itself(
    victim: str, number: int, code: int
) -> None:
    pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", HOLDER, FAMILY]
    with subprocess.Popen(command, bufsize=0, start_new_session=True, **pipes) as holder:
        assert holder.stdin
        assert holder.stdout
        pids = [int(holder.stdout.readline())]
        for _ in range(2):
            holder.stdin.write(b"\n")
            pids.append(int(holder.stdout.readline()))
        child, daemon, supervisor = pids
        try:
            if number:
                os.kill({"holder": holder.pid, "job": -holder.pid, "supervisor": supervisor}[victim], number)
            else:
                holder.stdin.write(b"\n")
            assert holder.wait(DEADLINE_S) == code
            assert wait_for(lambda: not (is_running(child) or (number and is_running(daemon))), DEADLINE_S)
            assert number or is_running(daemon)
        finally:
            descendants.send(filter(is_running, (child, daemon)), signal.SIGKILL)
