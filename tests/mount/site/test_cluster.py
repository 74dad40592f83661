"""The web pages over HTTPS on two nodes: one session for both, and what is left without a majority."""

import json
from pathlib import Path

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import free_port
from tests.support.web.self_signed import make

SMALL_LOG = True


def test_a_session_holds_on_every_node_and_shows_the_health_without_a_majority(tmp_path: Path) -> None:
    make(tmp_path / "tls", "localhost")
    files = f"http_cert={tmp_path}/tls.crt,http_key={tmp_path}/tls.key"
    urls: dict[Node, str] = {}

    def curl(node: Node, address: str, *more: str) -> str:
        jar, url = str(tmp_path / "cookies"), urls[node]
        options = "-si", "--noproxy", "*", "--cacert", f"{tmp_path}/tls.crt", "-b", jar, "-c", jar
        return node.run(
            "curl", *options, "-H", f"Origin: {url}", *more, url + address, timeout_s=90
        ).stdout.decode()

    with Cluster(2, deadline_s=230) as cluster:
        for node in cluster:
            port = free_port()
            node.options, urls[node] = f"http=127.0.0.1:{port},{files}", f"https://localhost:{port}"
        one, two = cluster.start()
        made = json.loads(one.aspen("secrets", "init", "--shares", "1", "--threshold", "1", "--json"))
        token = one.aspen("forge", "token", "ann").decode().strip()
        answer = curl(one, "/sign-in", "-d", f"token={token}")
        assert "set-cookie: __Host-aspen=" in answer
        assert "; Secure" in answer
        assert "aspen secrets unseal" in curl(two, "/forge")
        two.aspen("secrets", "unseal", stdin=made["keys"][0].encode())
        one.aspen("forge", "create", "demo")
        assert curl(one, "/forge/demo/-/issues/new", "-d", "title=Everywhere").startswith("HTTP/1.1 303")
        assert "Everywhere" in curl(two, "/forge/demo/-/issues/1")
        one.kill()
        two.wait_leaderless()
        assert "not healthy" in curl(two, "/cluster")
