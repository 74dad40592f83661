"""The history of files stays within its budget, and gives way to live data on a small disk."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from aspenfs.limits import KIB, MIB
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import take_moment
from tests.support.mount.storing import aspen
from tests.support.object_store.servers import Rclone
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.needs("mounts")]
ANN = 1001
BOB = 1002


@pytest.fixture(scope="module")
def shared_node() -> Iterator[Node]:
    with Cluster(1, network=Loopback(1)) as cluster:
        yield cluster.start()[1]


@pytest.fixture
def node(shared_node: Node) -> Iterator[Node]:
    shared_node.extend()
    yield shared_node
    assert aspen(shared_node, "check").endswith(b"clean\n")
    aspen(shared_node, "pruning", "resume")
    aspen(shared_node, "snapshot", "delete", "--all")
    shared_node.call("files.keep", keep_s=0, budget_bytes=0)
    shared_node.sh("find files -mindepth 1 -delete")
    shared_node.assert_healthy()


@pytest.fixture
def small_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """One node, not started, on a disk of 800 MiB, of which 100 are the headroom."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=800M,mode=755", "none", tmp_path], check=True)
    try:
        with Cluster(1, network=Loopback(1)) as cluster:
            cluster[1].state = tmp_path / "state"
            cluster[1].environment["ASPEN_STATE_DIR"] = str(cluster[1].state)
            yield cluster
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=True)


def save(node: Node, name: str, size: int, owner: int = 0) -> None:
    with open(node.mountpoint / "files" / name, "wb") as file:
        os.fchown(file.fileno(), owner, owner)
        for start in range(0, size, MIB):
            file.write(os.urandom(min(MIB, size - start)))
        file.flush()
        os.fsync(file.fileno())


def kept(node: Node, moments: list[str], name: str) -> str:
    """Returns a sign for each moment: + if it can read the file, - if that is forgotten, x if it is gone."""
    letters = []
    for moment in moments:
        try:
            with open(node.mountpoint / ".snapshots" / moment / "files" / name, "rb") as file:
                file.read(1)
            letters.append("+")
        except OSError as error:
            letters.append({errno.ENODATA: "-", errno.ENOENT: "x"}[error.errno])
    return "".join(letters)


def versions(node: Node, count: int, sizes: dict[str, tuple[int, int]]) -> list[str]:
    """Saves each file `count` times, with its size and owner. Returns the moment after each round."""
    moments = []
    for _ in range(count):
        for name, (size, owner) in sizes.items():
            save(node, name, size, owner)
        moments.append(take_moment(node))
    return moments


def shortened(node: Node) -> str:
    conditions = node.call("status")["conditions"]
    return "".join(found["cause"] for found in conditions if found["name"] == "file_history_short")


