"""A cluster below feature level 12 serves nothing, and opens whole by the advice that its mount prints."""

import json
import re
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from os import environ

import pytest

from aspenfs.state_machine import levels
from tests.support.mount.clusters import NAME, Cluster
from tests.support.mount.forking import forked
from tests.support.mount.releases import PREVIOUS, Release, upgrade
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount
OLD_LEVEL = 11
FILL = "echo text > files/note; echo value > kv/key; sync files/note"
READ = "cat files/note kv/key"


@pytest.fixture(scope="module")
def old_release():
    with closing(Release("0.10.0")) as release:
        yield release


def fill_and_lose_last(cluster, release):
    """Leaves a stopped cluster of `release`, and returns its members but the last, which is dead."""
    for node in cluster:
        release.used_by(node)
    cluster.start()
    cluster[1].sh(FILL)
    cluster.wait_healthy()
    *survivors, last = cluster
    last.kill()
    for node in survivors:
        node.stop()
    return survivors


class WaitingMount:
    """A running `mount.aspen` of the code under test."""

    def __init__(self, node):
        upgrade(node)
        self.node = node
        self.output = node.base / "mount.out"
        environment = {**environ, **node.environment}
        command = [sys.executable, "-m", "aspenfs.cli.mount", NAME, str(node.mountpoint)]
        command += ["-o", f"state_dir={node.state}"]
        with self.output.open("w") as output:
            self.process = subprocess.Popen(
                [*node.network.place(node.number), *forked(command, environment)],
                env=environment,
                stderr=output,
            )

    def advice(self, pattern):
        """Waits until the mount prints this command of `aspen`, and returns its arguments."""
        printed = self.output.read_text
        assert wait_for(lambda: re.search(pattern, printed()), DEADLINE_S), printed()
        return re.findall(pattern, printed())[-1].split()

    def finish(self):
        assert self.process.wait(DEADLINE_S) == 0, self.output.read_text()
        self.node._started()


@contextmanager
def waiting_mount(node):
    mount = WaitingMount(node)
    try:
        yield mount
    finally:
        mount.process.send_signal(signal.SIGINT)
        mount.process.wait(DEADLINE_S)


def test_members_wait_for_a_dead_one_and_can_go_back_or_remove_it(own_cluster, old_release, unforked):
    cluster = own_cluster
    first, second = fill_and_lose_last(cluster, old_release)
    removal = r"waits for n3: .*run: aspen (member remove \w+)"
    with waiting_mount(first) as mount, waiting_mount(second):
        mount.advice(removal)
        assert not any(first.mountpoint.iterdir())
        assert "so it waits for n3" in first.refused("kv", "put", "new", "value")
        status = json.loads(second.aspen("status", "--json", check=False))["daemon"]
        assert status["feature_level"] == OLD_LEVEL
        (condition,) = [one for one in status["conditions"] if one["name"] == "upgrade_unfinished"]
        assert condition["cause"].endswith("waits for n3")
        first.aspen("backup", str(first.base / "backup"))
        first.aspen("backup", "--verify", str(first.base / "backup"))

    for node in first, second:
        old_release.used_by(node)
        node.start()
    cluster.wait_leader()
    assert second.sh(READ) == "text\nvalue\n"
    for node in first, second:
        node.stop()

    with waiting_mount(first) as mount, waiting_mount(second) as other_mount:
        first.insist(*mount.advice(removal))
        mount.finish()
        other_mount.finish()
    for node in first, second:
        assert node.sh(READ) == "text\nvalue\n"
        assert node.status()["feature_level"] == levels.KNOWN
    first.aspen("kv", "put", "new", "value")
    assert len(set(cluster.digests().values())) == 1


def test_a_member_without_a_quorum_is_recovered_and_can_still_go_to_the_last_release(old_release, unforked):
    with Cluster(2) as cluster, closing(PREVIOUS()) as last_release:
        (node,) = fill_and_lose_last(cluster, old_release)
        with waiting_mount(node) as mount:
            recovery = mount.advice(r"waits for n2: .*run: aspen (recover \S+)")
        node.aspen(*recovery, "--yes")
        node.start()
        assert node.status()["feature_level"] == levels.LOWEST_SERVED
        assert node.sh(READ) == "text\nvalue\n"
        node.stop()
        last_release.used_by(node)
        node.start()
        assert node.sh(READ) == "text\nvalue\n"
