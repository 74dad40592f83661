"""Adds delay and loss to a host's link with vde's wirefilter, which needs no netem in the kernel."""

import shutil
import subprocess
import sys
from pathlib import Path
from socket import AF_UNIX, socket

from tests.support.mount.networks import HostNetwork
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import scratch


def require_wirefilter() -> None:
    if not (shutil.which("vde_switch") and shutil.which("wirefilter")):
        sys.exit("install vde-switch and vde-wirefilter")


class Wirefilter:
    """Passes all packets between one host and the bridge, from now until the run ends."""

    def __init__(self, network: HostNetwork, node: int) -> None:
        self._place = network.bridge.place
        near, far, side = f"near{node}", f"far{node}", f"side{node}"
        steps = [
            f"tuntap add {near} mode tap",
            f"tuntap add {far} mode tap",
            f"link add {side} type bridge",
            f"link set {near} master {side} up",
            f"link set {far} master bridge up",
            f"link set {side} up",
        ]
        network.bridge.run("ip", "-batch", "-", stdin="\n".join(steps))
        directory = scratch()
        hub, self._console = directory / "hub", directory / "console"
        self._spawn(hub / "ctl", "vde_switch", "--hub", "--tap", near, "--sock", str(hub))
        self._spawn(self._console, "wirefilter", "-v", f"{hub}:tap://{far}", "--mgmt", str(self._console))
        network.bridge.run("ip", "link", "set", f"port{node}", "master", side)

    def _spawn(self, ready: Path, *command: str) -> None:
        process = subprocess.Popen([*self._place, *command], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        CLEANUP.enter_context(process)
        CLEANUP.callback(process.kill)
        assert wait_for(ready.exists, 30), f"{command[0]} did not start"

    def shape(self, delay_ms: float, loss_percent: float = 0) -> None:
        """Sets the delay and the loss of each direction."""
        with socket(AF_UNIX) as console:
            console.settimeout(30)
            console.connect(str(self._console))
            for line in (f"delay {delay_ms}\n", f"loss {loss_percent}\n"):
                console.sendall(line.encode())
                answer = b""
                while b"1000 Success" not in answer:
                    answer += console.recv(4096) or sys.exit("wirefilter has ended")
