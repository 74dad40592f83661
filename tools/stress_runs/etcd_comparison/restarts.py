"""A Java service outlasts its token, and then each of three members restarts.

Its watchers must log in again and miss no key, and no put may fail. jetcd never logs in again for the renewal
of a lease. So a lease must last for a client with a certificate, and end for one with an expired token.
"""

import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Node
from tests.support.mount.networks import free_port
from tests.support.secrets.client_certificates import CA, DAY, Made
from tests.support.web.self_signed import make
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.etcd_comparison.clients import java_command
from tools.stress_runs.etcd_comparison.servers import ENVIRONMENT

TOKEN_S = 20
LEASE_S = 20
WAIT_S = 180
PASSWORD = "a long password"
POLICY = """
path "keys/app/*"  { capabilities = ["create", "update", "read", "list"] }
path "etcd/leases" { capabilities = ["update"] }
"""


def findings() -> Iterator[str]:
    files = scratch()
    _make_certificates(files)
    cluster = new_cluster(3)
    ports = [free_port() for _ in cluster]
    for node, port in zip(cluster, ports, strict=True):
        node.options = f"etcd=127.0.0.1:{port},etcd_cert={files}/node.crt,etcd_key={files}/node.key"
    open_secrets(cluster.start())
    _allow_logins(cluster[1], files)

    urls = ",".join(f"https://127.0.0.1:{port}" for port in ports)
    command = [*java_command("jetcd_service.java"), urls, files, PASSWORD, str(LEASE_S)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    service = CLEANUP.enter_context(subprocess.Popen(command, env=ENVIRONMENT, text=True, **pipes))
    CLEANUP.callback(service.kill)
    if (line := service.stdout.readline()) != "working\n":
        yield f"jetcd cannot begin: {line}"
        return
    time.sleep(TOKEN_S + 2)
    for node in cluster:
        node.restart()
        print(f"restarts: member {node.number} has restarted")
        time.sleep(5)
    time.sleep(LEASE_S + 5)
    output, _ = service.communicate(timeout=WAIT_S)
    yield from (f"jetcd: {line}" for line in output.splitlines())
    if service.returncode:
        yield f"jetcd has exited with status {service.returncode}"
    for node in cluster:
        if "Traceback" in (log := node.new_log()):
            yield f"member {node.number} logged a traceback:\n{log[-5000:]}"


def _make_certificates(files: Path) -> None:
    make(files / "node", "localhost")
    begin = datetime.now(UTC) - DAY
    authority = Made("CN=ca", None, CA, begin=begin)
    client = Made("CN=app", authority, begin=begin)
    (files / "ca.crt").write_text(authority.pem)
    (files / "app.crt").write_text(client.pem)
    (files / "app.key").write_bytes(
        client.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )


def _allow_logins(node: Node, files: Path) -> None:
    terms = "token_policies=app", f"token_ttl={TOKEN_S}s"
    node.aspen("secrets", "policy", "put", "app", "-", stdin=POLICY.encode())
    node.aspen("secrets", "write", "sys/auth/userpass", "type=userpass")
    node.aspen("secrets", "write", "auth/userpass/users/ann", "password=-", *terms, stdin=PASSWORD.encode())
    node.aspen("secrets", "write", "sys/auth/cert", "type=cert")
    node.aspen("secrets", "write", "auth/cert/certs/app", f"certificate=@{files}/ca.crt", *terms)
