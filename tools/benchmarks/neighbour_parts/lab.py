"""The cluster of `tools/bench neighbours`, and the processes that use it."""

import http.client
import json
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Node
from tests.support.mount.networks import free_port
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import Loopback, new_cluster, scratch

LIGHT_UID = 65534  # nobody
BUSY_UID = 33  # www-data
CLIENT_PLACE = 4  # of the client mount in the network
_POLICY = """
path "secret/data/*" { capabilities = ["read"] }
path "secret/data/written/*" { capabilities = ["create", "update"] }
"""


class Http:
    """One connection that stays open. Calling it sends a GET, or with a body a POST."""

    def __init__(self, port: int, token: str = "") -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        self.headers = {"X-Vault-Token": token} if token else {}
        self.response: http.client.HTTPResponse | None = None

    def __call__(self, path: str, body: dict | bytes | None = None) -> bytes:
        content = json.dumps(body).encode() if isinstance(body, dict) else body
        self._connection.request("GET" if body is None else "POST", path, content, self.headers)
        self.response = self._connection.getresponse()
        answer = self.response.read()
        if self.response.status >= 400:
            raise RuntimeError(f"{path} gave {self.response.status}: {answer[:200]!r}")
        return answer


class Lab:
    """Three members with the options of `aspen setup`, and the keys, secrets and tokens of the probes."""

    def __init__(self, source: Path) -> None:
        self.cluster = cluster = new_cluster(3, Loopback(CLIENT_PLACE), source=source)
        self.http_ports = {node: free_port() for node in cluster}
        self.etcd_ports = {node: free_port() for node in cluster}
        for node in cluster:
            http_port, etcd_port = self.http_ports[node], self.etcd_ports[node]
            node.options = f"acl,inotify,http=127.0.0.1:{http_port},etcd=127.0.0.1:{etcd_port}"
        open_secrets(cluster.start())
        self.leader: Node = cluster[1]
        self.follower: Node = cluster[2]
        self.folder = scratch()
        self.folder.chmod(0o755)
        self.client: Node | None = None  # a load that needs it attaches it
        self.forge_token = ""
        self._prepared: set[Callable[[Lab], None]] = set()

        self.leader.sh("echo hunter2 | tee secrets/secret/db secrets/secret/hot kv/db kv/hot")
        self.leader.sh(f"mkdir kv/probe; install -d -o {BUSY_UID} kv/busy files/busy")
        self.leader.aspen("secrets", "allow", "nobody", "secret/db")
        self.leader.aspen("secrets", "allow", "www-data", "secret/hot")
        self.root_token = self._write_secret("auth/token/create", "--field", "client_token")
        vault = self.vault(self.leader, self.root_token)
        vault("/v1/sys/policies/acl/bench", {"policy": _POLICY})
        self.light_token = self._new_token(vault)
        self.busy_token = self._new_token(vault)

    def _write_secret(self, *words: str) -> str:
        return self.leader.aspen("secrets", "write", *words).decode().strip()

    @staticmethod
    def _new_token(vault: Http) -> str:
        return json.loads(vault("/v1/auth/token/create", {"policies": ["bench"]}))["auth"]["client_token"]

    def vault(self, node: Node, token: str) -> Http:
        return Http(self.http_ports[node], token)

    def prepare(self, step: Callable[[Lab], None]) -> None:
        """Runs a step of preparation unless it has run."""
        if step not in self._prepared:
            self._prepared.add(step)
            step(self)

    def keep(self, node: Node) -> Node:
        """Ends a further host when the run ends, before the cluster."""
        node.environment["PYTHONPATH"] = self.leader.environment["PYTHONPATH"]
        return CLEANUP.enter_context(closing(node))

    def restore_leader(self) -> None:
        if self.cluster.wait_leader() is not self.leader:
            self.leader.insist("leader", "transfer", "n1")


@contextmanager
def forked(function: Callable[[], object], uid: int = 0) -> Iterator[int]:
    """Runs a function in a process group of its own as that user, and kills the group at the block's end."""
    pid = os.fork()
    if not pid:
        try:
            os.setpgid(0, 0)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.setgroups([])
            os.setgid(uid)
            os.setuid(uid)
            function()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.setpgid(pid, pid)
    try:
        yield pid
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def in_threads(count: int, function: Callable[[int], object]) -> None:
    """Calls a function in `count` threads, with each one's number, and waits for all."""
    threads = [threading.Thread(target=function, args=(number,), daemon=True) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def read(path: Path | str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        while os.read(descriptor, 4096):
            pass
    finally:
        os.close(descriptor)


def write(path: Path | str, content: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    try:
        os.write(descriptor, content)
    finally:
        os.close(descriptor)
