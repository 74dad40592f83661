"""The history of files on several members, after an upgrade, and in backups."""

import errno
import json
import os
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs.limits import MIB
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import ShiftedClock, skip_scheduled_moments, take_moment
from tests.support.mount.mounting import Mount
from tests.support.mount.releases import NINTH, TENTH, upgrade, upgrade_at_once
from tests.support.mount.storing import aspen, content
from tests.support.object_store.servers import BUCKET, SeaweedFS
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
DAY_S = 86_400


def save(node: Node, name: str, version: str, size: int = MIB) -> None:
    node.run("dd", f"of={node.mountpoint}/files/{name}", "conv=fsync", "bs=1M", stdin=content(version, size))


def read(node: Mount, moment: str, name: str) -> bytes | int:
    try:
        return (node.mountpoint / ".snapshots" / moment / "files" / name).read_bytes()
    except OSError as error:
        return error.errno


def test_all_members_agree_after_forgetting_a_cut_a_new_leader_and_the_expiry(tmp_path: Path) -> None:
    with Cluster(3, network=Loopback(3)) as cluster:
        clock = ShiftedClock(cluster, tmp_path)
        skip_scheduled_moments(cluster)
        leader = cluster.start().wait_leader()
        first, second = (node for node in cluster if node is not leader)
        moments = []
        for number in range(6):
            save(first, "dump", f"dump {number}")
            save(second, "notes", f"notes {number}", 100)
            moments.append(take_moment(leader))
        save(first, "password", "password", 50_000)
        with_password = take_moment(second)
        first.sh("rm files/password")
        assert second.call("files.forget", path=b"files/password")["files"] == 1
        assert {read(node, with_password, "password") for node in cluster} == {errno.ENODATA}

        take_moment(first)
        clock.jump(3700)  # the budget spares the last hour
        leader.kill()
        cluster.wait_leader(but=leader)
        first.insist("files", "keep", "--budget", "3M")
        cluster.revive()
        cluster.wait_healthy()
        for node in cluster:
            assert [read(node, moment, "dump") for moment in moments].count(errno.ENODATA) == 2
            assert read(node, moments[0], "notes") == content("notes 0", 100)
        assert aspen(leader, "check").endswith(b"clean\n")

        newest = take_moment(first)
        clock.jump(8 * DAY_S)
        oldest = first.mountpoint / ".snapshots/~oldest"
        assert wait_for(lambda: os.readlink(oldest) == newest, DEADLINE_S)
        assert second.call("files.keep", space=True)["bytes"] < 1000
        assert len(set(cluster.digests().values())) == 1
        assert aspen(leader, "check").endswith(b"clean\n")


def test_an_upgraded_cluster_gets_the_history_by_one_command() -> None:
    with closing(NINTH()) as release, Cluster(2, network=Loopback(2)) as cluster:
        for node in cluster:
            release.used_by(node)
        first, second = cluster.start()
        upgrade_at_once(cluster)
        cluster.wait_healthy()
        save(second, "notes", "old", 100)
        assert b"is off" in aspen(first, "files", "keep")
        first.insist("files", "keep", "7d")
        save(second, "notes", "new", 100)
        assert read(second, "~oldest", "notes") == content("old", 100)


@pytest.mark.parametrize("source", ["archive", "point"])
def test_a_restored_cluster_has_the_history_and_keeps_it_until_it_is_resumed(source, tmp_path: Path) -> None:
    key = tmp_path / "key"
    with Cluster(1, network=Loopback(1)) as cluster, closing(Mount()) as restored, SeaweedFS() as store:
        node = cluster[1]
        node.extra.update(store.environment)
        restored.environment.update(store.environment)
        clock = ShiftedClock(cluster, tmp_path)
        clock.jump(-9 * DAY_S)
        skip_scheduled_moments([node, restored])
        cluster.start()
        moments = []
        for number in range(3):
            save(node, "report", f"report {number}")
            save(node, "password", f"password {number}", 100)
            moments.append(take_moment(node))
        node.call("files.forget", path=b"files/password")
        recipient = node.aspen("secrets", "keygen", str(key)).decode().strip()
        backup = str(tmp_path / "archive") if source == "archive" else f"s3://{BUCKET}/points"
        words = ["backup", backup] if source == "archive" else ["backup", "continuous", backup]
        node.aspen(*words, "--encrypt-to", recipient)
        assert b"backup" in aspen(node, "files", "forget", "files/password").splitlines()[-1]

        assert b"aspen pruning resume" in restored.aspen("restore", backup, "--identity", str(key))
        restored.start()
        assert json.loads(restored.aspen("files", "keep", "7d", "--json"))["oldest"] == moments[0]
        for number, moment in enumerate(moments):
            assert read(restored, moment, "report") == content(f"report {number}", MIB)
        assert read(restored, moments[0], "password") == errno.ENODATA
        assert restored.aspen("check").endswith(b"clean\n")
        restored.aspen("pruning", "resume")
        assert json.loads(restored.aspen("files", "keep", "7d", "--json"))["oldest"] == moments[-1]
        restored.stop()
        assert b"clean" in restored.aspen("check", "--offline")


def test_the_history_begins_with_the_cluster_and_a_restart_records_what_its_downtime_missed() -> None:
    with Cluster(1, network=Loopback(1)) as cluster:
        node = cluster.start()[1]
        assert wait_for((node.mountpoint / ".snapshots/~latest/files").exists, 10)
        save(node, "notes", "first", 100)
        node.restart()
        assert wait_for(lambda: read(node, "~latest", "notes") == content("first", 100), 10)


def test_an_upgraded_node_keeps_its_versions_and_records_removers_from_level_12() -> None:
    bob = "setpriv --reuid 1002 --regid 1002 --clear-groups"
    with closing(TENTH()) as release, Cluster(1, network=Loopback(1), options="allow_other") as cluster:
        release.used_by(cluster[1])
        node = cluster.start()[1]
        node.sh("install -d -m 777 files/d; cd files/d; echo old | tee early late; chmod 666 *")
        reading = f"cd .snapshots/{take_moment(node)}/files/d; {bob} grep -s old early late"
        node.sh(f"{bob} rm files/d/early")
        node.stop()
        upgrade(node)
        node.start()
        assert node.sh(reading, check=False) == "late:old\n"
        node.sh(f"{bob} rm files/d/late")
        assert node.sh(reading, check=False) == "late:old\n"