def test_the_user_who_holds_most_loses_the_oldest_of_the_costliest_versions(node: Node) -> None:
    files = {"dump": (MIB, ANN), "notes": (20 * KIB, ANN), "video": (MIB // 4, BOB)}
    moments = versions(node, 10, files)
    result = node.call("files.keep", space=True)
    assert 9 * (MIB + MIB // 4) < result["bytes"] < 12 * MIB
    result = node.call("files.keep", budget_bytes=7 * MIB, space=True)
    assert 5 * MIB < result["counted_bytes"] <= 7 * MIB
    assert kept(node, moments, "notes") == kept(node, moments, "video") == "+" * 10
    dumps = kept(node, moments, "dump")
    assert (dumps.count("-"), dumps[-3:]) == (5, "+++")
    assert wait_for(lambda: f"most of them of uid {ANN}, to stay within" in shortened(node), DEADLINE_S)
    assert node.figure("files_history_bytes") == result["bytes"]
    assert node.figure("files_history_complete_timestamp_seconds") == result["complete_s"]
    node.call("files.keep", budget_bytes=1024 * MIB)
    assert wait_for(lambda: not shortened(node), DEADLINE_S)


def test_many_small_versions_make_their_owner_lose_before_a_colleague_with_larger_ones(node: Node) -> None:
    files = {f"part{number}": (100 * KIB, ANN) for number in range(10)} | {"video": (MIB // 2, BOB)}
    moments = versions(node, 6, files)
    node.call("files.keep", budget_bytes=5 * MIB, space=True)
    assert kept(node, moments, "video") == "+" * 6
    assert "-" in kept(node, moments, "part0")


def test_deleted_files_count_for_their_owner(node: Node) -> None:
    moments = []
    for _ in range(6):
        save(node, "copy", MIB, ANN)
        save(node, "report", MIB // 4)
        moments.append(take_moment(node))
        node.sh("{ rm files/copy; sync files; } < files/copy")  # as in the trash, the data outlives the name
    node.call("files.keep", budget_bytes=5 * MIB, space=True)
    assert kept(node, moments, "report") == "+" * 6
    assert wait_for(lambda: shortened(node), DEADLINE_S)
    assert f"most of them of uid {ANN}" in shortened(node)


def test_the_budget_applies_by_itself_and_spares_one_huge_removal(node: Node) -> None:
    node.call("files.keep", budget_bytes=2 * MIB)
    save(node, "project", 10 * MIB)
    before = take_moment(node)
    node.sh("rm files/project")
    moments = versions(node, 5, {"dump": (MIB, 0)})
    assert wait_for(lambda: kept(node, moments, "dump").startswith("--"), DEADLINE_S)
    assert kept(node, [before], "project") == "+"


def test_an_exempt_directory_gives_way_first_and_without_a_warning(node: Node) -> None:
    node.sh("mkdir files/cache")
    aspen(node, "trash", "exempt", "files/cache")
    save(node, "cache/download", MIB)
    node.sh("mv files/cache/download files/report")
    moments = versions(node, 6, {"cache/page": (MIB // 2, BOB), "report": (MIB, ANN)})
    result = node.call("files.keep", budget_bytes=6 * MIB - 100 * KIB, space=True)
    assert kept(node, moments, "report") == "+" * 6
    assert kept(node, moments, "cache/page").count("-") >= 2
    assert result["complete_s"] == result["oldest_s"]


def test_names_that_exceed_the_bound_for_rows_cost_the_oldest_moments(node: Node) -> None:
    moments = []
    for _ in range(6):
        node.sh("rm -rf files/build; mkdir files/build; cd files/build; seq 100 | xargs touch")
        save(node, "notes", 100)
        moments.append(take_moment(node))
    node.call("files.keep", budget_bytes=MIB, space=True)
    assert kept(node, moments, "notes").replace("x", "", 3) in ("+++", "x++")


def test_what_live_files_and_snapshots_have_is_not_counted(node: Node) -> None:
    node.sh("head -c 3M /dev/urandom > files/a; head -c 3M /dev/urandom > files/b")
    take_moment(node)
    aspen(node, "snapshot", "create", "s")
    node.sh("rm files/b; cp files/a files/c")
    take_moment(node)
    node.sh("rm files/c")
    assert node.call("files.keep", space=True)["bytes"] < 100 * KIB
    aspen(node, "snapshot", "delete", "s")
    assert node.call("files.keep", space=True)["bytes"] // MIB == 3


def test_a_pause_keeps_versions_beyond_the_budget(node: Node) -> None:
    assert aspen(node, "pruning", "pause") == b"pruning is paused until `aspen pruning resume`\n"
    moments = versions(node, 5, {"dump": (MIB, 0)})
    node.call("files.keep", budget_bytes=MIB, space=True)
    assert kept(node, moments, "dump") == "+++++"
    assert wait_for(lambda: b"paused, by `aspen pruning pause`" in aspen(node, "status"), DEADLINE_S)
    aspen(node, "pruning", "resume")
    assert wait_for(lambda: kept(node, moments, "dump").count("-") == 3, DEADLINE_S)


def free_bytes(node: Node) -> int:
    return shutil.disk_usage(node.state).free


def leave_free(node: Node, size: int) -> None:
    with open(node.state.parent / "filler", "ab") as file:
        os.posix_fallocate(file.fileno(), file.tell(), free_bytes(node) - size)


def test_the_history_gives_way_before_the_trash_expires_early(small_cluster: Cluster) -> None:
    node = small_cluster.start()[1]
    node.call("files.keep", budget_bytes=1024 * MIB)
    aspen(node, "trash", "keep", "7d")
    for _ in range(4):  # the trash would give up the oldest of these versions
        save(node, "new", 40 * MIB)
        node.sh("mv files/new files/saved")
    moments = versions(node, 4, {"dump": (64 * MIB, 0), "notes": (100, 0)})
    leave_free(node, 140 * MIB)
    assert wait_for(lambda: free_bytes(node) > 200 * MIB, DEADLINE_S)
    assert "-" in kept(node, moments, "dump")
    assert kept(node, moments, "notes") == "++++"
    assert wait_for(lambda: "because a member's disk" in shortened(node), DEADLINE_S)
    assert aspen(node, "trash", "list").count(b"(replaced)") == 3


def test_a_write_waits_for_the_space_of_a_history_even_if_pruning_is_paused(small_cluster: Cluster) -> None:
    node = small_cluster.start()[1]
    aspen(node, "pruning", "pause")
    moments = versions(node, 4, {"dump": (80 * MIB, 0), "notes": (100, 0)})
    leave_free(node, 170 * MIB)  # under a quarter, with 70 above the headroom
    node.call("files.keep", space=True)
    assert kept(node, moments, "dump") == "++++"
    save(node, "new", 200 * MIB)
    assert kept(node, moments, "notes") == "++++"
    with pytest.raises(OSError, match="No space left"):
        save(node, "too-large", 400 * MIB)
    with pytest.raises(OSError, match="No space left"):
        os.readlink(node.mountpoint / ".snapshots" / f"~next{take_moment(node)}")
    node.sh("rm files/dump")  # the moments have it
    save(node, "in-its-place", 20 * MIB)


def test_a_disk_with_the_cache_of_a_bucket_costs_no_version(small_cluster: Cluster) -> None:
    node = small_cluster[1]
    with Rclone() as store:
        node.extra.update(store.environment)
        node.init("--chunks", "s3://chunks/demo")
        moments = versions(node, 3, {"dump": (10 * MIB, 0)})
        leave_free(node, 110 * MIB)  # without a bucket, that disk would be full
        assert node.call("files.keep", space=True)["bytes"] > 20 * MIB
        assert kept(node, moments, "dump") == "+++"
        node.stop()
