"""Clients in clusters that were not made for them: beside a member of release 0.2.0, and of a node that was
mounted without a network.
"""

import json
from contextlib import closing

import pytest

from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import usable_network

SMALL_LOG = True
pytestmark = pytest.mark.mount


def test_a_client_passes_over_a_member_of_release_0_2_0_and_sees_its_changes() -> None:
    with closing(releases.SECOND()) as release, Cluster(2, network=usable_network(3)) as cluster:
        new, old = cluster
        release.found(new)
        release.used_by(old)
        shares = cluster.start()[1].aspen("secrets", "init", "--shares", "1", "--threshold", "1", "--json")
        make_export(new)
        with closing(ClientHost(3, cluster.network)) as host:
            host.attach(add_client(new, "all", "ci", old, new))
            assert host.member() == new.number
            for writer, reader in [(old, host), (host, old)] * 2:
                writer.sh(f"echo {writer.number} >> files/log")
                assert reader.sh("tail -n 1 files/log") == f"{writer.number}\n"
            assert b"connected" in new.aspen("client", "list")
        old.aspen("secrets", "unseal", stdin=json.loads(shares)["keys_base64"][0].encode())
        old.aspen("check")


def test_a_node_without_a_network_begins_to_listen_for_its_first_export() -> None:
    with Cluster(1, network=usable_network(2)) as cluster, closing(ClientHost(2, cluster.network)) as host:
        node = cluster[1].start("create")
        node.sh("echo old > files/a; ls files; cat files/a; test ! -e files/b")
        open_secrets(cluster)
        host.attach(make_export(node))
        host.sh("echo new > files/b; mv files/b files/a; mkdir files/b")
        assert node.sh("cat files/a; ls files; test -d files/b").split() == ["new", "a", "b"]
        host.sh("flock files/a true")
