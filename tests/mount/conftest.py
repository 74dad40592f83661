"""Fixtures of the tests on real mounts. All but those in `without/` get the mark `mount`."""

import itertools
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from aspenfs.limits import WAL_FRAME_BYTES_MAX
from tests.support.mount import forking
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.disks import loop_disk
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.mounting import ROOT, Mount
from tests.support.mount.networks import Network, usable_network
from tests.support.mount.on_client import ON_CLIENT, is_left_out
from tests.support.mount.places import Place, ext4_directory

SMALL_DISK_BYTES: Final = 384 << 20  # 128 MiB are for the log, 48 are kept back
NODES: Final = 3
PLACES: Final = 5  # in the network; two are for nodes that are not members
_numbers: Final = itertools.count(1)

# By itself, pytest shows the values in a failed assertion only for test files.
pytest.register_assert_rewrite(
    "tests.support.mount.cases_coherence",
    "tests.support.mount.cases_locks",
    "tests.support.mount.cases_paths",
    "tests.support.mount.holders",
)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents and item.path.parent != here / "without":
            item.add_marker("mount")
    if ON_CLIENT:
        config.hook.pytest_deselected(items=[item for item in items if is_left_out(item)])
        items[:] = [item for item in items if not is_left_out(item)]


@pytest.fixture(scope="session", autouse=True)
def fork_server() -> Iterator[None]:
    with forking.serving():
        # Without the server every test still passes, only much more slowly.
        command = [sys.executable, "-m", "aspenfs.cli.mount"]
        assert forking.forked(command, {"PYTHONPATH": str(ROOT)}) != command
        yield


@pytest.fixture(scope="module")
def unforked() -> Iterator[None]:
    """Programs start in the ordinary way, for a file whose tests look at them as processes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(forking.UNFORKED, "1")
        yield


@pytest.fixture(scope="session" if "ASPEN_TEST_NODES" in os.environ else "module")
def shared_mount() -> Iterator[Mount]:
    """One mount for the tests of a file; with ASPEN_TEST_NODES=3 that of a follower of three,
    with 1 that of a node alone that has a network. With ASPEN_TEST_CLIENT too, it is that of a client of
    this node (`on_client.py`). Those take longer to make, so all files share them."""
    nodes = int(os.environ.get("ASPEN_TEST_NODES", "0"))
    mode = os.environ.get("ASPEN_TEST_MODE", "wsync")
    if ON_CLIENT:
        layout = f"c{nodes} {os.environ['ASPEN_TEST_CLIENT']}"
        with exporting_cluster(nodes, mode=mode) as cluster, Fleet(cluster, layout) as fleet:
            fleet.rest()
            yield fleet[1]
        return
    if nodes:
        with Cluster(nodes, mode=mode) as cluster:
            cluster.start().rest()
            yield cluster[nodes]
        return
    mount = Mount()
    try:
        yield mount.start()
    finally:
        mount.close()


def deadline_s(request: pytest.FixtureRequest) -> float | None:
    """Of the mount of a test that may take longer than others; None: the usual one."""
    marker = request.node.get_closest_marker("timeout")
    return None if marker is None else marker.args[0] - 10.0


@pytest.fixture
def mount(shared_mount: Mount, request: pytest.FixtureRequest) -> Iterator[Mount]:
    """The shared mount, with a deadline for this test, and healthy after it."""
    shared_mount.extend(deadline_s(request))
    shared_mount.new_log()
    yield shared_mount
    shared_mount.rest()
    shared_mount.assert_healthy()


@pytest.fixture
def own_mount() -> Iterator[Mount]:
    """A mount of the test's own, started; it may be killed, stopped and started again."""
    mount = Mount()
    try:
        yield mount.start()
    finally:
        mount.close()


@pytest.fixture(scope="session")
def ext4() -> Iterator[Path]:
    """A directory on a plain ext4, which tells whether an expectation is right."""
    with ext4_directory() as path:
        yield path


@pytest.fixture(params=["aspen", "ext4"])
def place(request: pytest.FixtureRequest) -> Iterator[Place]:
    """An empty directory in files/, and in a second run of the test one on ext4; the umask is 022."""
    before = os.umask(0o022)
    try:
        is_aspen = request.param == "aspen"
        if is_aspen:
            above = request.getfixturevalue("mount").mountpoint / "files"
        else:
            above = request.getfixturevalue("ext4")
        path = above / f"{next(_numbers)}"
        path.mkdir()
        yield Place(path, is_aspen)
    finally:
        os.umask(before)


@pytest.fixture
def here(place: Place) -> Path:
    """The directory of `place`, for tests that expect the same everywhere."""
    return place.path


@pytest.fixture
def mkfs() -> list[str]:
    """The command that formats `disk`."""
    return ["mkfs.ext4", "-q", "-F", "-m", "0"]


@pytest.fixture
def disk(mkfs: list[str]) -> Iterator[Path]:
    """A small file system of its own on a loop device, which goes with its mount."""
    with loop_disk(mkfs, SMALL_DISK_BYTES) as mountpoint:
        yield mountpoint


# --- clusters ---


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
    """One cluster for the tests of a file.

    The file's constant MODE, or else ASPEN_TEST_MODE, chooses one of `clusters.MODES`.
    """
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
