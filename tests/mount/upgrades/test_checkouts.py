"""Deploys with `git --work-tree` go on from the heads that releases 0.6.0 and 0.7.0 have stored."""

import random
from contextlib import closing

import pytest

from tests.support.forge.deploys import ComparedSite, compare_in_turns
from tests.support.forge.gits import commit, git, make
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork

SMALL_LOG = True
pytestmark = pytest.mark.timeout(300)


OWN_CHECKOUTS_LEVEL = 8  # that of release 0.7.0


def deploy(node, command):
    """Runs git with the shared work tree, and returns the version that is deployed afterwards."""
    git(node.mountpoint, "--git-dir=forge/site.git", "--work-tree=files", *command.split())
    return (node.mountpoint / "files/page").read_text()


def wait_for_own_checkouts(cluster, node):
    cluster.wait_for(lambda: int((node.status() or {}).get("feature_level", 0)) >= OWN_CHECKOUTS_LEVEL)


@pytest.fixture
def work(tmp_path):
    work = make(tmp_path / "work", 0)
    for version in ("v1", "v2", "v3"):
        commit(work, "page", version)
        git(work, "tag", version)
    return work


def test_a_detached_head_of_release_0_6_0_holds_until_it_is_replaced(work):
    with closing(releases.SIXTH()) as release, Cluster(2, network=ProxyNetwork(2)) as cluster:
        for node in cluster:
            release.used_by(node)
        first, second = cluster.start()
        git(work, "clone", "--bare", ".", first.mountpoint / "forge/site.git")
        assert deploy(second, "checkout -f v1") == "v1"

        releases.upgrade_at_once(cluster)
        wait_for_own_checkouts(cluster, second)
        assert deploy(second, "checkout -f") == "v1"
        assert deploy(first, "checkout -f v2") == deploy(second, "checkout -f") == "v2"
        first.call("forge.set", name="site", branch="main")
        assert deploy(second, "checkout -f") == "v3"


def test_sites_on_each_hosts_disk_go_on_from_the_heads_of_both_releases(work, tmp_path):
    chance = random.Random(1)
    with (
        closing(releases.SIXTH()) as sixth,
        closing(releases.SEVENTH()) as seventh,
        Cluster(2, network=ProxyNetwork(2), deadline_s=290) as cluster,
    ):
        for node in cluster:
            sixth.used_by(node)
        first, second = cluster.start()
        for name in ("site", "idle", "staging"):
            git(work, "clone", "--bare", ".", first.mountpoint / f"forge/{name}.git")
        one = ComparedSite(tmp_path / "one", work, "site", [first], chance)
        other = ComparedSite(tmp_path / "other", work, "site", [second], chance)
        idle = ComparedSite(tmp_path / "idle", work, "idle", [first], chance)
        staging = ComparedSite(tmp_path / "staging", work, "staging", [first], chance)
        for site in (one, other, idle):
            site.compare("checkout -f v1")

        for node in cluster:
            node.stop()
            seventh.used_by(node)
            node.start()
        for node in cluster:
            wait_for_own_checkouts(cluster, node)
        for site in (one, other):
            site.compare("checkout -f v2")  # the files of 0.6.0 still have v1
        staging.compare("checkout -f -b feature v2")
        staging.delete("feature")

        releases.upgrade_at_once(cluster)
        for site in (one, idle, staging):
            site.compare("reset --hard")
        other.compare("checkout v3")
        one.compare("checkout v1")
        other.compare("checkout -f")
        compare_in_turns([one, other])
