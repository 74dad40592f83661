"""Mounts a scratch directory by sshfs, with its default options, from an sshd of its own."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from tests.support.waiting import DEADLINE_S, wait_for
from tools.benchmarks.client_parts.relay import delayed
from tools.harness.fixtures import scratch

SSHD = "/usr/sbin/sshd"  # it refuses to start by a relative path
PORT = 2222  # every port is free in a new namespace


def is_installed() -> bool:
    return bool(shutil.which("sshfs") and shutil.which(SSHD))


@contextmanager
def _new_network() -> Iterator[None]:
    """Processes that start in this block share a network namespace that has only a loopback."""
    with open("/proc/thread-self/ns/net", "rb") as former:
        os.unshare(os.CLONE_NEWNET)
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            os.setns(former, os.CLONE_NEWNET)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _spawn(stack: ExitStack, command: list[str], settings: dict[str, object]) -> None:
    options = [f"-o{name}={value}" for name, value in settings.items()]
    process = stack.enter_context(subprocess.Popen([*command, *options], stdin=subprocess.DEVNULL))
    stack.callback(process.terminate)  # sshfs unmounts at this signal


def mount(stack: ExitStack, delay_ms: float) -> Path:
    """Returns the mountpoint. A round trip to the server takes `delay_ms`."""
    state = scratch(stack=stack)
    served, mountpoint, key = state / "served", state / "mount", state / "key"
    served.mkdir()
    mountpoint.mkdir()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    (state / "known_hosts").write_text(f"bench {(state / 'key.pub').read_text()}")
    Path("/run/sshd").mkdir(exist_ok=True)  # sshd needs it, and only Debian's service makes it
    of_server = {
        "ListenAddress": f"127.0.0.1:{PORT}",
        "HostKey": key,
        "AuthorizedKeysFile": state / "key.pub",
        "StrictModes": "no",  # everybody may write to /tmp
        "PidFile": "none",
        "Subsystem": "sftp internal-sftp",
    }
    of_client = {"IdentityFile": key, "UserKnownHostsFile": state / "known_hosts", "HostKeyAlias": "bench"}
    with _new_network():
        _spawn(stack, [SSHD, "-D", "-f", os.devnull], of_server)
        relay_port = int(delayed(stack, f"127.0.0.1:{PORT}", delay_ms).rpartition(":")[2])
        for port in (PORT, relay_port):
            if not wait_for(partial(_is_listening, port), DEADLINE_S):
                sys.exit("sshd or its relay did not start")
        command = ["sshfs", "-f", "-F", os.devnull, f"127.0.0.1:{served}", str(mountpoint)]
        _spawn(stack, command, of_client | {"Port": relay_port, "BatchMode": "yes"})
    if not wait_for(mountpoint.is_mount, DEADLINE_S):
        sys.exit("sshfs did not mount")
    return mountpoint
