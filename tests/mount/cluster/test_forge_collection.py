"""One host collects while another one pushes and a third one clones."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.features.forge.gits import commit, git, make, refused
from tests.mount.clusters import Cluster


def test_pushes_and_clones_go_on_during_gc_and_space_returns(cluster: Cluster, tmp_path: Path) -> None:
    cluster[1].call("forge.create", name="collected", timeout_s=60)
    pushed, read = (cluster[number].mountpoint / "forge/collected.git" for number in (2, 3))
    work = make(tmp_path / "work")
    large = commit(work, "large", os.urandom(200_000).hex())
    git(work, "push", str(pushed), "main:mistake", "main~1:refs/heads/main")
    git(work, "push", str(pushed), ":mistake")
    git(work, "reset", "--hard", "main~1")

    def push_and_clone() -> None:
        for number in range(6):
            head = commit(work, "f", f"push {number}")
            git(work, "push", str(pushed), "main")
            git(tmp_path, "clone", "--bare", "--no-local", str(read), head)
            assert git(tmp_path / head, "rev-parse", "main") == head

    with ThreadPoolExecutor(1) as pool:
        users = pool.submit(push_and_clone)
        while not users.done():
            assert not cluster[1].call("forge.gc", name="collected", keep_s=0, timeout_s=60)["dropped"]
        users.result()
    after = cluster[1].call("forge.gc", name="collected", keep_s=0, force=True, timeout_s=60)
    assert (after["dropped"], after["packs"], after["retired_bytes"]) == (3, 1, 0)
    assert after["bytes"] < 20_000
    assert git(read, "fsck", "--full") == ""
    refused(read, "cat-file", "-e", large)
    cluster[1].call("forge.delete", name="collected", timeout_s=60)
