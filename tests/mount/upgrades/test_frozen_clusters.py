"""A cluster that an earlier release has left killed starts whole on this one (`tests/compat/`)."""

import pytest

from aspenfs.state_machine import levels
from tests.support import frozen_clusters
from tests.support.frozen_clusters import CONTENTS, FURTHER_CONTENTS, MEMBERS
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import HostNetwork
from tests.support.sizes import cases

pytestmark = pytest.mark.needs("mounts", "networks")

OLDEST, *BETWEEN, NEWEST = frozen_clusters.releases()


@pytest.mark.parametrize("release", cases(OLDEST, NEWEST, long=BETWEEN))
def test_killed_members_replay_their_logs_and_go_on(release):
    manifest = frozen_clusters.manifest(release)
    with Cluster(MEMBERS, network=HostNetwork(MEMBERS)) as cluster:
        for node in cluster:
            frozen_clusters.unpack(release, node.number, node.state)
        cluster.revive()
        cluster.wait_for(
            lambda: all(node.call("status")["feature_level"] == levels.KNOWN for node in cluster)
        )
        for node in cluster:
            assert node.sh(CONTENTS).splitlines() == manifest["contents"]
        if "shares" in manifest:
            cluster[2].aspen("secrets", "unseal", stdin="\n".join(manifest["shares"][:3]).encode())
            assert cluster[2].sh(FURTHER_CONTENTS).splitlines() == manifest["further_contents"]
        cluster.wait_usable(60)
        assert len(set(cluster.digests().values())) == 1
