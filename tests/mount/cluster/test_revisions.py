"""The revision of a linearizable read never goes back, whichever member answers."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.delegations import held_directory
from tests.support.sizes import long_only
from tests.support.waiting import pause

pytestmark = pytest.mark.mount
SMALL_LOG = True


def revision(node):
    return node.call("kv.range", start=b"a", end=b"b")["revision"]


@long_only
def test_a_follower_that_misses_the_commit_of_its_own_write_reports_no_older_revision():
    with Cluster(3, mode="nowsync") as cluster, ThreadPoolExecutor() as pool:
        leader, writer, other = cluster.start()
        for _ in range(3):
            path = held_directory(cluster, writer)
            for node in (writer, other) * 20:  # both get a read lease
                revision(node)
                pause(0.02)
            other.pause()  # so the commit waits
            (writer.mountpoint / path / "new").mkdir()
            pause(0.06)
            cluster.network.cut(leader.number, writer.number)
            other.resume()
            pause(0.04)
            first, second = revision(leader), pool.submit(revision, writer)
            pause(0.1)
            cluster.mend()
            assert second.result() >= first
