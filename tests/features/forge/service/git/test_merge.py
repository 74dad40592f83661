"""Merge commits and squashes, made by git."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.refs.connectivity import ProvenIds
from aspenfs.features.forge.service.git.merge import GitMerger
from aspenfs.features.forge.service.host import GitHost
from tests.support.forge.gits import git
from tests.support.forge.teams import BOB, FOR_MAIN, MAIN, Team
from tests.support.state_machine.subject import FakeClock
from tests.support.trio_loop import in_trio


def after(tmp_path: Path, work: Callable[[Team], Awaitable[None]], *arguments: str) -> list[str]:
    """The lines that git prints in the repository after the work. The repository must be sound."""

    async def main() -> str:
        host = GitHost(tmp_path / "forge")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run)
            team = await Team(GitMerger(host, FakeClock())).start()
            await work(team)
            assert team.faults() == []
            async with host.git.of(team.repository) as path:
                git(path, "fsck", "--full", "--strict")
                printed = git(path, *arguments)
            nursery.cancel_scope.cancel()
        return printed

    return [line for line in trio.run(main).splitlines() if line]


def test_a_merge_that_another_one_overtakes_is_made_again(tmp_path: Path) -> None:
    async def work(team: Team) -> None:
        await team.protect(approvals=1)
        for number, name in enumerate((b"a", b"b", b"c"), 1):
            await team.propose(message=name, files={name: name})
            await team.tracker.review(number, BOB, "approve")
        await team.tracker.merge(1, BOB)
        with pytest.raises(errors.InvalidArgument, match="moved on"):
            await team.tracker.merge(3, BOB, method="fast-forward")
        team.store.overtaking = lambda: team.tracker.merge(2, BOB, method="squash")
        assert (await team.tracker.merge(3, BOB)).merged_as == team.ref(MAIN)

    assert after(tmp_path, work, "log", "--first-parent", "--format=%s, %an, %cn", "--name-only", "-3") == [
        "Merge patch 3: c, bob, bob",
        "c",
        "b (#2), Ann A, bob",
        "b",
        "a, Ann A, C",
        "a",
    ]


@pytest.mark.parametrize("move", ["another line", "revert", "revert before the form is sent"])
def test_an_approval_ends_only_if_a_line_that_the_target_has_hidden_would_return(
    tmp_path: Path, move
) -> None:
    def text(**changed: str) -> dict[bytes, bytes]:
        return {b"f": "\n\n\n".join(changed.get(line, line) for line in "abcde").encode()}

    async def work(team: Team) -> None:
        tracker = team.tracker
        fork = await team.commit(team.first, files=text())
        await team.push(MAIN, fork)
        lower = await team.commit(fork, files=text(a="harmful"))
        await team.push(FOR_MAIN, await team.commit(lower, files=text(a="harmful", c="harmless")))
        squashed = await team.commit(fork, message=b"Squashed", files=text(a="harmful"))
        await team.push(MAIN, squashed)
        if move != "revert before the form is sent":
            await tracker.review(1, BOB, "approve")
        files = text(a="harmful", e="theirs") if move == "another line" else text()
        await team.push(MAIN, await team.commit(squashed, files=files))
        if move == "revert before the form is sent":
            await tracker.review(1, BOB, "approve", tip=squashed)
        await team.protect(approvals=1)
        assert (await tracker.progress(tracker.item(1))).approvals == (move == "another line")
        waiting = await team.forge.waiting.of(BOB, lambda _: True)
        assert len(waiting["review"]) == (move != "another line")
        if move != "another line":
            reason = "main has moved, so the merge would bring changes that bob was not shown"
            assert reason in (await tracker.status(tracker.item(1)))[0]
            with pytest.raises(errors.NotPermitted, match=reason):
                await tracker.merge(1, BOB, method="squash")
            await tracker.review(1, BOB, "approve")
        await tracker.merge(1, BOB, method="squash")

    assert after(tmp_path, work, "show", "main:f")[:3] == ["harmful", "b", "harmless"]


def test_conflicts_are_named_and_change_nothing(tmp_path: Path) -> None:
    async def work(team: Team) -> None:
        await team.propose(files={b"a": b"1", b"caf\xe9\n": b"1", b"fine": b"1"})
        await team.push(FOR_MAIN, await team.commit())
        await team.push(MAIN, await team.commit(team.first, files={b"a": b"2", b"caf\xe9\n": b"2"}))
        for number, reason in ((1, r"conflicts in 'a', 'caf.\\n': rebase"), (2, "shares no history")):
            with pytest.raises(errors.InvalidArgument, match=reason):
                await team.tracker.merge(number, BOB)
            assert team.tracker.item(number).state == "open"

    assert after(tmp_path, work, "show", "main:a") == ["2"]


@pytest.mark.parametrize("has_moved", [False, True])
@in_trio
async def test_a_patch_with_a_hole_in_its_history_is_not_merged(tmp_path: Path, has_moved: bool) -> None:
    team = await Team(GitMerger(GitHost(tmp_path / "forge"), FakeClock())).start()
    people = "author A <a@b> 1 +0000\ncommitter A <a@b> 1 +0000\n"
    hole = await team.store_object(b"commit", f"tree {'1' * 40}\nparent {team.first}\n{people}\n".encode())
    await ProvenIds(team.repository).add([bytes.fromhex(head := await team.commit(hole))])  # as 0.3.0 assumed
    await team.push(FOR_MAIN, head)
    if has_moved:
        await team.push(MAIN, await team.commit(team.first))
    with pytest.raises(errors.InvalidArgument, match="lacks objects"):
        await team.tracker.merge(1, BOB)


def test_a_diff_that_is_too_large_to_compare_names_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(team: Team) -> None:
        head = await team.propose()
        monkeypatch.setattr(GitHistory, "diff", AsyncMock(return_value=Mock(cut=True)))
        with pytest.raises(errors.TooLarge, match="the limit is 16777216 bytes"):
            await team.forge._merger.diff(team.repository, team.first, head)

    after(tmp_path, work, "branch")
