"""Real nodes for the tests in this directory: one cluster of three for each file, healthy and empty before
and after each test.

Two more places in its network are free, for nodes that are not members (yet).
"""

import os
from collections.abc import Iterator

import pytest

from aspenfs.limits import WAL_FRAME_BYTES_MAX
from tests.support.mount import forking
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import Network, usable_network

NODES = 3
PLACES = 5


@pytest.fixture(scope="module", autouse=True)
def small_log(request: pytest.FixtureRequest) -> Iterator[None]:
    """Spares each new node filling 128 MiB with zeros, if the test file sets SMALL_LOG."""
    with pytest.MonkeyPatch.context() as patch:
        if getattr(request.module, "SMALL_LOG", False):
            patch.setenv(forking.SEGMENT_BYTES, str(2 * WAL_FRAME_BYTES_MAX))
        yield


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    network = usable_network(PLACES)
    yield network
    network.close()


@pytest.fixture(scope="module")
def shared_cluster(network: Network, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A test file's constant MODE, or else ASPEN_TEST_MODE, chooses one of `clusters.MODES`."""
    mode = getattr(request.module, "MODE", os.environ.get("ASPEN_TEST_MODE", "wsync"))
    with Cluster(NODES, network=network, mode=mode) as cluster:
        yield cluster.start()


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """The shared cluster, with a deadline for this test; afterwards it is mended and emptied, and its nodes
    are alike."""
    shared_cluster.extend()
    yield shared_cluster
    shared_cluster.extend()
    shared_cluster.revive()
    shared_cluster.wait_healthy()
    shared_cluster[1].sh("find files kv -mindepth 1 -delete")
    assert len(set(shared_cluster.digests().values())) == 1
    for node in shared_cluster:
        node.catch_up()  # no kernel may show the next test a deleted name
    shared_cluster.rest()


@pytest.fixture
def stranger(network: Network) -> Iterator[Node]:
    """A node with nothing on its disk, at a place in the network of the cluster. It is for the test to end
    its membership, if it gets one."""
    node = Node(NODES + 1, network)
    try:
        yield node
    finally:
        node.close()


@pytest.fixture
def another(network: Network) -> Iterator[Node]:
    node = Node(NODES + 2, network)
    try:
        yield node
    finally:
        node.close()


@pytest.fixture
def own_cluster() -> Iterator[Cluster]:
    """Nodes of which none has been made yet."""
    with Cluster(3) as cluster:
        yield cluster
