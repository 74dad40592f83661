"""SIGPIPE ends `aspen` only if its output is what broke (`test_kv.py` has that case)."""

import subprocess
import sys

from tests.support.waiting import DEADLINE_S

PROGRAM = """
import socket
from aspenfs.cli import aspen

def command(prog_name):
    ours, theirs = socket.socketpair()
    theirs.close()
    try:
        ours.send(b"as aspen join does after a reset")
    except BrokenPipeError:
        print("reported")

aspen.aspen = command
aspen.main()
"""


def test_a_connection_that_was_reset_is_an_error_and_no_signal():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert (done.returncode, done.stdout) == (0, b"reported\n")
