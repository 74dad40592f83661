"""Starts the node of one suite of `tools/bench wide`, and runs commands, requests and pages on it."""

import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import requests

from aspenfs.errors import AspenError
from tests.support.mount.clients import ClientHost
from tests.support.mount.clusters import Node
from tests.support.mount.mounting import SETUP_OPTIONS
from tests.support.mount.networks import free_port
from tools.harness.fixtures import DEADLINE_S, new_cluster, scratch
from tools.stress_runs.vault_comparison.servers import Server

# What a refused or late command, request or page raises.
FAILURES: Final = (AspenError, AssertionError, OSError, RuntimeError)
PROBED_KEY: Final = "kv/probe"


class Row(NamedTuple):
    """An operation to measure: a line for `Lab.sh`, or a function."""

    name: str
    job: str | Callable[[], object]
    is_needed: bool = False  # later rows depend on its effect, so it also runs when it is not selected


class Lab:
    """A single node with unsealed secrets and an HTTP address. It ends with `stack`."""

    def __init__(self, source: Path, seconds: int, stack: ExitStack) -> None:
        self._seconds = seconds
        self._stack = stack
        self.work = scratch(stack=stack)
        self.cluster = new_cluster(2, source=source, stack=stack)  # the second node waits for `join`
        self.node = self.cluster[1]
        self.hosts: list[Node] = [self.node]  # whose daemons run
        self._server = Server(free_port())
        self._address = f"127.0.0.1:{self._server.port}"
        self.node.options = f"{SETUP_OPTIONS},http={self._address}"
        self.node.environment |= {"HOME": str(self.work), "no_proxy": "127.0.0.1"}
        self.node.init()
        self._token = self._server.ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)["root_token"]
        self.forge_url = f"http://x:{self._token}@{self._address}/forge"
        self._browser = stack.enter_context(requests.Session())
        self._browser.trust_env = False
        self.sh(f"echo 1 > {PROBED_KEY}")
        self.sh("git config --global user.name me; git config --global user.email me@example.net")

    def run(self, row: Row) -> None:
        if isinstance(row.job, str):
            self.sh(row.job)
        else:
            row.job()

    def sh(self, line: str, stdin: str = "") -> None:
        """Runs a line in the mount, which is also $MOUNT. $WORK is a directory on the local disk."""
        script = f"WORK={self.work} MOUNT={self.node.mountpoint}; cd $MOUNT; exec > /dev/null; {line}"
        # Unlike the limit of `Node.run`, timeout(1) also ends the shell's children.
        command = ["timeout", str(self._seconds), "bash", "-ec", script]
        done = self.node.run(*command, timeout_s=DEADLINE_S, check=False, stdin=stdin.encode())
        if done.returncode:
            said = " ".join(done.stderr.decode(errors="replace").split())
            raise RuntimeError(f"exit {done.returncode}: {said[-200:]}")

    def python(self, program: str) -> None:
        """Runs a program in the mount, with a `client` of the measured code."""
        start = "import os\nfrom aspenfs.client import Client, Op\nclient = Client()\n"
        self.sh(f"{sys.executable} -", stdin=start + program)

    def ask(self, method: str, path: str, /, **body: Any) -> Any:
        """Sends a request to Vault's API with the root token, and returns the answer."""
        return self._server.ask(method, path, self._token, **body)

    def page(self, path: str) -> Row:
        """Returns the row for a web page. The first call signs in, which loads the code of the pages."""
        if not self._browser.cookies:
            url = f"http://{self._address}"
            form = {"token": self._token}
            self._browser.post(f"{url}/sign-in", form, headers={"origin": url}).raise_for_status()
        return Row(f"page {path}", partial(self._visit, path))

    def _visit(self, path: str) -> None:
        self._browser.get(f"http://{self._address}{path}", timeout=self._seconds).raise_for_status()

    def join(self) -> None:
        """Lets a second member join, and waits until it can list the files."""
        second = self.cluster[2]
        self.hosts.append(second)
        second.join(self.cluster.ticket())
        second.catch_up()

    def attach(self, credentials: str) -> Path:
        """Mounts a client, and returns its mountpoint."""
        host = ClientHost(1, self.cluster.network, deadline_s=DEADLINE_S)
        self._stack.enter_context(closing(host))
        host.environment["PYTHONPATH"] = self.node.environment["PYTHONPATH"]
        self.hosts.append(host)
        return host.attach(credentials).mountpoint
