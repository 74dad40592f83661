"""One member's disk is full: the others go on, get space back, and say which member it is."""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import free_port, usable_network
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


def warnings(node: Node) -> str:
    return str((node.status() or {}).get("warnings"))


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


def test_probes_and_clients_avoid_a_full_member_only_while_another_takes_writes(disk: Path) -> None:
    metrics, etcd = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with Cluster(2, network=usable_network(4)) as cluster, ExitStack() as stack:
        other, full = cluster
        full.state, full.options = disk / "state", f"metrics={metrics},etcd={etcd}"
        full.environment["ASPEN_STATE_DIR"] = str(full.state)
        open_secrets(cluster.start())
        make_export(other)
        free, pinned = (stack.enter_context(closing(ClientHost(n, cluster.network))) for n in (3, 4))
        free.attach(add_client(other, "all", "free", full, other))
        pinned.attach(add_client(other, "all", "pinned", full))
        other.sh("echo 1 | tee files/old files/kept")
        held = [
            stack.enter_context(open(one.mountpoint / f"files/{one.number}", "wb", 0))
            for one in (free, pinned)
        ]
        for file in held:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(b"before ")

        def probes() -> list[int]:
            urls = f"{metrics}/readyz {etcd}/readyz {etcd}/health {etcd}/health?exclude=NOSPACE"
            curl = "curl", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"
            return [int(full.run(*curl, url).stdout) for url in urls.split()]

        def is_full() -> bool:
            other.sh("head -c 200k /dev/urandom > kv/traffic")
            was_released = full.has_released_reserve()
            fill(disk / "filler")  # also the space of the reserve, with which the member would recover
            return was_released and full.has_released_reserve()

        assert probes() == [200, 200, 200, 200]
        other.aspen("secrets", "seal")
        cluster.wait_for(lambda: "secrets_sealed" in str(full.call("status")["conditions"]))
        other.run("fallocate", "-l", str(shutil.disk_usage(disk).free - 900_000), str(disk / "filler"))
        cluster.wait_for(lambda: "cannot write through its member n2" in warnings(free))
        assert probes() == [200, 200, 200, 200], "keys still fit"
        cluster.wait_for(is_full)
        cluster.wait_for(lambda: probes() == [200, 200, 503, 200])
        assert free.figure("connections_total") == 1

        open_secrets(cluster)
        cluster.wait_for(lambda: probes() == [503, 503, 503, 200])
        free.wait_connected(but=full)
        free.sh("echo moved | dd of=files/new conv=fsync")
        cluster.wait_for(lambda: "no majority of the voters has space" in warnings(free))
        assert "No space" in free.sh("! dd if=/dev/urandom of=files/large bs=1M count=1 conv=fsync 2>&1")
        cluster.wait_for(
            lambda: pinned.figure("connections_total") > 1 and "cannot write" in warnings(pinned)
        )
        assert pinned.sh("rm files/old; cat files/kept") == "1\n"

        os.unlink(disk / "filler")
        cluster.wait_for(
            lambda: (
                probes() == [200, 200, 200, 200] and "cannot write" not in warnings(pinned) + warnings(free)
            )
        )
        assert other.sh("flock -n files/3 true || flock -n files/4 true || echo held") == "held\n"
        for file in held:
            file.write(b"after")
            os.fsync(file.fileno())
        assert other.sh("cat files/3 files/4") == 2 * "before after"
