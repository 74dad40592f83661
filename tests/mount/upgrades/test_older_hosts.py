"""Calls that release 0.1.0 lacks or handles differently, in a cluster with a node of that release."""

import os
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.mount import releases
from tests.support.mount.calls import (
    KEEP_SIZE,
    PUNCH_HOLE,
    WHITEOUT,
    birth_time_ns,
    fallocate,
    name_file,
    renameat2,
)
from tests.support.mount.clusters import Cluster
from tests.support.mount.copying import copy_file_range
from tests.support.sizes import long_only

pytestmark = pytest.mark.mount
DATA = os.urandom(1 << 20) * 3


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """The first node runs release 0.1.0."""
    with closing(releases.FIRST()) as release, Cluster(3) as cluster:
        release.used_by(cluster[1])
        yield cluster.start()


@long_only
def test_holes_copies_and_unnamed_files_are_the_same_on_a_host_of_release_0_1_0(cluster: Cluster) -> None:
    old, new, _ = cluster
    old.insist("leader", "transfer", "n1")
    cluster.wait_leader()
    here, there = (node.mountpoint / "files" for node in (new, old))
    (there / "old").write_bytes(DATA)
    source, target, unnamed, held = (
        os.open(here / name, flags, 0o644)
        for name, flags in [
            ("old", os.O_RDWR),
            ("copy", os.O_RDWR | os.O_CREAT),
            (".", os.O_TMPFILE | os.O_RDWR),
            (".", os.O_TMPFILE | os.O_RDWR),
        ]
    )
    assert copy_file_range(source, target, 2 << 20, 1000, 0) == 2 << 20
    fallocate(source, PUNCH_HOLE | KEEP_SIZE, 5000, 1 << 20)
    for file in (unnamed, held):
        os.write(file, DATA)
    name_file(unnamed, here / "named")
    renameat2(here / "named", here / "moved", WHITEOUT)
    for file in (source, target, unnamed):
        os.close(file)

    assert (there / "copy").read_bytes() == DATA[1000 : 1000 + (2 << 20)]
    assert (there / "old").read_bytes() == DATA[:5000] + bytes(1 << 20) + DATA[5000 + (1 << 20) :]
    assert (there / "moved").read_bytes() == DATA
    assert os.lstat(there / "named").st_rdev == 0
    assert birth_time_ns(here / "old") is None
    assert birth_time_ns(here / "copy") is not None
    assert os.pread(held, len(DATA), 0) == DATA
    os.close(held)
    assert len(set(cluster.digests().values())) == 1
    for node in (old, new):
        assert node.sh("aspen check").endswith("clean\n")


def test_lock_files_have_one_owner_whichever_release_leads(cluster: Cluster) -> None:
    """For O_EXCL a leader of release 0.1.0 requests HELD, which neither of its followers sends."""
    old, new, _ = cluster
    for leader in (old, new):
        leader.insist("leader", "transfer", f"n{leader.number}")
        cluster.wait_leader()
        for count, (owner, rival) in enumerate([(old, new), (new, old)] * 5):
            name = f"files/lock-{leader.number}-{count}"
            with (owner.mountpoint / name).open("x"), pytest.raises(FileExistsError):
                (rival.mountpoint / name).touch(exist_ok=False)
