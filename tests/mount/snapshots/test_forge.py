"""Repositories in snapshots, as git and the users of a mount see them.

The tests share one scene, and each goes on from the state that the former has left.
"""

import json
import os
import re
import subprocess
import tomllib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make, run
from tests.support.mount.commanding import says
from tests.support.mount.mounting import Mount

ADA, BOB = 61001, 61002


class Scene:
    """The snapshot `s` has team/demo, which has lost its history since, and gone, which was deleted."""

    def __init__(self, mount: Mount) -> None:
        self.mount, self.live = mount, mount.mountpoint / "forge"
        self.old, self.work = mount.mountpoint / ".snapshots/s/forge", make(mount.base / "work", 2)
        work, self.bare = self.work, str(self.live / "team/demo.git")
        (work / "large").write_bytes(os.urandom(100_000))
        self.first = commit(work, "f", "first\n")
        git(work, "tag", "-a", "v1", "-m", "one")
        for name in ("team/demo", "gone"):
            mount.aspen("forge", "create", name, "--reader", str(ADA))
            git(work, "push", "-q", f"{self.live / name}.git", "main", "v1", "main~1:refs/heads/a/b")
            (self.live / name / "issues/NEW").write_text("A bug\n\nIts text\n")
        git(work, "checkout", "-qb", "proposal")
        commit(work, "g", "proposed\n")
        git(work, "push", "-q", str(self.live / "gone.git"), "HEAD:refs/for/main")
        (self.live / "gone/issues/1/comments/new").write_text("A comment\n")
        (self.live / "gone/issues/1/state").write_text("closed\n")
        self.copy = mount.base / "copy"
        assert not run(work, "cp", "-a", str(self.live), str(self.copy)).stdout
        mount.aspen("snapshot", "create", "s")
        git(work, "checkout", "-q", "--orphan", "other")
        git(work, "rm", "-qrf", ".")
        self.second = commit(work, "f", "second\n")
        git(work, "push", "-qf", self.bare, "other:main", "other:refs/heads/new", ":v1", ":a/b")
        mount.aspen("forge", "gc", "team/demo", "--prune", "now", "--force")
        mount.aspen("forge", "delete", "gone", "--yes")

    def home(self, uid: int) -> Path:
        path = self.mount.base / f"home{uid}"
        path.mkdir(exist_ok=True)
        os.chown(path, uid, uid)
        return path


@pytest.fixture(scope="module")
def made(shared_mount: Mount) -> Scene:
    return Scene(shared_mount)


@pytest.fixture
def scene(made: Scene, mount: Mount) -> Scene:
    return made


def test_a_snapshot_has_what_the_forge_had_and_takes_no_writes(scene: Scene) -> None:
    old, work = scene.old, scene.work
    assert run(work, "diff", "-r", "--no-dereference", "-x", "refs", str(scene.copy), str(old)).stdout == b""
    assert (old / "team/demo/branches/main/f").read_text() == "first\n"
    assert scene.first[:7] in (old / "team/demo/blame/main/f").read_text()
    for path in ("team/demo/policy.toml", "team/demo/issues/NEW", "team/demo.git/HEAD", "team/demo.git/x"):
        with pytest.raises(OSError, match="Read-only"):
            (old / path).write_text("x")
    # Both commits are in the daemon's caches now.
    assert (scene.live / "team/demo/branches/main/f").read_text() == "second\n"
    assert not (old / "team/demo/commits" / scene.second).exists()


