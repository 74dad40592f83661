"""docs/forge/README.md, line by line: three hosts, a browser, and a laptop without a mount."""

import json
import re
from pathlib import Path

import pytest

from tests.support.forge.gits import PLAIN
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.web.browser import chromium
from tests.support.web.self_signed import make

PAGE = Path(__file__).parents[3] / "docs/forge/README.md"
STEP = re.compile(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ |```).*\n)*)", re.MULTILINE)
pytestmark = pytest.mark.timeout(400)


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
        script = f"exec 3>&2 2>&1; cd {self._directory}; {self._local(command)} && pwd >&3"
        done = self._node.run("bash", "-c", script, timeout_s=90)
        self._directory, output = done.stderr.decode().strip(), done.stdout.decode()
        assert re.fullmatch(re.escape(self._local(expected)).replace("…", ".*"), output), (command, output)
        return output


def approve(url: str, token: str) -> None:
    with chromium() as browser:
        browser.sign_in(url, token)
        for link in ("team/app", "Patches", "Wait longer", "Changes"):
            browser.follow(link)
        assert "timeout = 30" in browser.text()
        browser.follow("Approve")


def test_the_tour_is_true(tmp_path: Path) -> None:
    make(tmp_path / "tls", "localhost")
    password = tmp_path / "password"
    with Cluster(3, network=ProxyNetwork(3), deadline_s=390) as cluster:
        server, port = cluster[3], free_port()
        address = f"localhost:{port}"
        server.options = f"http=127.0.0.1:{port},http_cert={tmp_path}/tls.crt,http_key={tmp_path}/tls.key"
        cluster.start()
        server.aspen("secrets", "init")
        terminals = {"laptop": Terminal(server, tmp_path / "laptop", {"c:8200": address})}
        for name, node in zip("abc", cluster, strict=True):
            places = {"/mnt/aspen": str(node.mountpoint), "/var/lib/aspenfs": str(node.state)}
            terminals[name] = Terminal(node, tmp_path / name, places)
            node.extra = {**PLAIN, "LC_ALL": "C", "no_proxy": "*"}
        server.extra |= {"GIT_SSL_CAINFO": f"{tmp_path}/tls.crt", "GIT_ASKPASS": str(password)}
        for host, command, expected in STEP.findall(PAGE.read_text()):
            output = terminals[host].type(command, expected)
            if "forge token" in command:
                password.write_text(f"#!/bin/sh\necho {output}")
                password.chmod(0o700)
                approve(f"https://{address}", output.strip())
        assert not cluster[1].lives
        assert json.loads(server.aspen("patch", "show", "team/app", "1", "--json"))["state"] == "merged"
        assert cluster[2].sh("git -C forge/team/app.git fsck --full 2>&1") == ""
