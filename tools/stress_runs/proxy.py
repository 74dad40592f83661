"""Uses three members through the manual's nginx, while each in turn is dead, and then sealed.

The configuration comes from docs/proxy.md, and only its paths and addresses differ. An invited person
installs `aspen` by the printed line. In each state she clones, and pushes a large commit with an LFS object,
and callers from many addresses sign in and publish. No request may fail, and none may take effect twice.

It needs root, FUSE, `nginx-light` and `git-lfs`. All servers listen on loopback.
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
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import urlencode

from tests.support.mount.clusters import Node
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tests.support.web.self_signed import make
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.rotation import blocks, stop

QUICK = "--megabytes 2 --poll 2"
WAIT_S = 120.0
LEFT_OUT_S = 6  # after which nginx tries a failed member again
PASSWORD = "a long password"
CALLERS = [f"127.0.1.{number}" for number in range(1, 10)]  # enough for nginx to choose each member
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


class Team:
    """Three members, nginx in front of them, and Kim's laptop."""

    def __init__(self) -> None:
        self.home = scratch()
        self.home.chmod(0o755)
        self.port = free_port()
        self.url = f"https://localhost:{self.port}"
        self.cluster = new_cluster(3)
        self.ports = {node.number: free_port() for node in self.cluster}
        self.token = ""
        self.published = 0
        make(self.home / "public", "localhost")
        self._tls = ssl.create_default_context(cafile=self.home / "public.crt")

    def start_members(self) -> None:
        make(self.home / "member", "localhost")  # a name that each certificate of `aspen setup` has
        tls = f"http_cert={self.home}/member.crt,http_key={self.home}/member.key"
        for node in self.cluster:
            node.options = f"http=127.0.0.1:{self.ports[node.number]},{tls},trusted_proxy=127.0.0.1"
        self.cluster.start()
        self.cluster[1].aspen("secrets", "init", "--output", f"{self.home}/shares")
        self.unseal(self.cluster[1])

    def unseal(self, node: Node) -> None:
        node.aspen("secrets", "unseal", "--cluster", stdin=(self.home / "shares").read_bytes())

    def start_nginx(self) -> None:
        [manual] = blocks("docs/proxy.md", "Set up nginx")
        live = "/etc/letsencrypt/live/aspen.example.org"
        replacements = {
            "listen 443": f"listen 127.0.0.1:{self.port}",
            f"{live}/fullchain.pem": f"{self.home}/public.crt",
            f"{live}/privkey.pem": f"{self.home}/public.key",
            "/etc/nginx/aspen-ca.pem": f"{self.home}/member.crt",
            **{f"10.77.0.{number}:8200": f"127.0.0.1:{port}" for number, port in self.ports.items()},
        }
        for original, own in replacements.items():
            assert original in manual, f"the manual no longer has {original}"
            manual = manual.replace(original, own)
        (self.home / "nginx.conf").write_text(NGINX.format(manual=manual))
        command = ["/usr/sbin/nginx", "-e", "nginx.log", "-p", self.home, "-c", "nginx.conf"]
        CLEANUP.callback(stop, subprocess.Popen([*command, "-g", "daemon off;"], start_new_session=True))
        assert wait_for((self.home / "nginx.pid").exists), self.log()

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
        print(f"{state}: clones, a push, LFS, sign-ins and messages in {time.monotonic() - started_s:.0f} s")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--megabytes", type=int, default=20, help="of each push, and of its LFS object")
    parser.add_argument("--poll", type=int, default=60, help="seconds of the long poll")


def run(arguments: argparse.Namespace) -> int:
    if not all(map(shutil.which, ("/usr/sbin/nginx", "git-lfs"))):
        arguments.parser.error("a program is missing: apt-get install nginx-light git-lfs")
    team = Team()
    team.start_members()
    team.start_nginx()
    team.invite()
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
