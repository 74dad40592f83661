"""What tests give to the commands that start a node: a ticket, a state directory and a mountpoint."""

import os
import subprocess
import sys
from pathlib import Path

from aspenfs.cluster.peers.tickets import JoinTicket
from aspenfs.fuse import mounts
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemEntropy
from tests.support.waiting import DEADLINE_S

TICKET = JoinTicket(b"c" * 16, "demo", ("node1.example:7420",), b"f" * 32, b"s" * 20, 2_000_000_000).encode()
COMMAND = [sys.executable, "-m", "aspenfs.cli.mount"]


class Place:
    """A mountpoint, and a state directory that holds the cluster `demo`, never started."""

    def __init__(self, base: Path) -> None:
        self.mountpoint = base / "mnt"
        self.state = StateDirectory(base / "state")
        self.mountpoint.mkdir()
        self.state.path.mkdir()
        identity.create(self.state.path, "demo", SystemEntropy())

    def mount(
        self, *arguments: str, prefix: tuple[str, ...] = (), **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Runs mount.aspen; nothing may be mounted by it, whatever it says."""
        environ = {**os.environ, "ASPEN_STATE_DIR": str(self.state.path), **variables}
        done = subprocess.run(
            [*prefix, *COMMAND, *arguments],
            env=environ,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert mounts.find_mount(self.mountpoint) is None
        return done
