"""Release 0.7.0 cannot read repositories with SHA-256, so none comes to exist beside it."""

from contextlib import closing

import pytest

from tests.support.forge.first_pushes import push_without_asking
from tests.support.forge.gits import git, make, refused
from tests.support.forge.sequences import serving
from tests.support.mount import releases
from tests.support.mount.clusters import Cluster
from tests.support.mount.commanding import says
from tests.support.mount.networks import ProxyNetwork

SMALL_LOG = True
pytestmark = pytest.mark.timeout(300)


def upgrade(cluster, node):
    node.stop()
    releases.upgrade(node)
    node.start()
    cluster.wait_leader()


def test_each_entrance_names_the_old_member_until_it_is_upgraded(tmp_path):
    work = make(tmp_path / "work", object_format="sha256")
    with closing(releases.SEVENTH()) as release, Cluster(2, network=ProxyNetwork(2)) as cluster:
        for node in cluster:
            release.used_by(node)
        new, old = serving(cluster)
        upgrade(cluster, new.mount)
        new.write("sys/unseal", key=new.unseal_key)
        name = new.create()
        token = new.token("ann")
        refused(work, "init", "--bare", "--object-format=sha256", new.mount.mountpoint / "forge/made.git")
        reasons = [
            new.mount.new_log(),
            push_without_asking(new, name, token, work, "refs/heads/main"),
            says(new.mount, "forge create chosen --object-format sha256", code=1),
            says(new.mount, f"forge set {name} --object-format sha256", code=1),
            says(new.mount, f"forge import {work} imported", code=1),
            says(new.mount, f"forge mirror mirrored {work}", code=1),
        ]
        for reason in reasons:
            assert "cannot use SHA-256 yet" in reason
            assert "install this release of aspenfs on" in reason
        assert {one["object_format"] for one in new.call("forge.list")} == {"sha1"}
        plain = new.create()
        new.git(make(tmp_path / "plain"), "push", new.url(plain, token), "main")
        git(old.mount.mountpoint / f"forge/{plain}.git", "fsck")

        upgrade(cluster, old.mount)
        cluster.wait_for(lambda: int((new.mount.status() or {}).get("feature_level", 0)) >= 9)
        assert "ok refs/heads/main" in push_without_asking(new, name, token, work, "refs/heads/main")
        git(old.mount.mountpoint / f"forge/{name}.git", "fsck")
