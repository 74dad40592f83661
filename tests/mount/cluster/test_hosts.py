"""What befalls hosts: another address, a clone of the machine. The cluster goes on, and says what to do."""

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import thread_states
from tests.support.mount.networks import HostNetwork
from tests.support.sizes import long_only

pytestmark = [
    pytest.mark.mount,
    pytest.mark.needs("networks"),
]
SMALL_LOG = True
CLONE = 4


class Found(Node):
    """A node whose addresses nobody chose."""

    @property
    def addresses(self) -> list[str]:
        return ["--name", f"n{self.number}"]


@pytest.fixture(scope="module")
def network() -> HostNetwork:
    return HostNetwork(CLONE)


@pytest.fixture(scope="module")
def shared_cluster(network: HostNetwork) -> Iterator[Cluster]:
    """A host keeps the address that a test has given it, so each test uses new ones."""
    with Cluster(3, network=network) as cluster:
        for number in cluster.nodes:
            cluster[number].close()
            cluster.nodes[number] = Found(number, network)
        yield cluster.start()


def problems(node: Node) -> list[str]:
    status = node.status()
    return ["no answer"] if status is None else [str(problem["cause"]) for problem in status["problems"]]


def move(network: HostNetwork, number: int, address: str) -> None:
    host = network.hosts[number]
    host.run("ip", "address", "flush", "dev", "eth0")
    host.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
    host.run("ip", "route", "add", "default", "via", "10.77.0.254")


def test_a_host_that_gets_another_address_is_found_there(cluster: Cluster, network: HostNetwork) -> None:
    """While it is down, and while it runs."""
    first, _, third = cluster
    third.stop()
    move(network, 3, "10.77.0.33")
    third.start()
    cluster.wait_healthy()
    move(network, 3, "10.77.0.34")

    def addresses() -> dict[str, list[str]]:
        return {row["name"]: row["addresses"] for row in first.call("member.list")["members"]}

    cluster.wait_for(lambda: addresses()["n3"] == ["10.77.0.34:7420"])
    cluster.wait_healthy()
    third.sh("echo moved > files/moved")
    assert first.sh("cat files/moved") == "moved\n"


def test_a_host_that_lost_the_file_with_its_addresses_is_found(cluster: Cluster) -> None:
    third = cluster[3]
    third.stop()
    (third.state / "peer.json").unlink()
    third.start()
    cluster.wait_healthy()
    assert json.loads((third.state / "peer.json").read_text())["name"] == "n3"


@long_only
def test_hosts_that_all_got_other_addresses_find_each_other_by_one_command(
    cluster: Cluster, network: HostNetwork
) -> None:
    first, *others = cluster
    for node in cluster:
        node.stop()
    for number in cluster.nodes:
        move(network, number, f"10.77.0.{60 + number}")
    with ThreadPoolExecutor(len(cluster)) as pool:  # one alone would wait for a majority
        list(pool.map(Node.start, cluster))
    cluster.wait_for(lambda: "no quorum" in str(problems(first)))
    said = first.aspen("member", "find", *(f"10.77.0.{60 + node.number}" for node in others)).decode()
    assert {*said.removeprefix("found: ").strip().split(", ")} == {"n2", "n3"}
    cluster.wait_healthy(60)
    others[0].stop()  # it finds the third one by the table
    others[0].start()
    cluster.wait_healthy()


@long_only
def test_a_host_that_listens_at_an_address_it_lost_says_what_to_do(
    cluster: Cluster, network: HostNetwork
) -> None:
    _, _, third = cluster
    third.stop()
    settings = json.loads((third.state / "peer.json").read_text())
    (third.state / "peer.json").write_text(json.dumps({**settings, "listen": "10.77.0.3:7420"}))
    move(network, 3, "10.77.0.35")
    third.start()
    assert "mount with -o listen=" in str(third.call("status")["problems"])
    third.stop()
    third.start("listen=10.77.0.35")
    cluster.wait_healthy()
    third.stop()
    (third.state / "peer.json").write_text(json.dumps(settings))  # it listens at every address again
    third.start()


@long_only
def test_a_clone_of_a_host_is_refused_and_named_and_the_host_goes_on(
    cluster: Cluster, network: HostNetwork
) -> None:
    first, _, third = cluster
    clone = Found(CLONE, network)
    try:
        # A snapshot of a machine is of one moment. A copy beside a running daemon is not.
        third.pause()
        cluster.wait_for(lambda: thread_states(third.pid) == {"T"})
        subprocess.run(["cp", "-a", str(third.state), str(clone.state)], check=True)
        third.resume()
        cluster.wait_healthy()
        for name in ("ctl.sock", "daemon.pid"):
            (clone.state / name).unlink()
        clone.start()
        assert "this node is refused: n3 is already running" in clone.said
        cluster.wait_for(lambda: any("this node is refused" in cause for cause in problems(clone)))
        for node in cluster:
            cluster.wait_for(lambda node=node: "a second n3, on 10.77.0.4" in str(problems(node)))  # type: ignore[misc]
        third.sh("echo here > files/original")
        assert first.sh("cat files/original") == "here\n"
    finally:
        clone.close()
    cluster.wait_healthy()
    third.stop()
    third.start()
    cluster.wait_healthy()
