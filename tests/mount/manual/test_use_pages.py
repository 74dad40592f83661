"""The sessions of the pages on files, keys, etcd's API, topics and watches, each on a node of its own."""

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port
from tests.support.mount.sessions import sessions, type_in, type_page
from tests.support.sizes import long_only
from tests.support.web.self_signed import make

SMALL_LOG = True

pytestmark = pytest.mark.timeout(300)


def type_with(node, page, places):
    """Types a page on a node with unsealed secrets, after replacing the addresses and files in `places`."""
    node.aspen("secrets", "init")
    steps = [step for session in sessions(page) for step in session]
    for shown, real in places.items():
        steps = [(command.replace(shown, real), output) for command, output in steps]
    type_in(node, [("cd /root/; export no_proxy='*' PASSWORD=opensesame\n", ""), *steps])


@long_only
@pytest.mark.parametrize("page", ["docs/files.md", "docs/kv.md"])
def test_the_page_is_true(page):
    type_page(page)


@long_only
@pytest.mark.parametrize("page", ["docs/topics.md", "docs/watches.md"])
def test_the_page_is_true_with_secrets_and_http(page, tmp_path):
    allowed = tmp_path / "hooks.toml"
    allowed.touch(0o600)
    allowed.write_text('webhook.allow = ["127.0.0.1"]')
    address = f"127.0.0.1:{free_port()}"
    with Cluster(1, options=f"http={address},hooks={allowed}") as cluster:
        places = dict.fromkeys(("127.0.0.1:8200", "ci.example.com", "chat.example.com"), address)
        type_with(cluster.start()[1], page, places)


@long_only
def test_etcdctl_connects_in_each_way_of_the_page():
    places = {"*:": "127.0.0.1:", "node1": "localhost", ":2379": f":{free_port()}"}
    with Cluster(1) as cluster:
        node = cluster.start()[1]
        make(node.base / "aspen-etcd", "localhost")
        make(node.base / "web", "web")
        type_with(node, "docs/etcd.md", places | {"clients-ca.crt": "web.crt", "ca.crt": "aspen-etcd.crt"})
