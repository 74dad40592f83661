"""One member's disk is full: the others go on, get space back, and say which member it is."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.sizes import long_only

pytestmark = pytest.mark.mount


@pytest.fixture
def cluster(disk: Path) -> Iterator[Cluster]:
    """The third node has its state on the small disk."""
    with Cluster(3) as cluster:
        third = cluster[3]
        third.state = disk / "state"
        third.environment["ASPEN_STATE_DIR"] = str(third.state)
        yield cluster.start()


def fill(filler: Path) -> None:
    """Leaves nothing, also of what the node has given up since the last time."""
    with filler.open("ab", buffering=0) as file, suppress(OSError):
        while file.write(bytes(1 << 20)):
            pass


def inodes(node: Node) -> int:
    status = node.status()
    return -1 if status is None else int(status["figures"]["inodes"])


def problems(node: Node) -> str:
    return str((node.status() or {}).get("problems"))


@long_only
def test_a_full_member_is_named_everywhere_and_keeps_no_deleted_file(cluster: Cluster, disk: Path) -> None:
    first, _, third = cluster
    first.sh("mkdir files/many; dd if=/dev/urandom of=files/large bs=1M count=8 conv=fsync status=none")
    cluster.wait_healthy()
    filler = disk / "filler"

    def is_full() -> bool:
        fill(filler)
        first.sh("for i in $(seq 100); do head -c 15000 /dev/urandom > files/many/$RANDOM$RANDOM; done")
        status = third.status()
        return status is not None and status["state"] == "full"

    cluster.wait_for(is_full, 60)
    for node in cluster:
        cluster.wait_for(lambda node=node: f"{disk}/state is full" in problems(node))  # type: ignore[misc]
    first.sh("rm -r files/large files/many")
    for node in cluster:
        cluster.wait_for(lambda node=node: inodes(node) == 1, 40)  # type: ignore[misc]
    os.unlink(filler)
    cluster.wait_healthy()
    third.sh("echo again > files/again")
    assert first.sh("cat files/again") == "again\n"
