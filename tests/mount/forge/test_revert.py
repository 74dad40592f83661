"""Takes a merge back: by `aspen patch revert`, by a rollback, and by the advice of a refused one."""

import re

import pytest

from tests.support.forge.gits import commit, git, make, run
from tests.support.mount.commanding import says


def propose(mount, name):
    """Returns a clone whose two newest commits are patch 1."""
    work = make(mount.base / name)
    git(work, "remote", "add", "origin", says(mount, f"forge create {name} --writer nobody").strip())
    git(work, "push", "origin", "main")
    commit(work, "bad", "1\n")
    commit(work, "worse", "1\n")
    git(work, "push", "origin", "HEAD:refs/for/main%title=Fixes+#2")
    return work


def advance(work, name):
    git(work, "fetch")
    git(work, "reset", "--hard", "origin/main")
    tip = commit(work, name, "good\n")
    git(work, "push", "origin", "main")
    return tip


def files(work):
    git(work, "fetch")
    return git(work, "ls-tree", "--name-only", "origin/main").split()


@pytest.mark.parametrize("method", ["merge", "squash", "rebase", "fast-forward", "push"])
def test_a_revert_undoes_only_its_patch(mount, method):
    name = f"by-{method}"
    work = propose(mount, name)
    if method == "push":
        commit(work, "good", "1\n")
        git(work, "push", "origin", "main")
    else:
        if method != "fast-forward":
            advance(work, "good")
        says(mount, f"patch merge {name} 1 --method {method}")
    says(mount, f"issue create {name} Unfixed")
    advance(work, "later")
    assert says(mount, f"patch revert {name} 1") == "3\n"
    advance(work, "latest")
    expected = [one for one in files(work) if one not in ("bad", "worse")]
    says(mount, f"patch merge {name} 3")
    assert files(work) == expected
    assert "Unfixed" in says(mount, f"issue list {name}")


def test_both_ways_that_a_refused_rollback_advises_work_under_the_rule(mount):
    work = propose(mount, "advised")
    old = advance(work, "good")
    assert "only a merged one" in says(mount, "patch revert advised 1", code=1)
    new = says(mount, "patch merge advised 1").split()[-1]
    says(mount, "forge set advised --protect main --approvals 1")
    refusal = says(mount, f"forge rollback advised main --undo {old[:12]}..{new}", code=1)
    restore, push, revert = re.findall("`(.*?)`", refusal)
    git(work, "pull", "origin", "main")
    assert not run(work, "sh", "-ec", f"{restore}; git commit -m Back; {push}").returncode
    assert "neither a writer" in says(mount, "patch revert advised 1 --as daemon", code=1)
    for _ in range(2):
        assert says(mount, revert.removeprefix("aspen ")) == "3\n"
    assert says(mount, "patch diff advised 2") == says(mount, "patch diff advised 3")
    assert "approval" in says(mount, "patch merge advised 3", code=1)
    says(mount, "review approve advised 3 --as nobody")
    says(mount, "patch merge advised 3")
    assert files(work) == ["f", "good"]


def test_a_rollback_takes_short_ids(mount):
    work = propose(mount, "short")
    old = git(work, "rev-parse", "origin/main")
    new = says(mount, "patch merge short 1").split()[-1]
    assert "was never at" in says(mount, f"forge rollback short main --undo 0000000..{new}", code=1)
    assert old in says(mount, f"forge rollback short main --undo {old[:12]}..{new} --json")
    assert files(work) == ["f"]
    assert "rewritten" in says(mount, "patch revert short 1", code=1)


def test_the_advice_for_a_conflicting_revert_leaves_the_conflict_to_resolve(mount):
    work = propose(mount, "conflicting")
    says(mount, "patch merge conflicting 1")
    advance(work, "bad")
    advice = re.search("`(.*?)`", says(mount, "patch revert conflicting 1", code=1))[1]
    printed = run(work, "sh", "-c", advice).stdout
    assert git(work, "status", "--short").splitlines() == ["UD bad", "D  worse"], printed
