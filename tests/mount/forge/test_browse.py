"""forge/demo/: what a repository holds, for programs that know nothing of git."""

import itertools
import os
import stat
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.forge.gits import commit, git, make, run
from tests.support.mount.copying import sent
from tests.support.mount.mounting import Mount
from tests.support.waiting import wait_for

NOBODY = 65534
_numbers = itertools.count(1)


@pytest.fixture
def pushed(mount: Mount) -> tuple[Path, Path]:
    """The directory in the forge, and the work tree that it shows."""
    bare = Path(mount.aspen("forge", "create", f"browse{next(_numbers)}").decode().strip())
    work = make(mount.base / bare.stem, 2)
    (work / "bin").mkdir()
    (work / "bin/run").write_text("#!/bin/sh\n")
    (work / "bin/run").chmod(0o755)
    (work / "link").symlink_to("bin/run")
    (work / os.fsdecode(b"caf\xe9")).write_bytes(bytes(range(256)) * 9)
    commit(work, "last", "needle\n")
    git(work, "tag", "-a", "v1", "-m", "one")
    git(work, "push", "-q", str(bare), "main", "v1", "main~1:refs/heads/team/old")
    return bare.with_suffix(""), work


def test_a_branch_is_its_files(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    for name in ("branches/main", "tags/v1", "HEAD"):
        assert run(work, "diff", "-r", "--exclude=.git", str(work), f"{shown / name}/").stdout == b""
    assert run(shown, "grep", "-rl", "needle", "branches/main/").stdout == b"branches/main/last\n"
    files = shown / "branches/main"
    assert [stat.S_IMODE((files / one).stat().st_mode) for one in ("bin", "bin/run", "f")] == [
        0o755,
        0o755,
        0o644,
    ]
    assert os.readlink(files / "link") == "bin/run"
    assert int((files / "../tree/last").stat().st_mtime) == int(git(work, "log", "-1", "--format=%ct"))
    assert sorted(os.listdir(shown / "branches")) == ["main", "team"]
    assert not (shown / "branches/team/old/last").exists()
    assert (shown / "branches/team/old/f").read_text() == "1\n"


def test_commits_are_found_by_their_ids(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    newest, former, first = git(work, "rev-list", "main").split()
    assert sorted(os.listdir(shown / "commits")) == sorted([newest, former])
    assert (shown / "commits" / first[:7] / "message").read_text() == "f: 0\n"
    assert (shown / "commits" / newest / "author").read_text().startswith("An Author <author@example.org> ")
    assert (shown / "commits" / newest / "parents/0/tree/f").read_text() == "1\n"
    for name in ("0" * 40, first[:6], "main", git(work, "rev-parse", "main^{tree}")):
        assert not (shown / "commits" / name).exists()


def test_a_branch_follows_pushes_and_takes_no_writes(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    commit(work, "last", "changed\n")
    git(work, "push", "-q", str(shown) + ".git", "main")
    assert (shown / "branches/main/last").read_text() == "changed\n"
    for path in ("new", "branches/main/last", "branches/main/new", "commits/x"):
        with pytest.raises(OSError, match=r"Errno (13|1|30)\]"):
            (shown / path).write_text("x")


def test_logs_diffs_blame_and_objects_are_those_of_git(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    ids = git(work, "rev-list", "main").split()
    assert sorted(os.listdir(shown / "log/main")) == [f"{at:04}-{one[:7]}" for at, one in enumerate(ids)]
    for path, command in {
        f"log/team/old/0001-{ids[2][:7]}/diff": "show --format= main~2",
        f"commits/{ids[0]}/stat": "show --format= --stat main",
        "diff/team%2Fold..v1": "diff main~1 main",
        "diff/main...main~2": "diff main...main~2",
        "blame/team/old/f": "blame main~1 f",
        "blame/v1/bin/run": "blame v1 bin/run",
        "objects/" + git(work, "rev-parse", "--short", "v1"): "cat-file tag v1",
    }.items():
        expected = run(work, "git", "-c", "core.quotePath=false", *command.split()).stdout
        assert sent(shown / path) == expected, path
        assert run(shown, "cat", path).stdout == expected, path
    for path in ("diff/main", "diff/main..", "diff/--output=x..main", "blame/main/none", "log/none"):
        assert not (shown / path).exists()


def test_submodules_and_tags_of_files(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    assert os.listdir(shown / "tags") == ["v1"]
    git(work, "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},module")
    git(work, "commit", "-qm", "a submodule")
    git(work, "push", "-q", f"{shown}.git", "main", git(work, "rev-parse", "main:f") + ":refs/tags/key")
    assert os.listdir(shown / "HEAD/module") == []
    assert os.getxattr(shown / "HEAD/module", "user.git.submodule") == b"1" * 40
    assert sorted(os.listdir(shown / "tags")) == ["key", "v1"]
    assert (shown / "tags/key").read_text() == "1\n"


def test_find_and_grep_end(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    head = git(work, "rev-parse", "main")
    assert run(shown, "find", "-name", "last").stdout.decode() == f"./commits/{head}/tree/last\n"
    found = run(shown, "grep", "-rl", "^needle")
    assert (found.returncode, found.stdout.decode()) == (0, f"commits/{head}/tree/last\n")


def test_what_a_reader_has_cached_is_closed_to_others(mount: Mount, pushed: tuple[Path, Path]) -> None:
    shown, _ = pushed
    files = (shown / "HEAD").resolve()
    assert run(mount.base, "cat", f"{files}/last", uid=NOBODY).stdout == b"needle\n"
    mount.aspen("forge", "set", shown.name, "--reader", "4711")
    inside = (shown / "branches/team/old").resolve()
    for directory, *command in (
        (mount.base, "cat", f"{files}/last"),
        (mount.base, "ls", str(files)),
        (mount.base, "stat", f"{files}/last"),
        (mount.base, "ls", str(shown)),
        (files, "cat", "last"),  # the working directory is inherited from root
        (inside, "ls"),
        (inside, "stat", "f"),
    ):
        assert run(directory, *command, uid=4711).returncode == 0
        assert b"Permission denied" in run(directory, *command, uid=NOBODY).stdout, command


def test_the_open_diffs_of_one_user_have_a_bound(pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    diff = shown / "commits" / commit(work, "wide", "x" * (4 << 20)) / "diff"
    git(work, "push", "-q", f"{shown}.git", "main")
    with ExitStack() as files:
        for _ in range(63):
            files.enter_context(diff.open())
        assert run(shown, "head", "-c1", str(diff)).returncode
        assert "close some" in (shown / "error").read_text()
        assert run(shown, "head", "-c1", str(diff), uid=NOBODY).stdout == b"d"
    assert wait_for(lambda: run(shown, "head", "-c1", str(diff)).stdout == b"d", 60)


def test_a_walk_that_follows_links_does_not_enter_the_history(pushed: tuple[Path, Path]) -> None:
    shown, _ = pushed
    walked = run(shown, "find", "-L", ".").stdout.split(b"\n")
    assert [path for path in walked if path.endswith(b"/message")]
    assert not [path for path in walked if b"/parents" in path]


def test_a_push_by_path_ignores_a_users_shared_repository(pushed: tuple[Path, Path], tmp_path: Path) -> None:
    shown, work = pushed
    for number, value in enumerate(("= group", "", "= 0660", "= all", "= 2")):
        (tmp_path / "config").write_text(f"[Core]\nSHAREDrepository {value}\n")
        commit(work, "last", value)
        push = "git", "push", f"{shown}.git", f"HEAD:refs/heads/shared{number}/x"
        done = run(work, *push, GIT_CONFIG_GLOBAL=str(tmp_path / "config"))
        assert done.returncode == 0, (value, done.stdout)


def test_the_log_says_why_a_push_by_path_was_refused(mount: Mount, pushed: tuple[Path, Path]) -> None:
    shown, work = pushed
    theirs = make(mount.base / f"{shown.name}-theirs", uid=NOBODY)
    mount.new_log()
    assert run(theirs, "git", "push", f"{shown}.git", "HEAD:refs/heads/x", uid=NOBODY).returncode
    assert "you are not a writer of this repository" in mount.new_log()
    for name in ("refs/heads/main", "refs/heads/new"):  # as go-git 5 writes a ref
        assert run(work, "sh", "-c", f": <> {shown}.git/{name}").returncode
        assert "refused uid=0" in mount.new_log()
