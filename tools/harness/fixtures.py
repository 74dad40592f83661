"""Starts what a run needs: scratch directories, nodes, clusters, and the systems that we compare with.

All of it is stopped and removed when the run ends, also after Ctrl-C or SIGTERM. A run that needs it gone
earlier passes an ExitStack of its own.
"""

import compileall
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from aspenfs.client.connection import ControlClient
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import Network, free_port
from tools.harness.dispatch import CLEANUP, ROOT

DEADLINE_S = 24 * 3600  # after which a mount's watchdog aborts it


class Loopback(Network):
    """The nodes connect directly, without namespaces, bridge or proxy, as the servers of a peer do."""

    def __init__(self, nodes: int) -> None:
        self._ports = [free_port() for _ in range(nodes)]

    def listen(self, node: int) -> str:
        return f"127.0.0.1:{self._ports[node - 1]}"

    advertise = listen

    def place(self, node: int) -> list[str]:
        return []

    def cut(self, source: int, *targets: int) -> None:
        raise TypeError("loopback cannot be cut")

    def close(self, *_: int) -> None:
        """Does nothing, since there is nothing to track, mend or remove."""

    mend = started = close


class Peer(NamedTuple):
    """A running system of somebody else's."""

    path: Path  # the mountpoint of a file system; the state of any other server
    endpoints: list[str]


def scratch(parent: Path | str | None = None, stack: ExitStack = CLEANUP) -> Path:
    """Makes an empty directory, by default below `--scratch`."""
    path = Path(tempfile.mkdtemp(prefix="aspen-bench-", dir=parent)).absolute()
    stack.callback(shutil.rmtree, path, ignore_errors=True)
    return path


def new_mount(options: str = "") -> Mount:
    """Returns a single node that is not started yet."""
    return CLEANUP.enter_context(closing(Mount(options, deadline_s=DEADLINE_S)))


def new_cluster(
    nodes: int = 3,
    network: Network | None = None,
    *,
    mode: str = "wsync",
    source: Path = ROOT,
    stack: ExitStack = CLEANUP,
) -> Cluster:
    """Returns a cluster that is not started yet, by default on loopback. It runs the code below `source`."""
    if not (source / "aspenfs/fuse/libtap.so").exists():
        sys.exit(f"{source} has no built aspenfs: run its tools/check, or unpack a wheel there")
    if not (start := source / "aspenfs/cli/start.py").exists():  # the releases up to 0.2.0 have none
        start.write_text("from aspenfs.cli.aspen import main\n")
    # A release comes compiled. With PYTHONDONTWRITEBYTECODE, each start of a checkout would compile anew.
    compileall.compile_dir(source / "aspenfs", quiet=1)
    cluster = Cluster(nodes, network=network or Loopback(nodes), mode=mode, deadline_s=DEADLINE_S)
    for node in stack.enter_context(cluster):
        node.environment["PYTHONPATH"] = str(source.resolve())
    return cluster


def socket_of(mount: Mount) -> str:
    """Returns the path of a node's control socket."""
    return str(mount.state / "ctl.sock")


def connect(mount: Mount) -> ControlClient:
    """Returns a client of a node's control socket."""
    return ControlClient(socket_of(mount))


def start_peer(name: str, stack: ExitStack = CLEANUP, **variables: str) -> Peer:
    """Starts a peer by its script in tools/benchmarks/peers/, with this environment. Exits if it fails."""
    script = ROOT / "tools/benchmarks/peers" / f"{name}.sh"
    if not script.exists():
        sys.exit(f"unknown peer {name}: there is no {script}")
    path, environment = scratch(stack=stack) / name, os.environ | variables
    stack.callback(subprocess.run, [script, "down", path], env=environment, capture_output=True)
    done = subprocess.run([script, "up", path], env=environment, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"{name} did not start; docs/dev/testing.md says how to install it")
    return Peer(path, done.stdout.strip().split(","))
