"""forge/ as git uses it on one host: what a repository on a disk can do, users, and what is refused."""

import filecmp
import itertools
import json
import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make, refused, run
from tests.support.mount.forking.confinement import IS_HIDDEN
from tests.support.mount.mounting import Mount
from tests.support.sizes import long_only
from tests.support.waiting import wait_for

NOBODY = 65534
_numbers = itertools.count(1)


@pytest.fixture
def bare(mount: Mount) -> Path:
    """An empty repository that everybody may write to."""
    name = f"t{next(_numbers)}"
    printed = mount.aspen("forge", "create", name, "--writer", "*").decode().strip()
    assert printed == str(mount.mountpoint / "forge" / f"{name}.git")
    return Path(printed)


@pytest.fixture
def disk(mount: Mount) -> Path:
    """A directory of a plain disk for work trees."""
    path = mount.base / f"work{next(_numbers)}"
    path.mkdir()
    path.chmod(0o777)
    return path


def test_push_clone_fetch_and_fsck(bare: Path, disk: Path) -> None:
    work = make(disk / "work", 3)
    git(work, "push", str(bare), "main")
    clone = disk / "clone"
    git(disk, "clone", str(bare), "clone")
    assert git(clone, "log", "--format=%H") == git(work, "log", "--format=%H")
    new = commit(work, "g", "more")
    git(work, "push", str(bare), "main")
    git(clone, "pull", "-q")
    assert git(clone, "rev-parse", "HEAD") == new
    git(disk, "clone", "--no-local", str(bare), "other")
    assert git(bare, "fsck", "--full", "--strict") == ""


def test_every_user_finds_the_repository_his_own(bare: Path, disk: Path) -> None:
    work = make(disk / "work", 1, uid=NOBODY)
    git(work, "push", str(bare), "main", uid=NOBODY)
    for uid in (0, NOBODY, 1234):
        assert git(bare, "rev-parse", "main", uid=uid) == git(work, "rev-parse", "main", uid=NOBODY)
        git(disk, "clone", str(bare), f"clone{uid}", uid=uid)


def test_who_may_not_write_or_read_is_refused(mount: Mount, disk: Path) -> None:
    work = make(disk / "work")
    name = f"closed{next(_numbers)}"
    closed = Path(mount.aspen("forge", "create", name, "--reader", "1234").decode().strip())
    git(disk, "clone", "-q", "--bare", "-c", "safe.directory=*", f"file://{work}", "mine")
    git(disk / "mine", "push", str(closed), "main")
    assert "ermission denied" in run(closed.parent, "ls", str(closed), uid=NOBODY).stdout.decode()
    refused(disk, "clone", str(closed), "clone", uid=NOBODY)
    git(disk, "clone", str(closed), "clone", uid=1234)
    commit(disk / "clone", "x", "x", uid=1234)
    said = refused(disk / "clone", "push", "origin", "main", uid=1234)
    assert "unable to create temporary object directory" in said


@long_only
def test_a_file_of_more_than_a_hundred_chunks(mount: Mount, bare: Path, disk: Path) -> None:
    """A transaction counts a hundred chunks: its pack is committed in parts."""
    work = make(disk / "work")
    block = random.Random(1).randbytes(1 << 20)
    with (work / "large").open("wb") as file:
        for number in range(104):
            file.write(number.to_bytes(2, "big") + block[number:])
    git(work, "-c", "core.compression=0", "add", "large")
    git(work, "-c", "core.compression=0", "commit", "-q", "-m", "large")
    git(work, "-c", "core.compression=0", "push", "-q", str(bare), "main", timeout_s=200)
    git(disk, "clone", "-q", "--no-local", str(bare), "clone", timeout_s=200)
    assert filecmp.cmp(work / "large", disk / "clone/large", shallow=False)
    assert json.loads(mount.aspen("check", "--json"))["clean"]
    mount.aspen("forge", "delete", bare.stem, "--yes")
    assert json.loads(mount.aspen("check", "--json"))["clean"]