def test_readers_are_those_of_now_and_clone_at_once(scene: Scene) -> None:
    old, aspen = scene.old, scene.mount.aspen

    def reads(uid: int, path: str) -> bool:
        return not run(scene.work, "cat", str(old / path), uid=uid).returncode

    def clone(uid: int, address: str) -> str:
        git(scene.home(uid), "clone", "-q", address, "clone", uid=uid)
        git(scene.home(uid), "-C", str(old / "team/demo.git"), "fsck", uid=uid)
        return git(scene.home(uid), "-C", "clone", "rev-parse", "HEAD", uid=uid)

    paths = "team/demo/branches/main/f", "team/demo.git/packed-refs"
    assert [reads(uid, path) for uid in (ADA, BOB) for path in paths] == [True, True, False, False]
    assert [reads(uid, "gone.git/HEAD") for uid in (0, ADA)] == [True, False]
    aspen("forge", "rename", "team/demo", "renamed")
    aspen("forge", "set", "renamed", "--reader", str(BOB))
    assert [reads(uid, path) for uid in (BOB, ADA) for path in paths] == [True, True, False, False]
    assert run(scene.work, "ls", str(old / "team/demo/issues"), uid=ADA).returncode
    assert b"branches" not in run(scene.work, "ls", "-f", str(old / "team/demo"), uid=ADA).stdout.split()
    with (old / paths[0]).open() as held:  # a descriptor leads to the file without a walk
        reopen = partial(subprocess.run, ["cat", "/dev/stdin"], stdin=held, capture_output=True)
        assert [reopen(user=uid).stdout for uid in (BOB, ADA)] == [b"first\n", b""]
    aspen("forge", "set", "renamed", "--reader", "*")
    with ThreadPoolExecutor() as threads:
        addresses = f"{old}/team/demo.git", f"file://{old}/team/demo.git"
        assert list(threads.map(clone, (ADA, BOB), addresses)) == [scene.first] * 2
    aspen("forge", "rename", "renamed", "team/demo")
    aspen("forge", "set", "team/demo", "--reader", str(ADA))


def test_open_files_and_directories_survive_a_restart(scene: Scene) -> None:
    top = scene.old / "gone"
    paths = [top / "branches/main/large", top / "issues/1/title", top / "commits" / scene.first / "stat"]
    paths += top.with_suffix(".git").glob("objects/pack/*.pack")
    expected, names = [path.read_bytes() for path in paths], sorted(os.listdir(top / "issues/1"))
    descriptors = [os.open(path, os.O_RDONLY) for path in (*paths, top / "issues/1")]
    try:
        before = os.fstat(descriptors[-1]), top.with_suffix(".git").stat()
        scene.mount.restart()
        assert [os.read(one, 1 << 20) for one in descriptors[:-1]] == expected
        assert sorted(os.listdir(descriptors[-1])) == names
        assert (os.fstat(descriptors[-1]), top.with_suffix(".git").stat()) == before
    finally:
        for one in descriptors:
            os.close(one)


def test_diff_names_repositories_refs_and_issues(scene: Scene) -> None:
    def diff(*arguments: str) -> list[str]:
        return scene.mount.aspen("snapshot", "diff", *arguments).decode().splitlines()

    aspen = scene.mount.aspen
    assert diff("s") == [
        "- forge/gone/",
        "- forge/team/demo/branches/a/b",
        "M forge/team/demo/branches/main",
        "+ forge/team/demo/branches/new",
        "- forge/team/demo/tags/v1",
    ]
    assert diff("s", "--path", "forge/team/demo.git/refs/tags") == ["- forge/team/demo/tags/v1"]
    aspen("forge", "create", "empty")
    aspen("snapshot", "create", "t")
    aspen("forge", "gc", "team/demo")
    assert diff("t") == []
    (scene.live / "empty/issues/NEW").write_text("The first\n")
    (scene.live / "team/demo/issues/1/labels/bad").touch()
    aspen("forge", "set", "team/demo", "--protect", "main")
    aspen("forge", "rename", "team/demo", "moved")
    aspen("forge", "create", "added")
    assert diff("t") == [
        "+ forge/empty/issues/1-the-first/",
        "R forge/team/demo/ -> forge/moved/",
        "M forge/moved/policy.toml",
        "M forge/moved/issues/1-a-bug/",
        "+ forge/added/",
    ]
    aspen("forge", "rename", "moved", "team/demo")
    aspen("forge", "set", "team/demo", "--unprotect", "main")


