"""The recipes of docs/single-sign-on.md, and then logins, all with the stock `vault` command.

The issuers are the tests' own on loopback, and curl plays the browser.
"""

import json
import re
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from pathlib import Path

from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.secrets.issuer import GITHUB, Issuer, SigningKey
from tests.support.secrets.recipes import JOBS, recipes
from tests.support.web.self_signed import make
from tools.stress_runs.vault_comparison.servers import Server


def failures(program: str, server: Server, root: str) -> Iterator[str]:
    """Describes each step that does not end as the manual says, against an open server."""
    with tempfile.TemporaryDirectory(prefix="aspen-vault-") as name:
        home = Path(name)
        make(home / "ca", "localhost")
        environment = server.environment(home)
        environment["PATH"] = f"{Path(program).parent}:{environment['PATH']}"

        def run(script: str, token: str = "", stdin: str = "") -> subprocess.CompletedProcess[str]:
            given = {"cwd": home, "env": environment | {"VAULT_TOKEN": token}, "input": stdin}
            return subprocess.run(
                ["bash", "-ec", script], **given, capture_output=True, text=True, timeout=300
            )

        with Issuer("RS256") as plain, Issuer("RS256", certificate=home / "ca") as private:
            (home / "client-secret").write_text(plain.client_secret)
            for recipe in recipes(plain, private):
                script = re.sub(r"aspen identity .*", "", recipe).replace("aspen secrets", "vault")
                if (done := run(script, root)).returncode:
                    yield f"single-sign-on.md: {script.splitlines()[0]}: {done.stderr}"
            for mount, role, claims, refused in JOBS:
                issuer = private if mount == "k8s" else plain
                login = f"vault write -field=policies auth/{mount}/login role={role} jwt=-"
                if role not in (done := run(login, stdin=issuer.token(claims) + "\n")).stdout:
                    yield f"{login}: {done.stdout}{done.stderr}"
                forged = SigningKey("RS256").sign(issuer.claims(claims), kid=issuer.keys[0].id)
                for token in (forged, *(issuer.token(claims, **changes) for changes in refused)):
                    if "Code: 400" not in (done := run(login, stdin=token)).stderr:
                        yield f"{login}: a wrong token is not refused: {done.stdout}{done.stderr}"
            (home / "jwt").write_text(plain.token(GITHUB))
            method = {"type": "jwt", "mount_path": "auth/github", "exit_on_err": True}
            method["config"] = {"path": "jwt", "role": "deploy"}
            sink = {"type": "file", "config": {"path": "agent.token"}}
            agent = {"auto_auth": {"method": [method], "sink": [sink]}}
            (home / "agent.json").write_text(json.dumps(agent))
            done = run(
                "vault agent -config=agent.json -exit-after-auth\n"
                "VAULT_TOKEN=$(<agent.token) vault token renew"
            )
            if done.returncode:
                yield f"Vault Agent with jwt: {done.stderr[-800:]}"
            yield from _in_browser(environment, home)
            del plain.user_info["groups"]
            if not list(_in_browser(environment, home)):
                yield "vault login -method=oidc: a person without the groups claim has logged in"


def _in_browser(environment: dict[str, str], home: Path) -> Iterator[str]:
    command = ["vault", "login", "-no-store", "-method=oidc", "skip_browser=true", f"port={free_port()}"]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=home, env=environment, **streams) as login:
        try:
            output = ""
            for line in login.stdout:  # the command gives up by itself after two minutes
                output += line
                if line.strip().startswith("http://127.0.0.1:"):
                    browser = ["curl", "-sL", "--retry", "5", "--retry-connrefused", line.strip()]
                    subprocess.run(browser, env=environment, capture_output=True, timeout=60)
            if login.wait() or not re.search(r"token_meta_role.*staff", output):
                yield f"vault login -method=oidc: {output[-800:]}"
        finally:
            login.kill()


@contextmanager
def balanced_cluster() -> Iterator[tuple[Server, str]]:
    """Gives a load balancer before two open members, which take turns, and the root token."""
    members = [Server(free_port()) for _ in range(2)]
    with Cluster(2, network=ProxyNetwork(2), deadline_s=900) as cluster:
        for node, member in zip(cluster, members, strict=True):
            node.options = f"http=127.0.0.1:{member.port}"
        cluster.start()
        made = members[0].ask("PUT", "sys/init", secret_shares=1, secret_threshold=1)
        cluster[2].catch_up()
        members[1].ask("PUT", "sys/unseal", key=made["keys"][0])
        with _balancer(members) as balancer:
            threading.Thread(target=balancer.serve_forever, daemon=True).start()
            try:
                yield Server(balancer.server_port), made["root_token"]
            finally:
                balancer.shutdown()
        for node in cluster:
            assert "Traceback" not in (log := node.new_log()), log


def _balancer(members: Sequence[Server]) -> ThreadingHTTPServer:
    turns = cycle(members)

    class Forwarder(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            reply = next(turns).send(self.command, self.path, self.headers, body)
            self.send_response(reply.status)
            self.send_header("content-type", reply.content_type)
            self.end_headers()
            self.wfile.write(reply.body)

        do_POST = do_PUT = do_GET

        def log_message(self, *_: object) -> None:
            pass

    return ThreadingHTTPServer(("127.0.0.1", 0), Forwarder)
