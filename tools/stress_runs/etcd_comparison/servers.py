"""The servers, each new and on ports of loopback: a real etcd, and a mount with `etcd=`."""

import http.client
import json
import os
import shutil
import subprocess
from base64 import b64encode
from contextlib import closing, suppress
from typing import Any, NamedTuple

from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_mount, scratch
from tools.stress_runs.vault_comparison.servers import running

# Nothing else is inherited, so that no endpoint, password or proxy of the user's is used.
ENVIRONMENT = {"PATH": os.environ["PATH"], "ETCDCTL_API": "3", "LANG": "C.UTF-8"}
TIMEOUT_S = 30


def encode(request: Any) -> bytes:
    return json.dumps(request, default=lambda data: b64encode(data).decode()).encode()


class Server(NamedTuple):
    port: int

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def open(self, path: str, request: Any) -> http.client.HTTPResponse:
        """Sends a request to the JSON gateway. Closing the response closes its connection."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)
        connection.request("POST", f"/v3/{path}", encode(request), {"Connection": "close"})
        return connection.getresponse()

    def ask(self, path: str, request: Any) -> dict[str, Any]:
        """The answer, or the first one of a stream. That to a refused request has the HTTP `status` too."""
        with closing(self.open(path, request)) as response:
            text = response.readline()
        try:
            answer = json.loads(text)
        except ValueError:
            answer = {"message": text.decode(errors="replace").strip()}
        return answer if response.status == 200 else answer | {"status": response.status}

    def answers(self) -> bool:
        with suppress(OSError):
            return "header" in self.ask("kv/range", {"key": b"a"})
        return False


def etcdctl(*words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = ["etcdctl", f"--dial-timeout={TIMEOUT_S}s", f"--command-timeout={TIMEOUT_S}s", *words]
    return subprocess.run(
        command, env=ENVIRONMENT, input=stdin, capture_output=True, timeout=120, check=False
    )


def etcd(*options: str, scheme: str = "http") -> Server:
    """Starts the etcd of the PATH. With https the caller waits for it."""
    if not (shutil.which("etcd") and shutil.which("etcdctl")):
        raise SystemExit("etcd and etcdctl must be on the PATH: apt-get install etcd-server etcd-client")
    server, directory, peer = Server(free_port()), scratch(), f"http://127.0.0.1:{free_port()}"
    command = [
        "etcd",
        f"--data-dir={directory}/data",
        *(f"--{name}-client-urls={scheme}://{server.address}" for name in ("listen", "advertise")),
        *(f"--{name}-peer-urls={peer}" for name in ("listen", "initial-advertise")),
        f"--initial-cluster=default={peer}",
    ]
    CLEANUP.enter_context(running([*command, *options], ENVIRONMENT, log := directory / "log"))
    assert scheme == "https" or wait_for(server.answers, 120), f"etcd did not start:\n{log.read_text()}"
    return server


def aspenfs() -> tuple[Server, Mount]:
    server = Server(free_port())
    mount = new_mount(f"etcd={server.address}").start()
    assert wait_for(server.answers, 120), f"the mount does not serve etcd's API:\n{mount.new_log()}"
    return server, mount
