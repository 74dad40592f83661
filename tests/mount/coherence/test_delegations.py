"""Delegations on real mounts: recalls, and holders that hang, die, are cut off or have a full disk."""

import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.faults.chaos_faults import SmallDisk
from tests.support.faults.chaos_series import Series
from tests.support.mount.clusters import COMMAND_S, Cluster, Node
from tests.support.mount.delegations import held_directory
from tests.support.mount.mounting import ROOT
from tests.support.sizes import cases, long_only

NOWSYNC, WSYNC = 2, 3  # nodes
GIT = "git -c user.name=t -c user.email=t@example.org"
# Extends a series until its input ends or a call fails.
BUILDER = """
import pathlib, select, sys
from tests.support.faults.chaos_series import Series
series, failure = Series(pathlib.Path(sys.argv[1]), sys.argv[2] == "True"), 0
journal = series.begin()
try:
    while not select.select([0], [], [], 0.01)[0]:
        series.extend(journal)
        if series.steps == 5:
            series.sync(journal)
            print("synced", flush=True)
    series.sync(journal)
except OSError as error:
    failure = error.errno
print(series.steps, series.durable, failure)
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[tuple[Cluster, SmallDisk]]:
    with Cluster(3, mode="mixed") as cluster:
        disk = SmallDisk(cluster[NOWSYNC], 512 << 20)
        yield cluster.start(), disk


@pytest.fixture
def cluster(hosts: tuple[Cluster, SmallDisk]) -> Iterator[Cluster]:
    cluster, disk = hosts
    cluster.extend()
    yield cluster
    disk.empty()
    cluster.revive()
    cluster.wait_usable(COMMAND_S)
    assert len(set(cluster.digests().values())) == 1


@contextmanager
def building(cluster: Cluster, holder: Node, path: str) -> Iterator[Callable[[], tuple[int, int]]]:
    """A program that writes a series. The function ends it and checks the series on every mount; it gives the
    number of lost changes and the program's errno."""
    command = [sys.executable, "-c", BUILDER, str(holder.mountpoint / path), str(holder.is_nowsync)]
    program = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT)

    def finish() -> tuple[int, int]:
        steps, durable, failure = map(int, program.communicate(timeout=COMMAND_S)[0].split())
        cluster.wait_usable(COMMAND_S)
        paths = [node.mountpoint / path for node in cluster]
        (kept,) = {Series(one, holder.is_nowsync, steps, durable).check() for one in paths}
        return 2 * steps - kept, failure

    try:
        assert program.stdout is not None
        assert program.stdout.readline() == b"synced\n"
        yield finish
    finally:
        if program.returncode is None:
            program.kill()
            holder.left.append(program)


def insist(node: Node, directory: str) -> None:
    """Makes a directory. On a busy machine an election may outlast one attempt."""
    node.sh(f"until mkdir -p {directory}; do sleep 0.1; done")


@pytest.mark.parametrize(("number", "other"), [(NOWSYNC, WSYNC), (WSYNC, NOWSYNC)])
def test_hosts_that_take_turns_in_a_held_directory_lose_nothing(
    cluster: Cluster, number: int, other: int
) -> None:
    path = held_directory(cluster, cluster[number])
    turns = [cluster[number].mountpoint / path, cluster[other].mountpoint / path] * 10
    for turn, directory in enumerate(turns):
        (directory / str(turn)).write_text(f"{turn} ")
        if turn:
            with (directory / str(turn - 1)).open("a") as file:
                file.write("seen ")
    for node in cluster:
        assert node.sh(f"cd {path}; cat $(seq 0 19)") == "seen ".join(f"{turn} " for turn in range(20))


@pytest.mark.parametrize(
    ("number", "fault"),
    cases((NOWSYNC, "is cut off"), (WSYNC, "dies"), long=[(NOWSYNC, "hangs"), (WSYNC, "is cut off")]),
)
def test_the_others_go_on_without_a_holder_which_loses_only_its_last_changes_and_reports_them(
    cluster: Cluster, number: int, fault: str
) -> None:
    holder = cluster[number]
    path = f"{held_directory(cluster, holder)}/series"
    lost_before = holder.figure("files_changes_lost")
    holder.new_log()
    with building(cluster, holder, path) as finish:
        {"hangs": Node.pause, "dies": Node.kill, "is cut off": cluster.isolate}[fault](holder)
        insist(cluster[1], f"{path}/guest")
        cluster.revive()
        lost, failure = finish()
    print(f"{lost} changes lost, errno {failure}")
    assert "guest" in holder.sh(f"ls {path}")
    if lost and fault != "dies":
        assert failure
        assert holder.figure("files_changes_lost") > lost_before
        cluster.wait_for(lambda: "changes were lost" in holder.new_log())
        assert holder.call("status")["losses"][-1]["count"]


def test_a_holder_with_a_full_disk_refuses_new_data_and_gives_its_directory_up(
    cluster: Cluster, hosts: tuple[Cluster, SmallDisk]
) -> None:
    holder, disk = cluster[NOWSYNC], hosts[1]
    path = f"{held_directory(cluster, holder)}/series"
    with building(cluster, holder, path) as finish:
        disk.fill()
        write = f"dd if=/dev/urandom of={path}/large bs=1M count=4 conv=fsync 2>&1"
        cluster.wait_for(lambda: "No space left" in holder.sh(write, check=False))
        insist(cluster[1], f"{path}/guest")
        disk.empty()
        finish()


@long_only
def test_a_tree_is_unpacked_built_and_pushed_and_its_host_is_killed_in_the_next_work(
    cluster: Cluster, tmp_path: Path
) -> None:
    other, holder, third = cluster
    for number in range(30):
        source = tmp_path / f"tree/part{number % 3}/module{number}.py"
        source.parent.mkdir(parents=True, exist_ok=True)
        source.write_text(f"NUMBER = {number}\n" * (1 + 60 * number))
    path = held_directory(cluster, holder)
    holder.sh(f"tar c -C {tmp_path} tree | tar x -C {path}")
    other.sh(f"diff -r {tmp_path}/tree {path}/tree")
    head = holder.sh(f"""
        cd {path}/tree; {shlex.quote(sys.executable)} -m compileall -qb .
        git init -qb main; git add -A; {GIT} commit -qm built
        git init -qb main --bare ../origin; git push -q ../origin main; sync .; git rev-parse HEAD""")
    with building(cluster, holder, f"{path}/series") as finish:
        holder.kill()
        insist(other, f"{path}/series/guest")
        assert third.sh(f"cd {path}/origin; git fsck --strict; git rev-parse main") == head
        assert other.sh(f"cd {path}/tree; git status --porcelain; git ls-files | wc -l") == "60\n"
        cluster.revive()
        finish()
    assert holder.call("status")["losses"][-1]["count"] is None  # unknown after a kill
    assert holder.sh("aspen check").endswith("clean\n")
