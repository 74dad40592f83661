"""A node whose disk has changed its state while it was away: the others have what is damaged here."""

import errno
import os

import pytest

from tests.support.cluster.old_state import compact
from tests.support.mount.clusters import Cluster, Node
from tests.support.sizes import cases
from tests.support.waiting import wait_for

pytestmark = pytest.mark.mount
WELL_S = 60.0
EIO = os.strerror(errno.EIO)


def is_sealed(node: Node) -> bool:
    status = node.status()
    return status is not None and bool(status["figures"]["state_sealed"])


@pytest.mark.parametrize(
    ("text", "old", "new"),  # the texts differ, since the state may still hold that of the case before
    cases(
        ("whole", b"a-name-of-its-own", b"b-name-of-its-own"),  # the key of a row: the tree is out of order
        long=[("sound and safe", b"sound and safe", b"sound and sage")],  # the value of one
    ),
)
def test_what_is_damaged_comes_from_another_node(cluster: Cluster, text: str, old: bytes, new: bytes) -> None:
    first, second, third = cluster
    first.sh(f"mkdir -p files/d; echo {text} > files/d/a-name-of-its-own; touch files/d/z")
    cluster.wait_for(lambda: is_sealed(second))
    if cluster.wait_leader() is second:
        first.insist("leader", "transfer", "n1")
    third.insist("check", "--cluster")
    second.stop()
    file = compact(second.state / "state")
    data = file.read_bytes()
    assert data.count(old) == 1
    file.write_bytes(data.replace(old, new))
    second.start()
    answers: list[str] = []

    def well() -> bool:
        done = second.run("cat", str(second.mountpoint / "files/d/a-name-of-its-own"), check=False)
        answers.append(done.stdout.decode().strip() or done.stderr.decode().strip().rpartition(": ")[2])
        return answers[-1] == text

    assert wait_for(well, WELL_S), answers
    assert set(answers) <= {EIO, text}
    cluster.wait_for(lambda: "the quarantine is over" in second.new_log())
    cluster.wait_healthy()
    third.insist("check", "--cluster")
    assert second.sh("ls files/d") == "a-name-of-its-own\nz\n"
    first.sh("rm -r files/d")