def test_users_of_one_host_push_at_the_same_time(mount: Mount, disk: Path) -> None:
    """A fourth user, who is no reader, keeps trying meanwhile."""
    users, name = (0, 61001, 61002), f"t{next(_numbers)}"
    allowed = [f"--{kind}={uid}" for kind in ("reader", "writer") for uid in users]
    bare = mount.aspen("forge", "create", name, *allowed).decode().strip()

    def push(uid: int) -> str:
        work = make(disk / str(uid), uid=uid)
        for number in range(5):
            head = commit(work, "f", f"{uid} {number}", uid=uid)
            git(work, "push", bare, f"main:u{uid}", uid=uid)
        return head

    with ThreadPoolExecutor() as pool:
        pushes = [pool.submit(push, uid) for uid in users]
        while not all(one.done() for one in pushes):
            for command in (("cat", f"{bare}/config"), ("ls", f"{bare}/objects")):
                assert b"Permission denied" in run(disk, *command, uid=NOBODY).stdout
    heads = [one.result() for one in pushes]
    assert git(Path(bare), "for-each-ref", "--format=%(objectname)").split() == heads


def test_a_reader_changes_nothing_and_can_be_shut_out(mount: Mount, bare: Path, disk: Path) -> None:
    git(make(disk / "work"), "push", str(bare), "main")
    mount.aspen("forge", "set", bare.name, "--writer", "root")
    (bare / "refs/heads/main.lock").touch()
    (bare / "refs/heads/team").mkdir()
    git(bare, "log", uid=NOBODY)
    for script in ("rm -f main.lock", "rmdir team", "touch other.lock", "mv -f main.lock main"):
        assert b"Permission denied" in run(bare / "refs/heads", "sh", "-c", script, uid=NOBODY).stdout
    (pack,) = (bare / "objects/pack").glob("*.pack")
    mount.aspen("forge", "set", bare.name, "--reader", "root")
    assert b"Permission denied" in run(pack.parent, "cat", pack.name, uid=NOBODY).stdout


def test_a_name_that_is_used_again_leads_to_the_new_repository(mount: Mount, bare: Path, disk: Path) -> None:
    work = make(disk / "work")
    for leave in (("rename", bare.name, f"{bare.stem}-old"), ("delete", bare.name, "--yes")):
        git(work, "push", str(bare), "main")
        mount.aspen("forge", *leave)
        refused(work, "ls-remote", str(bare))
        mount.aspen("forge", "create", bare.name)
        assert git(work, "ls-remote", str(bare)) == ""


def test_a_pack_cannot_change_once_it_is_verified(bare: Path, disk: Path) -> None:
    work = make(disk / "work")
    git(work, "repack", "-adq")
    (pack,) = (work / ".git/objects/pack").glob("*.pack")
    unfinished = bare / "objects/pack/tmp_pack_1"
    with unfinished.open("wb", buffering=0) as file:
        file.write(pack.read_bytes())
        unfinished.rename(unfinished.with_name(pack.name))
        with pytest.raises(PermissionError):
            os.pwrite(file.fileno(), b"garbage", 20)
        with pytest.raises(PermissionError):
            file.truncate(20)


def test_a_quarantine_ends_with_its_process(bare: Path, disk: Path) -> None:
    assert not run(bare, "mkdir", "-p", "objects/tmp_objdir-incoming-1/pack").returncode
    assert wait_for(lambda: sorted(os.listdir(bare / "objects")) == ["info", "pack"], 30)


def test_a_branch_is_renamed_but_config_stays(bare: Path, disk: Path) -> None:
    git(make(disk / "work"), "push", str(bare), "main:old")
    git(bare, "branch", "-m", "old", "new")
    assert git(bare, "branch") == "* new"
    refused(bare, "config", "core.hooksPath", "/tmp")
    assert git(bare, "config", "core.hooksPath") == "/dev/null"


def test_a_contributor_proposes_and_changes_no_branch(mount: Mount, bare: Path, disk: Path) -> None:
    git(make(disk / "work"), "push", str(bare), "main")
    policy = b'readers = ["*"]\ncontributors = ["*"]\nwriters = []\nadmins = []'
    mount.aspen("forge", "policy", bare.name, "-", stdin=policy)
    git(disk, "clone", str(bare), "clone", uid=NOBODY)
    head = commit(disk / "clone", "g", "proposed", uid=NOBODY)
    refused(disk / "clone", "push", uid=NOBODY)
    git(disk / "clone", "push", "origin", "HEAD:refs/for/main", uid=NOBODY)
    assert git(bare, "rev-parse", "refs/patches/1/head") == head


