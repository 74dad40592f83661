"""A real tunnel without a daemon, each time in a network namespace of its own (`scenarios.py`)."""

import os
import subprocess
import sys

import pytest

from tests.support.mount.mounting import ROOT
from tests.support.sizes import cases

pytestmark = pytest.mark.needs("networks")


@pytest.mark.parametrize(
    "name", cases("streams", long=["closing", "failures", "killed", "idle", "relay", "strangers"])
)
def test_the_tunnel_behaves_like_a_socket(name, tmp_path) -> None:
    inside = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = [*inside, sys.executable, "-m", "tests.cluster.tunnel.scenarios", tmp_path, name]
    # The tunnel has the same stderr, so this returns only when that has ended too.
    done = subprocess.run(
        command, cwd=ROOT, env={**os.environ, "SECRET": "1"}, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    exited = "iroh: the tunnel has exited with status -9\n"
    # A killed process closes its sockets one by one, so the first attempt can still be sent to it.
    too_early = "iroh: cannot listen again yet: the tunnel for Iroh has exited\n"
    assert done.stderr in ([exited, too_early + exited] if name == "killed" else [""])
