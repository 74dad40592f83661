"""One ref of one repository, changed from three hosts at once by unmodified git: no acknowledged change is
lost.

Each process reads the ref, makes a commit on top, and changes the ref if it still is what it was. So the
length of the chain at the end is the number of changes that succeeded.
"""

import os
import subprocess
from pathlib import Path

from tests.support.forge.gits import PLAIN
from tests.support.mount.clusters import Cluster, Node
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True
STEP = sized(4, long=6)  # changes after each event: more than the one that each host had under way
WRITER = """
cd {path} || exit 1
tree=$(git hash-object -t tree -w /dev/null)
n=0
while [ ! -e {stop} ]; do
    old=$(git rev-parse refs/heads/main) || {{ sleep 0.2; continue; }}
    new=$(git commit-tree $tree -p $old -m "{name} $((n += 1))") || continue
    if git update-ref refs/heads/main $new $old; then echo $new; else echo $new >> {refused}; fi
done
"""


class Writers:
    """Two on each host. Each writes the commits that it knows to be in the branch into a file of its own."""

    def __init__(self, cluster: Cluster, repository: str, directory: Path) -> None:
        self.stop, self.files = directory / "stop", []
        self._refused = directory / "refused"
        self._refused.touch()
        self.processes = []
        for node in cluster:
            for number in range(2):
                name = f"n{node.number}-{number}"
                path = f"{node.mountpoint}/forge/{repository}.git"
                script = WRITER.format(path=path, stop=self.stop, name=name, refused=self._refused)
                self.files.append(directory / name)
                with self.files[-1].open("wb") as out, (directory / f"{name}.errors").open("wb") as errors:
                    command = [*cluster.network.place(node.number), "bash", "-c", script]
                    environment = {**os.environ, **PLAIN}
                    self.processes.append(
                        subprocess.Popen(command, stdout=out, stderr=errors, env=environment)
                    )

    def acknowledged(self) -> list[str]:
        return [line for file in self.files for line in file.read_text().split()]

    def refused(self) -> list[str]:
        return self._refused.read_text().split()

    def end(self) -> list[str]:
        self.stop.touch()
        for process in self.processes:
            process.wait(timeout=DEADLINE_S)
        return self.acknowledged()


def grows(cluster: Cluster, writers: Writers, by: int) -> None:
    before = len(writers.acknowledged())
    cluster.wait_for(lambda: len(writers.acknowledged()) >= before + by, 120)


def first_commit(node: Node, repository: str) -> None:
    node.sh(
        f"cd forge/{repository}.git; tree=$(git hash-object -t tree -w /dev/null)\n"
        "git update-ref refs/heads/main $(git commit-tree $tree -m first)"
    )


def test_no_acknowledged_change_of_a_ref_is_lost(cluster: Cluster, tmp_path: Path) -> None:
    """Through another leader, a partition, and the death of a daemon that holds the ref's lock."""
    first, second, third = cluster
    for node in cluster:
        node.extra = dict(PLAIN)
    first.aspen("forge", "create", "race")
    first_commit(first, "race")
    writers = Writers(cluster, "race", tmp_path)
    try:
        grows(cluster, writers, sized(6, long=12))
        cluster.wait_leader().insist("leader", "transfer")
        grows(cluster, writers, STEP)
        refused_without_fault = writers.refused()

        cluster.isolate(cluster.wait_leader())
        grows(cluster, writers, STEP)
        cluster.mend()
        grows(cluster, writers, STEP)

        lock = f"{third.mountpoint}/forge/race.git/refs/heads/main.lock"
        script = f"set -C; until exec 9>{lock}; do sleep 0.01; done 2>/dev/null; echo locked; read"
        command = [*cluster.network.place(third.number), "bash", "-c", script]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None
            assert holder.stdout.readline() == b"locked\n"
            third.kill()
            grows(cluster, writers, STEP)
        third.start()
        cluster.wait_healthy()
    finally:
        acknowledged = writers.end()
    chain = first.sh("git -C forge/race.git rev-list refs/heads/main").split()
    assert not set(acknowledged) - set(chain)
    assert not set(refused_without_fault) & set(chain)
    # The change that each host has under way when a leader is lost may take effect after its time-out.
    assert len(acknowledged) <= len(chain) - 1 <= len(acknowledged) + 2 * len(cluster)
    for node in cluster:
        assert node.sh("git -C forge/race.git rev-list refs/heads/main").split() == chain
        node.extra = {}
    assert second.sh("git -C forge/race.git fsck --full --no-dangling 2>&1") == ""
    first.aspen("forge", "delete", "race", "--yes")
