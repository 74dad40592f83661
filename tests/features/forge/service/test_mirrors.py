"""A mirror follows its source, records what fails, and holds no credentials."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import remotes
from aspenfs.features.forge.core.ports import ROOT_USER, RefChange
from aspenfs.features.forge.core.refs.mirrored import BY_MIRROR
from aspenfs.features.forge.core.refs.update import change_refs
from aspenfs.features.forge.service import mirrors
from aspenfs.features.forge.service.git.git_process import capture_git
from aspenfs.features.forge.service.mirrors import Mirror
from tests.support.forge.gits import commit, git, make
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, hex_of
from tests.support.forge.teams import FOR_MAIN, MAIN, Team, in_team
from tests.support.trio_loop import in_trio


@pytest.fixture(autouse=True)
def _without_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))


async def update(hosted: Hosted, other: Path, *, push: bool = False, prune: bool = True) -> Mirror:
    await mirrors.save(
        hosted.repository, Mirror(str(other), hosted.forge.store.node_id, push=push, prune=prune)
    )
    await mirrors.update(hosted.forge, hosted.host, hosted.repository)
    found = mirrors.find(hosted.repository)
    assert found is not None
    return found


@in_trio
async def test_refs_travel_from_a_source_through_the_forge_to_a_target(tmp_path: Path) -> None:
    hosted, source, target = (
        await Hosted(tmp_path).create(),
        make(tmp_path / "source", 2),
        tmp_path / "target",
    )
    git(tmp_path, "init", "--bare", "target")
    git(source, "tag", "-a", "v1", "-m", "one")
    for branch in ("a", "a/b"):
        git(source, "branch", "-m", branch)
        git(source, "commit", "--amend", "-m", branch)
        assert (await update(hosted, source)).changed == 3
        assert hosted.repository.refs.get(b"HEAD") == f"ref: refs/heads/{branch}".encode()
        assert not (await update(hosted, target, push=True)).error
        assert git(target, "for-each-ref") == git(source, "for-each-ref")
    git(source, "tag", "-d", "v1")
    commit(source, "f", "more")
    assert (await update(hosted, source, prune=False)).changed == 1
    assert hosted.repository.refs.get(b"refs/tags/v1")


@in_trio
async def test_a_failure_is_recorded_and_takes_nothing_away(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hosted = await Hosted(tmp_path).create(rules=[{"refs": "refs/heads/main", "fast_forward": True}])
    source = make(tmp_path / "source", 2)
    await update(hosted, source)
    main = git(source, "rev-parse", "main").encode()
    git(source, "reset", "--hard", "main~1")
    git(source, "branch", "free")
    git(tmp_path, "init", "empty")
    git(tmp_path, "init", "--object-format=sha256", "sha256")
    commit(tmp_path / "sha256", "f", "x")
    git(tmp_path, "clone", "--depth=1", f"file://{make(tmp_path / 'deep', 2, name='g')}", "cut")
    causes = {
        "source": "fast-forward",
        "gone": "git ls-remote failed",
        "empty": "no refs",
        "sha256": "SHA-256",
        "cut": "shallow",
    }
    for name, cause in causes.items():
        assert cause in (await update(hosted, tmp_path / name)).error
        assert hosted.repository.refs.get(b"refs/heads/main") == main
        assert hosted.repository.refs.get(b"refs/heads/free")
    assert caplog.text.count("mirror failed repository=r") == len(causes)
    caplog.clear()


@in_trio
async def test_a_mirror_is_due_after_its_interval_and_only_on_its_node(tmp_path: Path) -> None:
    hosted = await Hosted(tmp_path).create()
    mirror = await update(hosted, make(tmp_path / "source"))
    assert not mirrors.due_mirrors(hosted.forge)
    hosted.wait(0.05)
    assert mirrors.due_mirrors(hosted.forge) == [hosted.repository.id]
    for other in (replace(mirror, every_s=0), replace(mirror, node=mirror.node + 1)):
        await mirrors.save(hosted.repository, other)
        assert not mirrors.due_mirrors(hosted.forge)


@pytest.mark.parametrize(
    "address", ["/a@b", "https://h/a.git", "git@h:a.git", "ssh://git@[::1]:22/a", "h:/a"]
)
def test_usual_addresses_are_accepted(address: str) -> None:
    assert remotes.check_address(address) == address


@pytest.mark.parametrize(
    "address",
    [
        "https://u:hidden@h/a",
        "https://hidden@h/a",
        "ssh://u:hidden@h/a",
        "u:hidden@h:a",
        "https://h/a?t=hidden",
        "ext::hidden",
        "-ohidden:a",
        "ssh://-ohidden/a",
        "hidden",
        "/a\nhidden",
        "file:///hidden",
    ],
)
def test_credentials_and_commands_are_refused_and_not_repeated(address: str) -> None:
    with pytest.raises(errors.InvalidArgument) as raised:
        remotes.check_address(address)
    assert "hidden" not in str(raised.value)


def test_messages_lose_their_credentials() -> None:
    assert remotes.without_credentials("no https://u:p/@x@h/a?t=1 here") == "no https://h/a here"


@in_trio
async def test_a_slow_transfer_does_not_build_on_what_gc_has_dropped_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted, source = await Hosted(tmp_path).create(), make(tmp_path / "source")
    await update(hosted, source)
    git(source, "checkout", "-b", "side")
    commit(source, "g", "more")
    run_git = mirrors._git

    async def slow(path: Path, *arguments: str, **options: Any) -> bytes:
        if arguments[0] == "fetch":
            gone = RefChange(b"refs/heads/main", hosted.repository.refs.get(b"refs/heads/main"), None)
            await change_refs(hosted.repository, [gone], ROOT_USER._replace(token=BY_MIRROR), hosted.now_ns())
            await hosted.gc(0, force=True)
            hosted.wait(0.1)
        return await run_git(path, *arguments, **options)

    monkeypatch.setattr(mirrors, "_git", slow)
    await update(hosted, source)
    await hosted.fsck()
    monkeypatch.setattr(mirrors, "_git", run_git)
    assert not (await update(hosted, source)).error


@in_trio
async def test_a_mirror_that_is_stopped_during_its_fetch_changes_no_ref(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stop_first(*arguments: Any, **options: Any) -> Any:
        await mirrors.save(hosted.repository, None)
        return await capture_git(*arguments, **options)

    hosted = await Hosted(tmp_path).create()
    await mirrors.save(hosted.repository, Mirror(str(make(tmp_path / "source")), hosted.forge.store.node_id))
    monkeypatch.setattr(mirrors, "capture_git", stop_first)
    await mirrors.update(hosted.forge, hosted.host, hosted.repository)
    assert hosted.repository.refs.get(b"refs/heads/main") is None
    assert mirrors.find(hosted.repository) is None


@in_trio
async def test_refs_are_not_tried_one_by_one_without_a_majority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    source = make(tmp_path / "source")
    git(source, "branch", "second")
    monkeypatch.setattr(mirrors, "change_refs", change := Mock(side_effect=errors.NoQuorum("cut off")))
    assert "cut off" in (await update(await Hosted(tmp_path).create(), source)).error
    assert change.call_count == 1
    caplog.clear()


@in_team
async def test_a_mirror_refuses_what_its_update_would_undo(team: Team) -> None:
    new = await team.commit(team.first)
    team.store.overtaking = lambda: mirrors.save(team.repository, Mirror("/source", 1))
    for ref, value in ((MAIN, new), (MAIN, ""), ("refs/tags/v1", new)):
        with pytest.raises(errors.NotPermitted, match="r is a mirror"):
            await team.push(ref, value)
    await team.push(FOR_MAIN, new)
    await mirrors.save(team.repository, Mirror("/target", 1, push=True))
    await team.push(MAIN, new)


@in_trio
async def test_an_update_keeps_a_push_that_was_accepted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hosted, source, ours = await Hosted(tmp_path).create(), make(tmp_path / "source"), commit_of(b"ours")
    repository = hosted.repository
    git(source, "checkout", "-b", "rewritten")
    await update(hosted, source, prune=False)
    for branch in ("main", "own"):
        await hosted.push(branch, ours)
    for prune, count in ((False, "1 of 2"), (True, "2 of 3")):
        hosted.wait(1)
        git(source, "commit", "--amend", "-m", count)
        await mirrors.save(repository, replace(mirrors.find(repository), prune=prune))
        await mirrors.update(hosted.forge, hosted.host, repository)
        assert f"{count} refs did not change: {MAIN} was pushed here" in mirrors.find(repository).error
        assert repository.refs.values[hex_of(ours[0])] == 2
    caplog.clear()
