"""The history of files stays within its budget, and gives way to live data on a small disk."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from aspenfs.features.files.service.maintenance import CARE_S
from aspenfs.limits import KIB, MIB
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.disks import loop_disk
from tests.support.mount.file_history import ShiftedClock, skip_scheduled_moments, take_moment
from tests.support.mount.storing import aspen
from tests.support.object_store.servers import Rclone
from tests.support.waiting import DEADLINE_S, pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.needs("mounts")]
ANN = 1001
BOB = 1002


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory) -> Iterator[Node]:
    with Cluster(1, network=Loopback(1)) as cluster:
        cluster[1].clock = ShiftedClock(cluster, tmp_path_factory.mktemp("clock"))
        skip_scheduled_moments(cluster)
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
            skip_scheduled_moments(cluster)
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


def let_an_hour_pass(node: Node) -> None:
    """After it, the versions so far count against the budget."""
    take_moment(node)
    node.clock.jump(3700)


def shortened(node: Node) -> str:
    conditions = node.call("status")["conditions"]
    return "".join(found["cause"] for found in conditions if found["name"] == "file_history_short")


def test_the_user_who_holds_most_loses_the_oldest_of_the_costliest_versions(node: Node) -> None:
    files = {"dump": (MIB, ANN), "notes": (20 * KIB, ANN), "video": (MIB // 4, BOB)}
    moments = versions(node, 10, files)
    assert node.call("files.keep", space=True)["counted_bytes"] == 0
    let_an_hour_pass(node)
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
    let_an_hour_pass(node)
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
    let_an_hour_pass(node)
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
    let_an_hour_pass(node)
    assert wait_for(lambda: kept(node, moments, "dump").startswith("--"), DEADLINE_S)
    assert kept(node, [before], "project") == "+"


def test_an_exempt_directory_gives_way_first_and_without_a_warning(node: Node) -> None:
    node.sh("mkdir files/cache")
    aspen(node, "trash", "exempt", "files/cache")
    save(node, "cache/download", MIB)
    node.sh("mv files/cache/download files/report")
    moments = versions(node, 6, {"cache/page": (MIB // 2, BOB), "report": (MIB, ANN)})
    let_an_hour_pass(node)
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
    assert wait_for(lambda: "because names, small files and the ends" in shortened(node), DEADLINE_S)


def test_the_trash_leaves_nothing_in_the_history_once_no_moment_has_the_name(node: Node) -> None:
    aspen(node, "trash", "keep", "7d")
    take_moment(node)
    node.sh("cd files; for f in out back; do head -c 2M /dev/urandom > $f; done; rm out back")
    take_moment(node)
    aspen(node, "trash", "restore", "files/back")
    restored = take_moment(node)
    node.sh("aspen trash keep 0; aspen trash empty files; rm files/back")
    assert node.call("files.keep", space=True)["bytes"] // MIB == 2
    assert kept(node, [restored], "back") == "+"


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
    let_an_hour_pass(node)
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


def test_a_short_disk_costs_no_version_and_counts_the_history_as_free(small_cluster: Cluster) -> None:
    node = small_cluster.start()[1]
    aspen(node, "trash", "keep", "7d")
    for _ in range(4):  # the trash would give up the oldest of these versions
        save(node, "new", 40 * MIB)
        node.sh("mv files/new files/saved")
    moments = versions(node, 3, {"dump": (40 * MIB, 0)})
    node.call("files.keep", space=True)
    leave_free(node, 155 * MIB)  # under a fifth, with 55 above the headroom
    assert shutil.disk_usage(node.mountpoint / "files").free > 125 * MIB
    pause(2 * CARE_S)
    assert kept(node, moments, "dump") == "+++"
    assert aspen(node, "trash", "list").count(b"(replaced)") == 3
    assert not node.call("status")["conditions"]


def test_a_writer_that_retries_beside_a_snapshot_of_the_disk_costs_one_cut() -> None:
    with loop_disk(["mkfs.btrfs", "-q"], 2048 * MIB) as disk, Cluster(1, network=Loopback(1)) as cluster:
        node = cluster[1]
        node.state = disk / "state"
        node.environment["ASPEN_STATE_DIR"] = str(node.state)
        skip_scheduled_moments(cluster)
        cluster.start()
        moments = versions(node, 12, {"dump": (64 * MIB, 0)})
        node.run("btrfs", "subvolume", "snapshot", "-r", str(disk), str(disk / "hourly"))
        leave_free(node, 400 * MIB)
        kept_after_each = []
        for _ in range(3):
            with pytest.raises(OSError, match="No space left"):
                save(node, "too-large", 1000 * MIB)
            node.sh("rm -f files/too-large")  # while Btrfs withholds the freed space, it is not even created
            kept_after_each.append(kept(node, moments, "dump"))
            wait_for(lambda: free_bytes(node) > 350 * MIB, 10)
        assert 6 < kept_after_each[0].count("+") < 12
        assert kept_after_each[-1].count("+") >= kept_after_each[0].count("+") - 1, kept_after_each


def test_full_segments_take_only_their_size_on_xfs() -> None:
    with loop_disk(["mkfs.xfs", "-q"], 2048 * MIB) as disk, Cluster(1, network=Loopback(1)) as cluster:
        node = cluster[1]
        node.state = disk / "state"
        node.environment["ASPEN_STATE_DIR"] = str(node.state)
        save(cluster.start()[1], "dump", 200 * MIB)
        *full, _ = map(os.stat, sorted((node.state / "blobs").glob("*.segment")))
        assert [info.st_blocks * 512 - info.st_size < MIB for info in full] == [True] * 3


def test_a_write_waits_for_the_space_of_a_history_even_if_pruning_is_paused(small_cluster: Cluster) -> None:
    node = small_cluster.start()[1]
    aspen(node, "pruning", "pause")
    moments = versions(node, 4, {"dump": (80 * MIB, 0), "notes": (100, 0)})
    leave_free(node, 170 * MIB)  # 70 above the headroom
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
