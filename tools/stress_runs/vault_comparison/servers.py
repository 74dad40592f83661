"""The two servers, each new and on a port of loopback: a real Vault, and a mount with `http=`."""

import http.client
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.harness.conda import installed
from tools.stress_runs.vault_comparison.answers import Reply

VERSION: Final = "2.0.1"  # the table of differences and the recorded answers are this release's


class Server(NamedTuple):
    port: int

    def send(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> Reply:
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)) as connection:
            connection.request(method, path, body or None, dict(headers))
            answer = connection.getresponse()
            return Reply(answer.status, answer.getheader("Content-Type", ""), answer.read())

    def ask(self, method: str, path: str, token: str = "", **body: Any) -> Any:
        """The answer to a request that must succeed."""
        data = json.dumps(body).encode() if body else b""
        reply = self.send(method, f"/v1/{path}", {"X-Vault-Token": token}, data)
        assert reply.status < 300, f"{method} {path}: {reply.status} {reply.body!r}"
        return json.loads(reply.body or "{}")

    def open(self) -> str:
        """Initializes and unseals it, with new mounts of each kind; the root token."""
        made = self.ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)
        self.ask("PUT", "sys/unseal", key=made["keys"][0])
        assert wait_for(lambda: self.send("GET", "/v1/sys/health", {}, b"").status == 200, 60)
        root = str(made["root_token"])
        for path, settings in {
            "mounts/secret": {"type": "kv", "options": {"version": "2"}},
            "mounts/old": {"type": "kv", "options": {"version": "1"}},
            "mounts/ssh": {"type": "ssh"},
            "mounts/transit": {"type": "transit"},
            "mounts/pki": {"type": "pki", "config": {"max_lease_ttl": "87600h"}},
            "auth/approle": {"type": "approle"},
            "auth/jwt": {"type": "jwt"},
            "auth/cert": {"type": "cert"},
            "auth/userpass": {"type": "userpass"},
        }.items():
            self.ask("DELETE", f"sys/{path}", root)
            self.ask("POST", f"sys/{path}", root, **settings)
        assert wait_for(
            lambda: self.send("GET", "/v1/secret/config", {"X-Vault-Token": root}, b"")[0] == 200, 60
        )
        return root

    def answers(self) -> bool:
        with suppress(OSError):
            return self.send("GET", "/v1/sys/init", {}, b"").status == 200
        return False

    def environment(self, home: Path) -> dict[str, str]:
        """For Vault's program. Nothing is inherited, so that no address or token of the user's is used."""
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "VAULT_ADDR": f"http://127.0.0.1:{self.port}",
            "VAULT_DISABLE_REDIRECTS": "true",
            "CHECKPOINT_DISABLE": "1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }


def find_vault() -> str:
    """The program on the PATH, or else conda-forge's, which is installed in the user's cache once."""
    return shutil.which("vault") or str(installed("vault", VERSION))


@contextmanager
def running(command: list[str], environment: Mapping[str, str], log: Path) -> Iterator[None]:
    with log.open("wb") as output:
        process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)
    try:
        yield
    finally:
        process.kill()
        process.wait()


@contextmanager
def vault(program: str, *, is_durable: bool = False) -> Iterator[Server]:
    """Runs a Vault that stores in memory, or with `is_durable` as a raft cluster of one."""
    server = Server(free_port())
    with tempfile.TemporaryDirectory(prefix="aspen-vault-") as name:
        config, log = Path(name, "config.json"), Path(name, "log")
        listener = {"tcp": {"address": f"127.0.0.1:{server.port}", "tls_disable": True}}
        settings = {"storage": {"inmem": {}}, "listener": listener, "disable_mlock": True}
        if is_durable:
            listener["tcp"]["cluster_address"] = cluster = f"127.0.0.1:{free_port()}"
            settings |= {
                "storage": {"raft": {"path": name, "node_id": "a", "performance_multiplier": "1"}},
                "api_addr": f"http://127.0.0.1:{server.port}",
                "cluster_addr": f"https://{cluster}",
            }
        config.write_text(json.dumps(settings))
        with running([program, "server", f"-config={config}"], server.environment(Path(name)), log):
            assert wait_for(server.answers, 120), f"Vault did not start:\n{log.read_text()}"
            yield server


@contextmanager
def aspenfs() -> Iterator[Server]:
    server = Server(free_port())
    with closing(
        Mount(f"http=127.0.0.1:{server.port},listen=127.0.0.1:{free_port()}", deadline_s=900)
    ) as mount:
        mount.start()
        yield server
        assert "Traceback" not in (log := mount.new_log()), log
