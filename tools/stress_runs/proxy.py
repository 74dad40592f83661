"""Uses three members through the manual's nginx, while each in turn is dead, and then sealed.

The configuration comes from docs/proxy.md, and only its paths and addresses differ. An invited person
installs `aspen` by the printed line. In each state she clones, and pushes a large commit with an LFS object,
and callers from many addresses sign in and publish. No request may fail, and none may take effect twice.
Meanwhile etcdctl and the gateway's clients use etcd's API through the manual's Traefik.

It needs root, FUSE, `nginx-light`, `git-lfs`, `etcd-client`, and micromamba for Traefik. All servers listen
on loopback.
"""

import argparse
import http.client
import json
import os
import shutil
import ssl
import subprocess
import sys
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import urlencode

from tests.support.mount.clusters import Node
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tests.support.web.self_signed import make
from tools.harness.conda import installed
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.etcd_comparison.servers import etcdctl
from tools.stress_runs.rotation import blocks, stop

QUICK = "--megabytes 2 --poll 2"
WAIT_S = 120.0
LEFT_OUT_S = 6  # after which nginx tries a failed member again
TRAEFIK_VERSION = "3.7"
PASSWORD = "a long password"
CALLERS = [f"127.0.1.{number}" for number in range(1, 10)]  # enough for nginx to choose each member
LIVE = "/etc/letsencrypt/live/aspen.example.org"
NGINX = """
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    {manual}
}}
"""
# The second clone fetches what the first has pushed.
CLONE_AND_PUSH = """
rm -rf one two
git clone -q {url}/team/app one
cd one
git lfs install --local
git lfs track '*.bin'
head -c {megabytes}M /dev/urandom > large
head -c {megabytes}M /dev/urandom > large.bin
git add .
git -c user.name=Kim -c user.email=kim@example.org commit -qm large
git push origin HEAD:refs/heads/{branch}
cd ..
git clone -q --single-branch --branch {branch} {url}/forge/team/app.git two
git -C two lfs install --local
git -C two lfs pull
cmp one/large two/large
cmp one/large.bin two/large.bin
"""


def _adapted(manual: str, replacements: dict[str, str]) -> str:
    for original, own in replacements.items():
        assert original in manual, f"the manual no longer has {original}"
        manual = manual.replace(original, own)
    return manual


