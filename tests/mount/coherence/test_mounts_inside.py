"""What is mounted inside the mount (bind mounts, tmpfs, volumes of containers) stays mounted, whatever
happens to the cluster, unless another host removes what it is mounted on."""

import errno
import os
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.mount.coherence.older.sitecustomize import RELEASE
from tests.support.mount.clusters import Cluster
from tests.support.mount.container import MOUNTED, Container
from tests.support.mount.networks import usable_network
from tests.support.mount.refusals import refusal
from tests.support.mount.scripts import KEPT_S, at_once
from tests.support.mount.state_transfer import WHOLE_STATE, outrun_log
from tests.support.sizes import cases, long_only
from tests.support.waiting import pause

SMALL_LOG = True

pytestmark = pytest.mark.mount
ROOT = Path(__file__).parents[3]
OLDER = {RELEASE: "6.1.0-32-amd64", "PYTHONPATH": f"{ROOT}/tests/mount/coherence/older:{ROOT}"}


@pytest.fixture
def pair() -> Iterator[Cluster]:
    """Two hosts, each with a mount table of its own, of which neither has been made a node yet."""
    with Cluster(2, network=usable_network(2, whole=True)) as cluster:
        yield cluster


@pytest.mark.parametrize("environment", cases(pytest.param(OLDER, id="6.1"), long=[{}]))
def test_mounts_inside_stay_when_a_second_host_joins(pair: Cluster, environment: dict[str, str]) -> None:
    first, second = pair
    first.extra = environment
    first.init()
    first.sh("mkdir -p files/deep/scratch; mount -t tmpfs none files/deep/scratch")
    first.sh("touch files/deep/scratch/x; ! test -e files/deep/absent")  # the kernel keeps that, too
    container = Container(first, "here")
    first.sh("mkdir files/quiet")
    script = f"cd {first.mountpoint}/files/quiet && echo && read && readlink /proc/$$/cwd"
    inhabitant = subprocess.Popen(
        [*first.network.place(1), "bash", "-c", script],
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert inhabitant.stdout is not None
        assert inhabitant.stdout.readline() == "\n"
        assert container.look() == MOUNTED
        second.join(pair.ticket())
        pair.wait_healthy()

        def told() -> bool:
            status = first.status()
            return status is not None and not status["figures"]["invalidations_pending"]

        pair.wait_for(told)
        assert inhabitant.communicate("\n")[0] == f"{first.mountpoint}/files/quiet\n"
        assert container.look() == MOUNTED
        assert first.sh("ls files/deep/scratch") == "x\n"
        second.sh("echo made > files/deep/absent")
        pair.wait_shown("cat files/deep/absent || true", "made\n")
        second.sh("rm -r files/here")
        pair.wait_for(lambda: "No such file" in container.look())
        assert first.sh("ls files/deep/scratch") == "x\n"
    finally:
        container.close()
        inhabitant.communicate()


@long_only
def test_mounts_inside_stay_and_can_be_reached_without_a_majority(pair: Cluster) -> None:
    pair.start()
    first, second = pair
    container, other = Container(second, "there"), Container(first, "here")
    try:
        second.sh("echo more > files/there/other")
        pair.isolate(second)
        second.wait_leaderless()
        pause(KEPT_S)  # cached names expire, so that the kernel looks them up again
        assert container.look() == MOUNTED
        commands = ("cat files/there/other", "stat files/there/other", "ls files/there")
        for said in at_once(*(partial(refusal, partial(second.sh, command)) for command in commands)):
            assert os.strerror(errno.ETIMEDOUT) in said
        assert container.look() == MOUNTED
        other.look()  # so that its kernel asks, whatever the answer
        pair.mend()
        pair.wait_healthy()
        assert container.look() == MOUNTED
        assert other.look() == MOUNTED
        assert second.sh("cat files/there/other") == "more\n"
    finally:
        container.close()
        other.close()


@long_only
def test_mounts_inside_stay_when_the_state_is_replaced(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    away, other = (node for node in cluster if node is not leader)
    container = Container(away, "away")
    try:
        away.new_log()
        cluster.isolate(away)
        outrun_log(other, [leader, other], "kv")
        cluster.mend()
        cluster.wait_healthy()
        assert WHOLE_STATE in away.new_log()
        assert container.look() == MOUNTED
    finally:
        container.close()
