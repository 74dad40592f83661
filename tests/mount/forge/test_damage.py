"""A host whose disk has damaged a pack."""

import os
from pathlib import Path

from tests.support.forge.gits import commit, git, make
from tests.support.mount.clusters import Cluster


def test_a_damaged_chunk_of_a_pack_is_read_from_another_host(own_cluster: Cluster, tmp_path: Path) -> None:
    node, work = own_cluster.start()[1], make(tmp_path / "work")
    bare = node.mountpoint / "forge/damaged.git"
    node.call("forge.create", name="damaged", timeout_s=60)
    commit(work, "large", os.urandom(100_000).hex())
    git(work, "push", str(bare), "main")
    (pack,) = bare.glob("objects/pack/*.pack")
    piece = pack.read_bytes()[50_000:50_032]
    node.stop()
    segments = [path for path in node.state.glob("blobs/*.segment") if piece in path.read_bytes()]
    assert segments
    for path in segments:
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), bytes(len(piece)), file.read().index(piece))
    node.start()
    own_cluster.wait_leader()
    assert node.call("forge.fsck", name="damaged", timeout_s=60)["clean"]