def test_a_shallow_clone_pushes(bare: Path, disk: Path) -> None:
    git(make(disk / "work", 3), "push", str(bare), "main")
    git(disk, "clone", "--depth=1", f"file://{bare}", "shallow")
    commit(disk / "shallow", "g", "more")
    git(disk / "shallow", "push")
    assert git(bare, "rev-list", "--count", "main") == "4"


def test_a_mirror_push_leaves_patches_alone(bare: Path, disk: Path) -> None:
    work = make(disk / "work", 2)
    git(work, "push", str(bare), "main~:refs/heads/main")
    git(work, "push", str(bare), "main:refs/for/main")
    git(work, "push", "--mirror", str(bare))
    assert git(bare, "rev-parse", "refs/patches/1/head") == git(bare, "rev-parse", "main")


def test_a_replaced_pack_stays_for_readers_and_not_for_a_push(mount: Mount, bare: Path, disk: Path) -> None:
    work = make(disk / "work")
    git(work, "push", str(bare), "main")
    (pack,) = (bare / "objects/pack").glob("*.pack")
    commit(work, "g", "more")
    git(work, "push", str(bare), "main")
    mount.aspen("forge", "gc", bare.name)
    pack.with_suffix(".keep").touch()  # all that is left of a push when it reads its commit back
    assert pack.read_bytes().startswith(b"PACK")
    (bare / "objects/tmp_objdir-incoming-1").mkdir()
    assert IS_HIDDEN or not run(bare, "cat", str(pack)).returncode
    assert not pack.exists()


@pytest.mark.skipif(IS_HIDDEN, reason="the daemon cannot tell which processes are git")
def test_git_gc_finds_the_packs_that_the_forge_merges_meanwhile(mount: Mount, bare: Path, disk: Path) -> None:
    work = make(disk / "work", 0)
    for text in "12":
        commit(work, "f", text)
        git(work, "push", str(bare), "main")
    (disk / "git").write_text(
        f'#!/bin/sh\ncase "$*" in pack-objects*--cruft*) aspen forge gc {bare.stem} >{disk}/merged;; esac\n'
        f'exec {shutil.which("git")} "$@"\n'
    )
    (disk / "git").chmod(0o755)
    done = run(bare, "git", f"--exec-path={disk}", "gc", "--cruft", **mount.environment)
    assert not done.returncode, done.stdout
    assert (disk / "merged").read_text()
    assert len(list(bare.glob("objects/pack/*.pack"))) == 1


@pytest.mark.skipif(IS_HIDDEN, reason="the daemon cannot tell which processes are git")
@pytest.mark.parametrize(("options", "is_kept"), [("", True), ("--prune now --force", False)])
def test_a_running_git_keeps_its_loose_objects_until_a_purge(mount, bare, disk, options, is_kept) -> None:
    name = git(bare, "hash-object", "-w", "--stdin", stdin=b"loose")
    path = f"objects/{name[:2]}/{name[2:]}"
    (disk / "git").symlink_to("/bin/sh")
    script = f": <HEAD; aspen forge gc {bare.stem} {options} >/dev/null; echo objects/??/*; true <{path}"
    done = run(bare, str(disk / "git"), "-c", script, **mount.environment)
    assert (done.stdout.decode().strip() == path) == (not done.returncode) == is_kept, done.stdout
    assert not (bare / path).exists()


def test_unfinished_files_are_limited(bare: Path) -> None:
    with pytest.raises(OSError, match="File too large"):
        (bare / "refs/heads/a.lock").write_bytes(bytes(5_000))
    for number in range(512):
        (bare / f"objects/tmp_obj{number}").touch()
    with pytest.raises(OSError, match="No space"):
        (bare / "objects/tmp_obj_more").touch()
    (bare / "objects/tmp_obj0").unlink()
    (bare / "objects/tmp_obj_more").touch()
