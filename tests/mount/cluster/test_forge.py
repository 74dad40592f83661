"""One git repository on three hosts, by unmodified git."""

import itertools
from collections.abc import Iterator

import pytest

from tests.features.forge.gits import PLAIN
from tests.mount.clusters import Cluster, Node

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
