"""A patch's diff, status and merge agree with each other, and with `git merge` in a clone."""

import subprocess
from hashlib import sha256

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import trial_merge
from aspenfs.features.forge.core.lfs.pointers import read_pointer
from aspenfs.features.forge.core.tracker.revisions import PatchChanges, parse_position
from aspenfs.features.forge.service.git.merge import GitMerger
from aspenfs.features.forge.service.host import GitHost
from tests.support.forge.forges import Bytes
from tests.support.forge.gits import git, make
from tests.support.forge.teams import BOB, FOR_MAIN, MAIN, Team
from tests.support.state_machine.subject import FakeClock
from tests.support.trio_loop import in_trio

LINES = "".join(f"{number}\n" for number in range(1, 31))


class Project:
    """A clone with the branches main and topic, of which `propose` makes patch 1."""

    def __init__(self, directory, files):
        self.work, self.host = make(directory / "work", 0), GitHost(directory / "host")
        self.commit(files)
        git(self.work, "branch", "topic")

    def commit(self, files, branch="", *options):
        if branch:
            git(self.work, "switch", branch)
        for name, text in files.items():
            (path := self.work / name).parent.mkdir(exist_ok=True)
            path.unlink() if text is None else path.write_text(text)
        git(self.work, "add", "--all")
        git(self.work, "commit", "-m", "Work", *options)

    async def propose(self):
        self.team = team = await Team(GitMerger(self.host, FakeClock())).start()
        self.tracker, self.changes = team.tracker, PatchChanges(team.repository, self.host.git)
        git(self.work, "repack", "-a")
        await self.host.take_pack(team.repository, next(self.work.glob(".git/objects/pack/*.pack")), 1)
        await self.push(MAIN, "main")
        await self.push(FOR_MAIN, "topic")

    async def push(self, ref, revision):
        await self.team.push(ref, git(self.work, "rev-parse", revision))

    async def status(self):
        return await self.tracker.status(self.tracker.item(1))

    async def diff(self):
        return (await self.changes.diff(self.changes.shown_revision(self.tracker.item(1)))).stdout.decode()

    async def served(self, *arguments):
        return (await self.host.git.run(self.team.repository, *arguments)).stdout.decode()


@pytest.mark.parametrize(
    ("attributes", "ours", "conflicts"),
    [
        ({}, LINES + "ours\n", True),
        ({"d/.gitattributes": "f -merge\n"}, "ours\n" + LINES, True),
        ({".gitattributes": "[attr]lock binary\r\nd/* lock\r\n"}, "ours\n" + LINES, True),
        ({".gitattributes": "f merge=union -diff\n"}, LINES + "ours\n", False),
        ({".gitattributes": "* merge=own filter=own diff=own\n"}, "ours\n" + LINES, False),
    ],
    ids=["none", "nested", "macro", "union", "driver"],
)
@in_trio
async def test_the_attributes_of_the_target_decide_as_in_a_clone(
    tmp_path, monkeypatch, attributes, ours, conflicts
):
    at = Project(tmp_path, {"d/f": LINES})
    at.commit({"d/f": LINES + "theirs\n"}, "topic")
    at.commit({"d/f": ours, **attributes}, "main")
    await at.propose()
    merge = ["git", "-c", "user.name=a", "-c", "user.email=a@b", "merge", "--no-edit", "topic"]
    assert subprocess.run(merge, cwd=at.work, capture_output=True, check=False).returncode == conflicts  # noqa: ASYNC221
    tree = git(at.work, "rev-parse", "main^{tree}")
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".gitconfig").write_text('[merge "own"]\ndriver = false\n[filter "own"]\nrequired = true\n')
    assert "+theirs" in await at.diff()
    if conflicts:
        with pytest.raises(errors.InvalidArgument, match="conflicts in 'd/f'") as refusal:
            await at.tracker.merge(1, BOB)
        assert await at.status() == [str(refusal.value)]
    else:
        assert await at.status() == []
        await at.tracker.merge(1, BOB)
        assert await at.served("rev-parse", "main^{tree}") == tree + "\n"


@in_trio
async def test_attributes_are_bounded_and_stay_in_the_copy(tmp_path, monkeypatch):
    host = GitHost(tmp_path / "host")
    team = await Team(GitMerger(host, FakeClock())).start()
    await team.propose(files={b"a": b"1"})
    files = {b".gitattributes": b"* text\n", b"../../.gitattributes": b"* binary\n"}
    await team.push(MAIN, await team.commit(team.first, files=files))
    with monkeypatch.context() as patched:
        patched.setattr(trial_merge, "ATTRIBUTES_BYTES_MAX", 5)
        assert ".gitattributes files exceed" in (await team.tracker.status(team.tracker.item(1)))[0]
    await team.tracker.status(team.tracker.item(1))
    assert not list(tmp_path.rglob(".gitattributes"))


@in_trio
async def test_the_diff_is_what_the_merge_brings_after_the_target_was_rewritten(tmp_path):
    at = Project(tmp_path, {"f": LINES})
    at.commit({"leaked": "secret\n"}, "topic")
    at.commit({"f": LINES.replace("20\n", "twenty\n"), "picked": "same\n"})
    git(at.work, "branch", "later", "main")
    git(at.work, "branch", "-f", "main", "topic~")
    at.commit({"f": None, "g": "top\n" + LINES, "picked": "same\n"}, "later")
    await at.propose()
    assert "leaked" not in await at.diff()
    await at.push(MAIN, "later")
    shown = await at.diff()
    assert ("leaked" in shown, "picked" in shown) == (True, False)

    merge = (await at.changes.compared(at.changes.shown_revision(at.tracker.item(1)))).merge
    for pair in (("f:20", "g:21"), ("f:-20", "g:-21"), ("leaked:1", "leaked:1")):
        own, merged = map(parse_position, pair)
        assert await at.changes.translate(own, merge) == merged
        assert await at.changes.translate(merged, merge, to_revision=True) == own
    for foreign in ("g:1", "none:1", "../g:1", "\0:1"):
        assert await at.changes.translate(parse_position(foreign), merge, to_revision=True) is None

    revision = at.changes.shown_revision(at.tracker.item(1))
    anchor = await at.changes.anchor_in_diff(revision, position := parse_position("g:21"))
    await at.tracker.open_thread(1, BOB, anchor, "Why?")
    assert anchor.context[-1] == "twenty"
    assert await at.changes.positions_in_diff(at.tracker.threads(1), revision) == {1: position}

    await at.tracker.merge(1, BOB)
    assert shown == await at.served("diff", "main~", "main") == await at.diff()


