"""docs/git.md and docs/reviews.md, line by line: three hosts, a browser, and a laptop without a mount.

Commands whose prompt names no host run on a, and only with `--long`.
"""

import json
import re
from pathlib import Path

import pytest

from tests.support.forge import gits
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.mount.sessions import pattern, read_page
from tests.support.sizes import sized
from tests.support.web.browser import chromium
from tests.support.web.self_signed import make

PAGES = "".join(read_page(page) for page in ("docs/git.md", "docs/reviews.md"))
IS_LONG = bool(sized(0, long=1))
STEP = re.compile(r"^(\w*)\$ (.*(?:\n> .*)*)\n((?:(?!\w*\$ |```).*\n)*)", re.MULTILINE)
DEADLINE_S = sized(390, long=900)
pytestmark = pytest.mark.timeout(DEADLINE_S + 10)


class Terminal:
    """A shell on a host that keeps its working directory."""

    def __init__(self, node: Node, home: Path, places: dict[str, str]) -> None:
        home.mkdir()
        self._node, self._directory, self._places = node, str(home), places

    def _local(self, text: str) -> str:
        for shown, real in self._places.items():
            text = text.replace(shown, real)
        return text

    def type(self, command: str, expected: str) -> str:
        script = f"exec 3>&2 2>&1; cd {self._directory}; {{ {self._local(command)}\n}} && pwd >&3"
        done = self._node.run("bash", "-c", script, timeout_s=90)
        self._directory, output = done.stderr.decode().strip(), done.stdout.decode()
        assert re.fullmatch(pattern(self._local(expected)), output), (command, output)
        return output


def approve(url: str, token: str) -> None:
    with chromium() as browser:
        browser.sign_in(url, token)
        for link in ("team/app", "Patches", "Wait longer", "Changes"):
            browser.follow(link)
        assert "timeout = 30" in browser.text()
        browser.follow("Approve")


def report_check(terminal: Terminal) -> None:
    """Plays the CI system."""
    request = re.search(r"(?s)```sh\n(curl .*?)\n```", PAGES)[1]
    terminal.type("""sed -i 's/^reporters.*/reporters = ["ci"]/' policy.toml""", "")
    token = "TOKEN=$(aspen forge token ci --checks team/app) COMMIT=$(cat patches/2/head)"
    terminal.type(f"{token}; {request} --fail --cacert $GIT_SSL_CAINFO", "…\n")
    terminal.type("cat patches/2/checks/tests", "success…\n")


def test_the_tour_is_true(tmp_path: Path) -> None:
    make(tmp_path / "tls", "localhost")
    gits.make(tmp_path / "lib")
    password = tmp_path / "password"
    with Cluster(3, network=ProxyNetwork(3), deadline_s=DEADLINE_S) as cluster:
        server, port = cluster[3], free_port()
        address = f"localhost:{port}"
        server.options = f"http=127.0.0.1:{port},http_cert={tmp_path}/tls.crt,http_key={tmp_path}/tls.key"
        cluster.start()
        server.aspen("secrets", "init")
        terminals = {"laptop": Terminal(server, tmp_path / "laptop", {"c:8200": address})}
        shared = {
            "c:8200": address,
            "*:8200": f"127.0.0.1:{free_port()}",
            "/etc/": f"{tmp_path}/",
            "https://example.org/lib.git": f"{tmp_path}/lib",
            " bob": " nobody",
            "@bob": "@nobody",
        }
        for name, node in zip("abc", cluster, strict=True):
            places = {"/mnt/aspen": str(node.mountpoint), "/var/lib/aspenfs": str(node.state)}
            terminals[name] = Terminal(node, tmp_path / name, places | shared)
            node.extra = {**gits.PLAIN, "LC_ALL": "C", "no_proxy": "*"}
        server.extra |= {"GIT_SSL_CAINFO": f"{tmp_path}/tls.crt", "GIT_ASKPASS": str(password)}
        for host, command, expected in STEP.findall(PAGES):
            if not (host or IS_LONG):
                continue
            output = terminals[host or "a"].type(command.replace("\n> ", "\n"), expected)
            if "forge token" in command:
                token = output.strip()
                password.write_text(f"#!/bin/sh\necho {token}")
                password.chmod(0o700)
            elif "patches/1/title" in command:
                approve(f"https://{address}", token)
        if IS_LONG:
            report_check(terminals["c"])
        terminals["laptop"].type("git pull -q", "")
        terminals["a"].type("kill -9 $(cat /var/lib/aspenfs/{keeper,daemon}.pid)", "")
        terminals["laptop"].type("git tag v1.0 && git push -q origin v1.0", "")
        terminals["b"].type("cat /mnt/aspen/forge/team/app/tags/v1.0/settings", "timeout = 30\n")
        assert not cluster[1].lives
        assert json.loads(server.aspen("patch", "show", "team/app", "1", "--json"))["state"] == "merged"
        assert cluster[2].sh("git -C forge/team/app.git fsck --full 2>&1") == ""