def restore(scene: Scene, *arguments: str) -> dict[str, str]:
    """What was done to each path, or why it was skipped."""
    said = scene.mount.aspen("snapshot", "restore", "s", *arguments, "--verbose", "--json", check=False)
    return {one["path"]: one.get("reason", one["action"]) for one in json.loads(said)["entries"]}


def test_refs_come_back_with_their_objects_by_the_rules_of_now(scene: Scene) -> None:
    aspen, top, work = scene.mount.aspen, "forge/team/demo", scene.work
    main, policy = f"{top}/branches/main", f"{top}/policy.toml"
    assert restore(scene, main) == {main: "it differs from the snapshot"}
    aspen("forge", "set", "team/demo", "--protect", "main")
    assert "--unprotect" in restore(scene, main, "--overwrite")[main]
    assert restore(scene, f"{top}/tags", "--dry-run") == {f"{top}/tags/v1": "restored"}
    assert restore(scene, f"{top}/branches/a", "--to", f"{top}.git/refs/heads/c") == {
        f"{top}/branches/c/b": "restored"
    }
    assert run(
        work, "git", "-C", scene.bare, "cat-file", "-e", scene.first
    ).returncode  # nothing needs it yet
    assert "only by this path" in restore(scene, top, "--overwrite")[policy]
    assert restore(scene, policy, "--overwrite") == {policy: "overwritten"}
    assert restore(scene, f"{top}.git", "--overwrite", "--delete") == {
        main: "overwritten",
        f"{top}/branches/c/b": "deleted",
        f"{top}/branches/new": "deleted",
    }
    assert git(work, "ls-remote", scene.bare) == git(work, "ls-remote", str(scene.old / "team/demo.git"))
    assert f"{scene.second}\t{scene.first}" in (scene.live / "team/demo/reflog").read_text()
    aspen("forge", "fsck", "team/demo")


@pytest.mark.parametrize(("name", "to"), [("open", ""), ("copy", "--to forge/copy")])
def test_a_restored_repository_is_private_until_the_printed_command(scene: Scene, name: str, to: str) -> None:
    mount = scene.mount

    def policy(name: str) -> dict[str, object]:
        return tomllib.loads((scene.live / name / "policy.toml").read_text())

    says(mount, "forge create open --writer ann")
    says(mount, "forge set open --protect main")
    before = policy("open")
    says(mount, "snapshot create night")
    says(mount, "forge delete open --yes")
    printed = says(mount, f"snapshot restore night forge/open {to}")
    assert policy(name) == before | {"readers": [], "writers": [], "admins": []}
    says(mount, re.search("is private now; `aspen (.*)` gives", printed)[1])
    assert policy(name) == before
    says(mount, f"forge delete {name} --yes")
    says(mount, "snapshot delete night")


def test_repositories_come_back_whole_and_outlive_the_snapshot(scene: Scene) -> None:
    aspen = scene.mount.aspen
    assert restore(scene, "forge/gone", "--to", "forge/old/gone") == {"forge/old/gone/": "restored"}
    assert restore(scene, "forge/gone", "--to", "forge/old/gone").keys() == {"forge/old/gone/policy.toml"}
    aspen("forge", "rename", "empty", "gone")
    assert "another repository" in restore(scene, "forge/gone", "--overwrite")["forge/gone/"]
    aspen("forge", "delete", "gone", "--yes")
    aspen("forge", "rename", "team/demo", "moved")
    done = restore(scene, "forge", "--delete")
    for name in ("added", "old/gone"):
        assert "cannot delete a repository" in done.pop(f"forge/{name}/")
        aspen("forge", "delete", name, "--yes")
    assert done == {"forge/team/demo/": "restored", "forge/gone/": "restored"}
    restore(scene, "forge/gone/policy.toml", "--overwrite")
    assert aspen("snapshot", "diff", "s") == b"M forge/team/demo/issues/1-a-bug/\n"
    aspen("check")
    aspen("snapshot", "delete", "s", "t")
    aspen("check")
    aspen("forge", "fsck", "gone")
    copies = str(scene.copy / "gone"), str(scene.live / "gone")
    assert run(scene.work, "diff", "-r", "--no-dereference", *copies).stdout == b""
