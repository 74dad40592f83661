"""The last commit of each entry of a directory, compared with `git log -1 -- PATH`."""

import random
from pathlib import Path

import trio
import trio.lowlevel

from aspenfs import errors
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.service.git.last_commits import LastCommits
from aspenfs.features.forge.service.git.page_git import PageGit
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache
from tests.support.forge.forges import filled, forge
from tests.support.forge.gits import git, make
from tests.support.trio_loop import in_trio
from tests.support.waiting import NEVER_S


def merged_history(work: Path) -> None:
    """Makes 40 merges of a side branch. Some drop its change, and some add a change of their own."""
    chance, lines = random.Random(3), []

    def add(branch: str, parents: list[int], *changes: tuple[str, int]) -> int:
        mark = len(lines) + 1
        links = "".join(f"{word} :{one}\n" for word, one in zip(("from", "merge"), parents, strict=False))
        files = "".join(f"M 100644 inline {path}\ndata <<E\n{text}\nE\n" for path, text in changes)
        lines.append(f"commit refs/heads/{branch}\nmark :{mark}\ncommitter a <a> {mark} +0000\ndata 0\n")
        lines[-1] += links + files
        return mark

    paths = ["a", ":b*", "d/a", "d/e/f", "g/h", "i", "d/j", "d/e/k"]
    tip = add("main", [], *((path, 0) for path in [*paths, "oldest"]))
    for count in range(1, 41):
        ours, theirs, own = ((path, count) for path in chance.sample(paths[count // 8 :], 3))
        parents = [add("main", [tip], ours), add("side", [tip], theirs)]
        tip = add("main", parents, *chance.choice([[theirs], [theirs], [], [theirs, own]]))
    git(work, "fast-import", "--quiet", stdin="".join(lines).encode())


class CountingGit(PageGit):
    scans, is_slow = 0, False

    async def scan(self, *arguments):
        self.scans += 1
        if self.is_slow:
            raise errors.Busy("git was ended")
        return await super().scan(*arguments)


@in_trio
async def test_last_commits_are_those_of_git_and_a_later_commit_needs_no_scan(tmp_path: Path) -> None:
    work = make(tmp_path / "work", 0)
    merged_history(work)
    repository, finder = await filled(forge(), work), LastCommits()
    runner = CountingGit(RepositoryCache(tmp_path), 1, "tests")
    history = GitHistory(repository, runner)

    async def found(revision: str, folder: str) -> dict[bytes, bytes]:
        commit = await history.commit(git(work, "rev-parse", revision).encode())
        names = await history.entries((await history.entry(commit, folder.encode())).id)
        while len(result := await finder.of(repository, runner, commit, folder.encode(), names)) < len(names):
            await trio.lowlevel.checkpoint()
        return result

    async with trio.open_nursery() as nursery:
        nursery.start_soon(finder.run)
        with trio.fail_after(60):
            for revision, folder in (("main~1", ""), ("main", ""), ("main", "d/")):
                for name, commit in (await found(revision, folder)).items():
                    path = f":(literal){folder}{name.decode()}"
                    assert commit.decode() == git(work, "rev-list", "-1", revision, "--", path), path
            assert runner.scans == 2
            runner.is_slow = True
            assert (await found("main~9", ""))[b"oldest"] == b""
        nursery.cancel_scope.cancel()


@in_trio
async def test_a_directory_is_complete_though_a_scan_for_one_file_came_first(tmp_path, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.service.git.last_commits.WAIT_S", NEVER_S)
    merged_history(work := make(tmp_path / "work", 0))
    repository, finder = await filled(forge(), work), LastCommits()
    runner = CountingGit(RepositoryCache(tmp_path), 1, "tests")
    history = GitHistory(repository, runner)
    commit = await history.commit(git(work, "rev-parse", "main").encode())
    names = await history.entries(commit.tree)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(finder.run)
        nursery.start_soon(finder.of, repository, runner, commit, b"", [b"oldest"])
        while not runner.scans:
            await trio.lowlevel.checkpoint()
        assert (await finder.of(repository, runner, commit, b"", names)).keys() == names.keys()
        nursery.cancel_scope.cancel()