@in_trio
async def test_a_rebase_gives_the_commits_of_git_rebase(tmp_path):
    at = Project(tmp_path, {"f": LINES, ".gitattributes": "log merge=union\n", "log": ""})
    at.commit({"f": LINES.replace("20\n", "twenty\n")}, "topic", "--author=Zoë <z@x>", "-m", "Body")
    at.commit({"picked": "same\n"})
    at.commit({}, "", "--allow-empty")
    at.commit({"side": ""}, "main")
    git(at.work, "switch", "topic")
    git(at.work, "merge", "main")
    at.commit({"log": "theirs\n"})
    at.commit({"f": "top\n" + LINES, "picked": "same\n", "log": "ours\n"}, "main")
    await at.propose()
    await at.tracker.merge(1, BOB, method="rebase")
    git(at.work, "rebase", "main", "topic")
    log = "log", "--format=%T %an %ae %at %B"
    assert (await at.served(*log, "main")).strip() == git(at.work, *log, "topic")
    assert await at.served("log", "-1", "--format=%cn", "main") == "bob\n"


@in_trio
async def test_a_rebase_leaves_out_the_commits_of_a_base_that_was_rebased(tmp_path):
    at = Project(tmp_path, {"f": "0"})
    at.commit({"other": ""})
    at.commit({"f": "1"}, "topic")
    at.commit({"f": "2"})
    at.commit({"stacked": ""})
    git(at.work, "switch", "main")
    git(at.work, "cherry-pick", "topic~2", "topic~")
    await at.propose()
    await at.tracker.merge(1, BOB, method="rebase")
    git(at.work, "rebase", "main", "topic")
    assert (await at.served("log", "--format=%T", "main")).strip() == git(at.work, "log", "--format=%T")


@pytest.mark.parametrize("later", ["f", "other"])
@in_trio
async def test_a_rebase_brings_back_a_commit_that_the_target_has_reverted(tmp_path, later):
    at = Project(tmp_path, {"f": "0"})
    at.commit({"unrelated": ""})
    at.commit({"f": "1"}, "topic")
    at.commit({later: "2"})
    git(at.work, "switch", "main")
    git(at.work, "cherry-pick", "topic~")
    git(at.work, "revert", "--no-edit", "HEAD")
    await at.propose()
    await at.tracker.merge(1, BOB, method="rebase")
    git(at.work, "rebase", "--reapply-cherry-picks", "main", "topic")
    assert (await at.served("log", "--format=%T", "main")).strip() == git(at.work, "log", "--format=%T")


@in_trio
async def test_a_rebase_that_would_lose_the_changes_of_a_merge_commit_is_refused(tmp_path):
    at = Project(tmp_path, {"f": "0"})
    at.commit({"a": "1"}, "topic")
    at.commit({"b": "1"}, "main")
    git(at.work, "switch", "topic")
    git(at.work, "merge", "--no-commit", "main")
    at.commit({"f": "only in the merge"})
    await at.propose()
    with pytest.raises(errors.InvalidArgument, match="does not reproduce its diff"):
        await at.tracker.merge(1, BOB, method="rebase")


@in_trio
async def test_a_squash_credits_each_author_once(tmp_path):
    at = Project(tmp_path, {"f": "0"})
    at.commit({"f": "1"}, "topic", "--author=Zoë <z@x>", "-m", "co-authored-by: Pair <p@x>")
    at.commit({"f": "2"}, "topic", "--author=Z <Z@x>")
    at.commit({"f": "3"}, "topic", "--author=Last <l@x>")
    await at.propose()
    await at.tracker.merge(1, BOB, method="squash", message="All\n\nCo-authored-by: Last <l@x>")
    assert (
        await at.served("log", "-1", "--format=%an%n%(trailers:valueonly)", "main")
        == "Zoë\nLast <l@x>\nPair <p@x>\n\n"
    )


@in_trio
async def test_a_merge_waits_for_the_upload_of_an_lfs_object(tmp_path):
    host, pointer = (
        GitHost(tmp_path / "host"),
        b"version https://git-lfs.github.com/spec/v1\noid sha256:%b\nsize 3\n",
    )
    team, pointer = (
        await Team(GitMerger(host, FakeClock())).start(),
        pointer % sha256(b"big").hexdigest().encode(),
    )
    await team.propose(files={b".gitattributes": b"f filter=lfs\n", b"f": pointer})
    for _ in range(2):  # the second answer is cached
        assert "git lfs push" in (await team.tracker.status(team.tracker.item(1)))[0]
    with pytest.raises(errors.InvalidArgument, match="lacks 1 of"):
        await team.tracker.merge(1, BOB, method="fast-forward")
    await host.take_lfs(team.repository, read_pointer(pointer), Bytes(b"big"), FakeClock())
    assert await team.tracker.status(team.tracker.item(1)) == []
    assert (await team.tracker.merge(1, BOB)).state == "merged"
