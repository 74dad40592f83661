"""The supervisor's verdict on a program."""

import os
import socket
import subprocess
import sys
from typing import Any

import pytest

from aspenfs.features.hooks.service import supervisor


@pytest.mark.parametrize(
    ("command", "timeout_s", "verdict"),
    [
        (["/bin/sh", "-c", "test $(umask) = 0022"], 100, supervisor.OK),
        (["/bin/sh", "-c", "kill -KILL $$"], 100, "killed by signal 9"),
        (["/bin/sleep", "100"], 0, "killed after the timeout of 0 s"),
        (["/dev/null"], 100, "cannot start /dev/null: Permission denied"),
    ],
)
def test_the_daemon_learns_how_the_program_ended(command: Any, timeout_s: Any, verdict: Any) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        arguments = map(str, (theirs.fileno(), timeout_s, os.geteuid(), os.getegid(), "", *command))
        subprocess.run(
            [sys.executable, "-m", supervisor.__name__, *arguments],
            pass_fds=[theirs.fileno()],
            umask=0,
            check=True,
        )
        assert ours.recv(1000, socket.MSG_DONTWAIT).decode() == verdict
