"""How far the history reaches on real members, also beside release 0.8.0 and a small disk."""

import json
import os
import subprocess
import time
from datetime import datetime

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.host.state_directory.paths import choose_socket
from aspenfs.limits import MIB
from tests.support.mount.clusters import Cluster
from tests.support.mount.sessions import sessions, type_in
from tests.support.mount.users import acting_as
from tests.support.waiting import DEADLINE_S, pause
from tools.harness.fixtures import Loopback, connect

SMALL_LOG = True
NOBODY = 65534
VALUE_BYTES = MIB - 1_000
BEYOND_MINIMUM = 76  # values of that size
pytestmark = pytest.mark.timeout(300)


def put(node, key, value):
    return json.loads(node.aspen("kv", "put", "--json", key, value))["revision"]


def write_bulk(node, count=BEYOND_MINIMUM):
    with connect(node) as client:
        for _ in range(count):
            client.txn([], [{"op": "put", "key": b"bulk", "value": os.urandom(VALUE_BYTES)}])


def reaches(node, revision):
    return node.run("aspen", "kv", "ls", "--revision", str(revision), check=False).returncode == 0


def retention(node, *words):
    return json.loads(node.aspen("kv", "retention", "--json", *words))


def shown_reach_s(node):
    """Returns the reach, on which the status, the metric and the command must agree."""
    status = json.loads(node.aspen("status", "--json"))
    since = status["daemon"]["exact_undo_since"]
    since_s = int(datetime.fromisoformat(since).timestamp())
    metrics = (node.mountpoint / "cluster/metrics").read_text()
    assert f"\naspen_kv_exact_undo_since_timestamp_seconds {since_s}\n" in metrics
    assert retention(node)["exact_undo_since"] == since
    assert status["healthy"]
    return since_s


@pytest.fixture(scope="module")
def alone():
    with Cluster(1, network=Loopback(1)) as cluster:
        yield cluster.start()[1]


def test_the_manual_shows_the_reach(alone):
    (session,) = (one for one in sessions("docs/kv.md") if "kv retention" in one[0][0])
    type_in(alone, session)
    alone.aspen("kv", "retention", "7d")


def test_the_shown_reach_follows_a_compaction_and_leaves_the_node_healthy(alone):
    created_s = shown_reach_s(alone)
    assert created_s <= time.time() + 1
    pause(1.1)
    written_s = time.time()
    put(alone, "a", "1")
    assert shown_reach_s(alone) == created_s
    alone.aspen("kv", "compact")
    assert written_s <= shown_reach_s(alone) <= time.time() + 1


def test_only_root_shortens_the_history_and_nobody_prolongs_it(alone):
    assert "at most 7d" in alone.refused("kv", "retention", "8d")
    assert b"needs a unit" in alone.run("aspen", "kv", "retention", "3", check=False).stderr
    with (
        acting_as(NOBODY),
        ControlClient(str(choose_socket({}, NOBODY, str(alone.state))), timeout_s=DEADLINE_S) as user,
    ):
        assert user.call("kv.retention").result["retention_s"] == 7 * 86_400
        with pytest.raises(errors.AspenError, match="only root"):
            user.call("kv.set_retention", retention_s=0)
    shortened = alone.run("aspen", "kv", "retention", "1h")
    assert b"changes older than 1h can no longer be undone exactly, for any key" in shortened.stderr
    assert alone.run("aspen", "kv", "retention", "7d").stderr == b""


def test_the_history_grows_as_far_as_each_disk_has_room():
    with Cluster(2, network=Loopback(2)) as cluster:
        large, small = cluster
        small.state.mkdir(mode=0o700, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2g,mode=700", "tmpfs", small.state], check=True)
        small.releases.append(lambda: subprocess.run(["umount", "-l", small.state], check=True))
        cluster.start()
        retention(large, "6d")
        assert retention(small)["retention_s"] == 6 * 86_400
        large.insist("leader", "transfer", "n1")
        revision = put(large, "conf", "second")
        put(large, "conf", "third")
        write_bulk(large)
        pause(1)  # for four turns of the leader
        assert reaches(small, revision)

        used_mib = (os.statvfs(small.state).f_blocks - os.statvfs(small.state).f_bfree) * 4096 // MIB
        subprocess.run(["mount", "-o", f"remount,size={used_mib + 400}m", small.state], check=True)
        cluster.wait_for(lambda: not reaches(small, revision))
        assert small.aspen("kv", "get", "conf", "--revision", str(revision)) == b"second"
        assert b"the same state" in large.aspen("check", "--cluster")
