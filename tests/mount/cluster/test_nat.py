"""Members behind NAT, each with a router of its own, and all with the same private address."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import NatNetwork
from tests.support.sizes import long_only
from tests.support.waiting import wait_for

pytestmark = pytest.mark.mount

# Writes numbered files until it is told to stop, and prints those that were acknowledged: at least eleven.
WRITER = """
i=0 acknowledged=0
until [ -e {stop} ] && [ $acknowledged -gt 10 ]; do
    i=$((i + 1))
    if seq $i 20000 | dd of=files/{name}-$i conv=fsync status=none; then
        echo $i; acknowledged=$((acknowledged + 1))
    fi
done 2>/dev/null
"""


def join(cluster, node):
    """Joins without any setting, and returns what the command printed."""
    said = node.aspen("join", cluster.ticket(), str(node.mountpoint), "--name", f"n{node.number}")
    node._started()
    return said.decode()


def roles(node):
    return {row["name"]: row["role"].replace("leader", "voter") for row in node.call("status")["members"]}


def told(node, kind):
    return [each["cause"] for each in node.call("status")[kind]]


def test_a_member_behind_nat_serves_and_votes_once_that_helps():
    with Cluster(3, network=NatNetwork(3, [3])) as cluster:
        first, second, home = cluster
        first.init()
        assert "it does not vote for now: it cannot be dialled" in join(cluster, home)
        home.sh("seq 500000 > files/large")
        assert first.sh("tail -n 1 files/large; echo back > kv/answer") == "500000\n"
        assert home.sh("cat kv/answer") == "back\n"
        assert "n3 stays a learner" in first.aspen("status").decode()
        join(cluster, second)
        cluster.wait_for(lambda: set(roles(first).values()) == {"voter"})
        first.kill()
        home.sh("until echo on | dd of=files/after conv=fsync status=none; do sleep 0.1; done")
        assert second.sh("cat files/after") == "on\n"


@long_only
def test_a_member_behind_nat_catches_up_after_its_address_has_changed_under_load(tmp_path):
    network = NatNetwork(3, [3])
    with Cluster(3, network=network) as cluster, ThreadPoolExecutor() as pool:
        first, second, home = cluster
        first.init()
        join(cluster, second)
        assert "a voter" in join(cluster, home)
        stop = tmp_path / "stop"
        writers = {
            name: pool.submit(node.sh, WRITER.format(stop=stop, name=name), timeout_s=120)
            for name, node in (("first", first), ("home", home))
        }

        def await_writes():
            for name in writers:
                wanted = int(first.sh(f"ls files | grep -c ^{name}- || true")) + 10
                assert wait_for((first.mountpoint / f"files/{name}-{wanted}").exists)

        try:
            await_writes()
            network.renumber(3)
            first.sh("echo moved > files/news")
            home.sh("until grep -q moved files/news; do sleep 0.1; done")
            await_writes()
        finally:
            stop.touch()
        for name, writer in writers.items():
            numbers = writer.result().split()
            assert len(numbers) > 10
            for node in cluster:
                node.sh(f"for i in {' '.join(numbers)}; do seq $i 20000 | cmp - files/{name}-$i; done")
        cluster.wait_healthy()
        assert len(set(cluster.digests().values())) == 1


@long_only
def test_two_members_behind_nat_are_named_and_still_share_files_and_locks():
    with Cluster(4, network=NatNetwork(4, [3, 4])) as cluster:
        first, second, home, office = cluster
        first.init()
        join(cluster, second)
        join(cluster, home)
        first.insist("leader", "transfer", "n3")  # whom the next one cannot reach
        assert "it has no connection with the voter n3" in join(cluster, office)
        assert cluster.wait_leader() is not home
        for node in cluster:
            cluster.wait_for(
                lambda node=node: "n3 and n4 cannot reach each other" in str(told(node, "warnings"))
            )
            cluster.wait_for(lambda node=node: not told(node, "problems"))
            assert node.figure("members_unreachable") == 0
        home.sh("echo 0 > files/count")
        add = "echo $(($(cat files/count) + 1)) > files/count"
        count = f"for i in $(seq 20); do flock files/lock sh -c '{add}'; done"
        for node in (home, office, home):
            node.sh(f"flock -n files/lock true; {count}; seq 500000 >> files/large")
        assert office.sh("cat files/count; wc -l < files/large") == "60\n1500000\n"
        shares = first.aspen("secrets", "init")
        for node in cluster:
            node.catch_up()
        said = office.aspen("secrets", "unseal", "--cluster", stdin=shares)
        assert not home.figure("secrets_sealed"), said.decode()
        office.aspen("member", "demote", "n4")
        cluster.wait_for(lambda: "stays a learner" not in str(told(first, "warnings")))
        assert roles(first) == {"n1": "voter", "n2": "voter", "n3": "voter", "n4": "learner"}
        first.insist("leader", "transfer", "n1")
        first.insist("member", "demote", "n2")
        cluster.wait_for(lambda: "n4 cannot reach a majority of the voters" in str(told(office, "problems")))
        assert "no quorum" not in str(told(office, "problems"))
        office.sh("echo small | dd of=files/small conv=fsync status=none")
        first.insist("member", "promote", "n4")
        cluster.wait_for(lambda: "they cannot form a quorum together" in str(told(first, "problems")))
