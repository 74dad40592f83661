"""A tag that was deployed with `git --work-tree` under release 0.6.0, through a rolling upgrade."""

from contextlib import closing

import pytest

from aspenfs.state_machine import levels
from tests.support.forge.gits import commit, git, make
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork

SMALL_LOG = True
pytestmark = pytest.mark.timeout(300)


def deploy(node, command):
    """Runs git with the shared work tree, and returns the version that is deployed afterwards."""
    git(node.mountpoint, "--git-dir=forge/site.git", "--work-tree=files", *command.split())
    return (node.mountpoint / "files/page").read_text()


def upgrade(node):
    node.stop()
    releases.upgrade(node)
    node.start()


def test_a_detached_head_of_release_0_6_0_holds_until_it_is_replaced(tmp_path):
    work = make(tmp_path / "work", 0)
    for version in ("v1", "v2", "v3"):
        commit(work, "page", version)
        git(work, "tag", version)
    with closing(releases.SIXTH()) as release, Cluster(2, network=ProxyNetwork(2)) as cluster:
        for node in cluster:
            release.used_by(node)
        first, second = cluster.start()
        git(work, "clone", "--bare", ".", first.mountpoint / "forge/site.git")
        assert deploy(first, "checkout -f v1") == "v1"

        upgrade(first)
        cluster.wait_leader()
        assert deploy(first, "checkout -f") == "v1"
        for detaching, attaching in ((first, second), (second, first)):
            assert deploy(detaching, "checkout -f v2") == deploy(detaching, "checkout -f") == "v2"
            assert deploy(attaching, "checkout -f main") == deploy(detaching, "checkout -f") == "v3"
        deploy(second, "checkout -f v1")

        upgrade(second)
        cluster.wait_for(
            lambda: (
                int((second.status() or {"feature_level": 0}).get("feature_level", levels.FIRST))
                >= levels.OWN_CHECKOUTS
            )
        )
        assert deploy(second, "checkout -f") == "v1"
        assert deploy(first, "checkout -f v2") == deploy(second, "checkout -f") == "v2"
        first.call("forge.set", name="site", branch="main")
        assert deploy(second, "checkout -f") == "v3"
