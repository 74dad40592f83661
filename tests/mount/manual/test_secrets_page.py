"""docs/secrets.md, line by line, on a cluster of three; its reference page makes another cluster."""

import ast
import re
import sys
from collections.abc import Iterator

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import read_pid
from tests.support.mount.networks import Network, usable_network
from tests.support.mount.sessions import ANOTHER, sessions, type_in
from tests.support.waiting import wait_for


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    network = usable_network(4)
    yield network
    network.close()


def test_the_page_is_true_on_a_cluster_of_three(network: Network) -> None:
    first, (last,) = sessions("docs/secrets.md"), sessions("docs/reference/secrets.md")
    assert any(ANOTHER in command for command, _ in last)
    another = Node(4, network)
    try:
        with Cluster(3, network=network) as cluster:
            cluster.start()
            for steps in first:
                type_in(cluster[1], steps)
            shares = (cluster[1].base / "shares").read_text()
            cluster[3].catch_up()
            cluster[3].aspen("secrets", "unseal", stdin=(cluster[1].base / "new-shares").read_bytes())
            assert "hunter2" in cluster[3].sh("cat secrets/secret/app/db")
            token = re.findall(r"root token: (\S+)", shares)[0]
            assert same_by_hvac(cluster[1], token) == {"user": "app", "password": "hunter2"}
            type_in(another, last)
            another.pid = read_pid(another.state / "daemon.pid")
            assert wait_for(lambda: another.aspen("secrets", "status", check=False) == b"open\n", 20)
            assert "s3cret" in another.sh(
                "setpriv --reuid=33 --regid=33 --clear-groups cat secrets/secret/web/session"
            )
    finally:
        another.close()


def same_by_hvac(node: Node, token: str) -> object:
    """What a program gets that runs on this node's host and uses Vault's client."""
    node.stop()
    node.start("http=127.0.0.1:8200")
    code = (
        "import hvac, sys; client = hvac.Client('http://127.0.0.1:8200', token=sys.argv[1]); "
        "print(client.secrets.kv.v2.read_secret('app/db')['data']['data'])"
    )
    shares = (node.base / "new-shares").read_text()
    node.aspen("secrets", "unseal", stdin=shares.encode())
    return ast.literal_eval(node.run(sys.executable, "-c", code, token).stdout.decode())