class Team:
    """Three members, nginx and Traefik in front of them, and Kim's laptop."""

    def __init__(self) -> None:
        self.home = scratch()
        self.home.chmod(0o755)
        self.port = free_port()
        self.url = f"https://localhost:{self.port}"
        self.cluster = new_cluster(3)
        self.ports = {node.number: free_port() for node in self.cluster}
        self.etcd_port = free_port()
        self.etcd_ports = {node.number: free_port() for node in self.cluster}
        self.token = ""
        self.published = 0
        make(self.home / "public", "localhost")
        self._tls = ssl.create_default_context(cafile=self.home / "public.crt")

    def start_members(self) -> None:
        make(self.home / "member", "localhost")  # a name that each certificate of `aspen setup` has
        tls = f"http_cert={self.home}/member.crt,http_key={self.home}/member.key"
        for node in self.cluster:
            node.options = f"http=127.0.0.1:{self.ports[node.number]},{tls},trusted_proxy=127.0.0.1"
            node.options += f",etcd=127.0.0.1:{self.etcd_ports[node.number]},{tls.replace('http_', 'etcd_')}"
        self.cluster.start()
        self.cluster[1].aspen("secrets", "init", "--output", f"{self.home}/shares")
        self.unseal(self.cluster[1])

    def unseal(self, node: Node) -> None:
        node.aspen("secrets", "unseal", "--cluster", stdin=(self.home / "shares").read_bytes())

    def start_nginx(self) -> None:
        [manual] = blocks("docs/proxy.md", "Set up nginx")
        replacements = {
            "listen 443": f"listen 127.0.0.1:{self.port}",
            f"{LIVE}/fullchain.pem": f"{self.home}/public.crt",
            f"{LIVE}/privkey.pem": f"{self.home}/public.key",
            "/etc/nginx/aspen-ca.pem": f"{self.home}/member.crt",
            **{f"10.77.0.{number}:8200": f"127.0.0.1:{port}" for number, port in self.ports.items()},
        }
        (self.home / "nginx.conf").write_text(NGINX.format(manual=_adapted(manual, replacements)))
        command = ["/usr/sbin/nginx", "-e", "nginx.log", "-p", self.home, "-c", "nginx.conf"]
        CLEANUP.callback(stop, subprocess.Popen([*command, "-g", "daemon off;"], start_new_session=True))
        assert wait_for((self.home / "nginx.pid").exists), self.log()

    def start_traefik(self) -> None:
        settings, routes, _ = blocks("docs/proxy.md", "Serve etcd's API through Traefik")
        replacements = {":2379": f"127.0.0.1:{self.etcd_port}", "/etc/traefik": str(self.home)}
        offline = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
        (self.home / "traefik.yml").write_text(_adapted(settings, replacements) + offline)
        replacements = {
            f"{LIVE}/fullchain.pem": f"{self.home}/public.crt",
            f"{LIVE}/privkey.pem": f"{self.home}/public.key",
            "/etc/traefik/aspen-etcd-ca.pem": f"{self.home}/member.crt",
            **{f"10.77.0.{number}:2379": f"127.0.0.1:{port}" for number, port in self.etcd_ports.items()},
        }
        (self.home / "etcd.yml").write_text(_adapted(routes, replacements))
        command = [installed("traefik", TRAEFIK_VERSION), f"--configFile={self.home}/traefik.yml"]
        with (self.home / "traefik.log").open("wb") as log:
            traefik = subprocess.Popen(command, env={}, stdout=log, stderr=log, start_new_session=True)
        CLEANUP.callback(stop, traefik)
        policy = b'path "keys/*" { capabilities = ["create", "update", "read"] }'
        self.cluster[1].aspen("secrets", "policy", "put", "app", "-", stdin=policy)
        login = "auth/userpass/users/app", "password=-", "token_policies=app"
        self.cluster[1].aspen("secrets", "write", *login, stdin=PASSWORD.encode())

    def use_etcd(self, state: str) -> None:
        """Puts a key by gRPC and reads it with curl, often enough for Traefik to choose each member."""
        url = f"https://localhost:{self.etcd_port}"
        options = f"--endpoints={url}", f"--cacert={self.home}/public.crt", f"--user=app:{PASSWORD}"
        curl = f"curl -sS --fail-with-body --cacert public.crt {url}/v3"
        for _ in self.cluster:
            done = etcdctl(*options, "put", "key", state)
            assert done.stdout == b"OK\n", f"{done.stderr}\n{(self.home / 'traefik.log').read_text()[-2000:]}"
        login = json.dumps({"name": "app", "password": PASSWORD})
        token = json.loads(self.laptop(f"{curl}/auth/authenticate -d @-", login))["token"]
        for _ in self.cluster:
            found = self.laptop(f"{curl}/kv/range -H 'Authorization: {token}' -d @-", '{"key": "a2V5"}')
            assert b64decode(json.loads(found)["kvs"][0]["value"]) == state.encode(), found

    def log(self) -> str:
        return (self.home / "nginx.log").read_text()[-2000:]

    def laptop(self, script: str, stdin: str = "") -> str:
        """Runs a script on a host whose system trusts the proxy's certificate, and returns its output."""
        trusted = dict.fromkeys(("SSL_CERT_FILE", "GIT_SSL_CAINFO"), f"{self.home}/public.crt")
        (python := self.home / "python3").unlink(missing_ok=True)
        python.symlink_to(Path(sys.executable).resolve())
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.home,
            env={"HOME": str(self.home), "PATH": f"{self.home}:{os.defpath}", **trusted},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            start_new_session=True,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}\n{self.log()}"
        return done.stdout + done.stderr

    def connect(self, caller: str = CALLERS[0]) -> closing[http.client.HTTPSConnection]:
        options = {"timeout": WAIT_S, "source_address": (caller, 0), "context": self._tls}
        return closing(http.client.HTTPSConnection("localhost", self.port, **options))

    def send(self, path: str, body: str | None, caller: str, status: int, **headers: str) -> bytes:
        with self.connect(caller) as connection:
            connection.request("GET" if body is None else "POST", path, body, headers)
            answer = connection.getresponse()
            content = answer.read()
        assert answer.status == status, f"{path}: {answer.status} {content[:500]}\n{self.log()}"
        return content

    def api(self, path: str, data: dict, caller: str = CALLERS[0], **headers: str) -> dict:
        headers |= {"Authorization": f"Bearer {self.token}"} if self.token else {}
        return json.loads(self.send(path, json.dumps(data), caller, 200, **headers))

    def invite(self) -> None:
        """Kim follows her link, pastes the installing line, and logs in with a forged address."""
        member = self.cluster[1]
        [commands] = blocks("docs/proxy.md", "Tell the members, and invite people")
        _, *words = commands.splitlines()[-1].replace("https://aspen.example.org", self.url).split()
        invitation = json.loads(member.aspen(*words, "--admin", "--json"))
        member.aspen("forge", "create", "team/app")
        member.aspen("topic", "create", "jobs")
        member.aspen("topic", "group", "create", "jobs", "workers")
        assert invitation["link"].startswith(f"{self.url}/invitation#"), invitation
        proof = {"username": "kim", "secret": invitation["link"].rpartition("/")[2], "password": PASSWORD}
        self.api("/v1/auth/userpass/invitation/accept", proof)
        assert f"git uses this login for {self.url}" in self.laptop(invitation["install"], PASSWORD)
        forged = {"X-Forwarded-For": "192.0.2.1"}
        login = self.api("/v1/auth/userpass/login/kim", {"password": PASSWORD}, CALLERS[1], **forged)
        self.token = login["auth"]["client_token"]
        sessions = json.loads(self.laptop(".local/bin/aspen account session list --json"))
        [address] = (session["address"] for session in sessions if not session["is_current"])
        assert address == CALLERS[1], f"the login is recorded from {address}"

    def publish(self, caller: str) -> None:
        self.api("/api/v1/topics/jobs/publish", {"messages": [{"payload": "job"}]}, caller)
        self.published += 1

    def receive(self, wait_ms: int) -> int:
        """Acknowledges the messages that arrive within this time, and returns their number."""
        group = "/api/v1/topics/jobs/groups/workers"
        messages = self.api(f"{group}/receive", {"limit": 100, "wait_ms": wait_ms})["messages"]
        if messages:
            self.api(f"{group}/ack", {"ids": [message["id"] for message in messages]})
        return len(messages)

    def check_waiting(self, poll_s: int) -> None:
        """A long poll lasts for its whole time, and an event stream is not held back meanwhile."""
        with ThreadPoolExecutor(1) as pool, self.connect() as connection:
            started_s = time.monotonic()
            poll = pool.submit(self.receive, poll_s * 1000)
            connection.request("GET", "/api/v1/events", headers={"Authorization": f"Bearer {self.token}"})
            assert connection.getresponse().readline().startswith(b"retry:")
            assert poll.result() == 0
            assert time.monotonic() - started_s >= poll_s
        print(f"a poll of {poll_s} s and an event stream work")

    def work(self, state: str, megabytes: int) -> None:
        started_s = time.monotonic()
        for caller in CALLERS:
            self.publish(caller)
            form = urlencode({"token": self.token})
            self.send("/sign-in", form, caller, 303, Origin=self.url)
        branch = state.replace(" ", "-")
        self.laptop(CLONE_AND_PUSH.format(url=self.url, megabytes=megabytes, branch=branch))
        while self.published > 0 and (count := self.receive(5000)):
            self.published -= count
        assert self.published == 0, f"{self.published} messages are missing, or repeated if negative"
        time.sleep(max(0, started_s + LEFT_OUT_S - time.monotonic()))  # Traefik must have probed by now
        self.use_etcd(state)
        print(f"{state}: git, LFS, sign-ins, messages and keys in {time.monotonic() - started_s:.0f} s")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--megabytes", type=int, default=20, help="of each push, and of its LFS object")
    parser.add_argument("--poll", type=int, default=60, help="seconds of the long poll")


def run(arguments: argparse.Namespace) -> int:
    if not all(map(shutil.which, ("/usr/sbin/nginx", "git-lfs", "etcdctl"))):
        arguments.parser.error("a program is missing: apt-get install nginx-light git-lfs etcd-client")
    team = Team()
    team.start_members()
    team.start_nginx()
    team.invite()
    team.start_traefik()
    team.check_waiting(arguments.poll)
    for node in team.cluster:
        node.kill()
        team.cluster.wait_leader(but=node)
        team.work(f"member {node.number} dead", arguments.megabytes)
        node.start()  # it is sealed now
        node.catch_up()
        time.sleep(LEFT_OUT_S)
        team.work(f"member {node.number} sealed", arguments.megabytes)
        team.unseal(node)
        time.sleep(LEFT_OUT_S)
    for node in team.cluster:
        node.aspen("secrets", "seal")
    assert b"No member is unsealed" in team.send("/sign-in", None, CALLERS[0], 503)
    print("all sealed: status 503")
    return 0
