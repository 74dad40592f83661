"""The history of files as the days pass: the schedule, the expiry and its pause."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import ShiftedClock, take_moment
from tests.support.mount.storing import aspen
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
DAY_S = 86_400


@pytest.fixture
def timed(tmp_path: Path) -> Iterator[tuple[Node, ShiftedClock]]:
    with Cluster(1, network=Loopback(1)) as cluster:
        clock = ShiftedClock(cluster, tmp_path)
        yield cluster.start()[1], clock


def link(node: Node, name: str) -> str:
    return os.readlink(node.mountpoint / ".snapshots" / name)


def test_each_minute_with_a_change_is_kept_for_a_week(timed: tuple[Node, ShiftedClock]) -> None:
    node, clock = timed
    node.sh("echo 0 > files/a")
    moments = [take_moment(node)]
    for day in (1, 2):
        node.sh(f"echo {day} > files/a")
        clock.jump(DAY_S)
        assert wait_for(lambda: node.sh("cat .snapshots/~latest/files/a") == f"{day}\n", DEADLINE_S)  # noqa: B023
        moments.append(link(node, "~latest"))
    clock.jump(6 * DAY_S + 3600)
    # The second one is older than a week too, but it has the state of a week ago.
    assert wait_for(lambda: link(node, "~oldest") == moments[1], DEADLINE_S)
    assert node.sh("cat .snapshots/~oldest/files/a") == "1\n"
    assert link(node, "~latest") == moments[2]  # the idle days have added none
    aspen(node, "pruning", "pause")
    node.sh("echo 3 > files/a")
    take_moment(node)
    clock.jump(8 * DAY_S)
    assert node.call("files.keep", keep_s=DAY_S)["oldest"] == moments[1]
    aspen(node, "pruning", "resume")
    clock.jump(60)
    assert wait_for(lambda: node.sh("cat .snapshots/~oldest/files/a", check=False) == "3\n", DEADLINE_S)
    assert node.call("files.keep", space=True)["bytes"] == 0
    assert aspen(node, "check").endswith(b"clean\n")


def test_the_status_shows_the_reach_and_a_misdated_moment_expires(timed: tuple[Node, ShiftedClock]) -> None:
    node, clock = timed
    moments = []
    for days in (20, -23, 3):
        clock.jump(days * DAY_S)
        node.sh(f"echo {days} > files/a")
        moments.append(take_moment(node))
    misdated, _, newest = moments
    node.call("files.keep", space=True)
    assert b"  history of files: reaches back 3 d, takes " in aspen(node, "status")
    assert node.sh(f"cat .snapshots/{misdated}/files/a") == "20\n"
    node.call("files.keep", keep_s=DAY_S)
    assert wait_for((node.mountpoint / ".snapshots" / misdated).is_symlink, DEADLINE_S)
    assert link(node, misdated) == newest
