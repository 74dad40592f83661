"""A share waits for feature level 13, since a member of the previous release would let its readers write."""

from contextlib import closing

import pytest

from aspenfs.state_machine import levels
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster

pytestmark = pytest.mark.mount


def test_nothing_is_shared_until_the_last_member_is_upgraded(unforked):
    with Cluster(2) as cluster, closing(releases.PREVIOUS()) as release:

        def upgrade(node):
            node.stop()
            releases.upgrade(node)
            node.start()
            cluster.wait_leader()

        for node in cluster:
            release.used_by(node)
        first, second = cluster.start()
        upgrade(first)
        first.aspen("secrets", "init")
        first.aspen("identity", "group", "dev", "--policies", "default")
        sharing = "share", "files/team", "--with", "@dev"
        assert "n2" in first.refused(*sharing)
        assert (first.sh("ls files"), first.call("share.list")["shares"]) == ("", [])
        upgrade(second)
        first.insist(*sharing)
        assert first.status()["feature_level"] >= levels.SHARES
        assert second.sh("stat -c %a files/team") == "750\n"
