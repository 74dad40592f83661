"""One git repository on three hosts, by unmodified git."""

import itertools
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.forge.gits import PLAIN, commit, git, make, refused
from tests.support.mount.clusters import Cluster, Node
from tests.support.sizes import sized

SMALL_LOG = True
_numbers = itertools.count(1)


@pytest.fixture
def repository(cluster: Cluster) -> Iterator[str]:
    """Its name; git on every host is as on a machine where nobody has configured anything."""
    for node in cluster:
        node.extra = dict(PLAIN)
    name = f"r{next(_numbers)}"
    cluster[1].aspen("forge", "create", name, "--writer", "*")
    yield name
    for node in cluster:
        node.extra = {}
    cluster.living[0].aspen("forge", "delete", name, "--yes")


def path(node: Node, repository: str) -> str:
    return f"{node.mountpoint}/forge/{repository}.git"


def work(node: Node, name: str, commits: int = 1) -> str:
    """A repository on the host's own disk, with commits on main."""
    directory = f"{node.base}/{name}"
    node.sh(
        f"git init -q -b main {directory}; cd {directory}; for i in $(seq {commits}); do "
        "echo $i > f; git add f; git commit -qm $i; done"
    )
    return directory


def test_what_one_host_pushes_another_clones(cluster: Cluster, repository: str) -> None:
    first, second, third = cluster
    made = work(first, f"w-{repository}", 3)
    first.sh(f"git -C {made} push -q {path(first, repository)} main")
    second.sh(f"git clone -q {path(second, repository)} {second.base}/c-{repository}")
    heads = {node.sh(f"git -C {path(node, repository)} rev-parse main") for node in cluster}
    assert heads == {first.sh(f"git -C {made} rev-parse main")}
    second.sh(f"cd {second.base}/c-{repository}; echo more > g; git add g; git commit -qm more; git push -q")
    assert third.sh(f"git -C {path(third, repository)} log --format=%s main").split() == [
        "more",
        "3",
        "2",
        "1",
    ]
    assert third.sh(f"git -C {path(third, repository)} fsck --full 2>&1") == ""


def test_a_push_lists_no_refs_twice_and_others_list_a_symbolic_ref_at_once(
    cluster: Cluster, repository: str
) -> None:
    first, second, _ = cluster
    bare, made = path(first, repository), work(first, f"w-{repository}")
    trace = first.sh(f"GIT_TRACE=1 git -C {made} push -q {bare} main 2>&1")
    assert "rev-list" in trace
    assert "for-each-ref" not in trace
    listing = f"git -C {path(second, repository)} for-each-ref --format='%(refname:short)'"
    assert second.sh(f"{listing}; {listing}").split() == ["main", "main"]
    first.sh(f"git -C {bare} symbolic-ref refs/heads/alias refs/heads/main")
    assert second.sh(listing).split() == ["alias", "main"]


def test_pushes_and_clones_go_on_during_gc_and_space_returns(cluster: Cluster, tmp_path: Path) -> None:
    """One host collects while another one pushes and a third one clones."""
    cluster[1].call("forge.create", name="collected", timeout_s=60)
    pushed, read = (cluster[number].mountpoint / "forge/collected.git" for number in (2, 3))
    local = make(tmp_path / "work")
    large = commit(local, "large", os.urandom(200_000).hex())
    git(local, "push", str(pushed), "main:mistake", "main~1:refs/heads/main")
    git(local, "push", str(pushed), ":mistake")
    blob = git(local, "rev-parse", "main:large")
    names = (
        f"commits/{large}/tree/large",
        f"commits/{large}/diff",
        f"commits/{large}/message",
        f"objects/{blob}",
    )
    cached = [node.mountpoint / "forge/collected" / name for node in cluster for name in names]
    assert all(path.read_bytes() for path in cached)
    git(local, "reset", "--hard", "main~1")

    def push_and_clone() -> None:
        for number in range(sized(3, long=6)):
            head = commit(local, "f", f"push {number}")
            git(local, "push", str(pushed), "main")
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
    for node in cluster:
        node.catch_up()
    for path in cached:
        with pytest.raises(FileNotFoundError):
            path.read_bytes()
    cluster[1].call("forge.delete", name="collected", timeout_s=60)
