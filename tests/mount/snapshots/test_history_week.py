"""The history of files as the days pass: the schedule, the expiry and its pause."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import ShiftedClock, take_moment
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
