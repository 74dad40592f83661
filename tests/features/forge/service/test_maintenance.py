"""The forge's background work, and its scratch space on a failing disk."""

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.feature import _figures
from aspenfs.features.forge.service import maintenance, mirrors
from aspenfs.features.forge.service.git.pack_cache import disk_errors
from aspenfs.features.forge.service.git.repository_cache import TIDY_S, RepositoryCache
from aspenfs.features.forge.service.git.scratch import scratch_in
from aspenfs.features.forge.service.git.spool import MEMORY_BYTES_MAX, FileSpool
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.service.mirrors import Mirror
from aspenfs.state_machine.types import delete
from tests.support.forge.gits import git, make
from tests.support.forge.hosted import Hosted
from tests.support.forge.teams import ADMIN, ANN, Team, in_team
from tests.support.trio_loop import in_trio
from tests.support.waiting import until


def test_a_mirror_runs_by_itself_whenever_it_is_due(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(mirrors, "EVERY_S_MIN", 0.01)  # git needs real time
    source = make(tmp_path / "source")

    async def main() -> None:
        hosted = await Hosted(tmp_path).create()
        await mirrors.save(hosted.repository, Mirror(str(source), hosted.forge.store.node_id))
        service: Any = SimpleNamespace(forge=hosted.forge, host=hosted.host)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(maintenance._run_mirrors, service)
            for branch in ("a", "b"):
                git(source, "branch", branch)
                hosted.wait(1)
                await until(lambda: not mirrors.due_mirrors(hosted.forge), 60)
                assert hosted.repository.refs.get(f"refs/heads/{branch}".encode())
            nursery.cancel_scope.cancel()

    trio.run(main)


@in_team
async def test_a_deletion_that_was_interrupted_is_finished(team: Team, tmp_path: Path) -> None:
    async def fail_once_deleted() -> None:
        team.store.overtaking = fail_once_deleted
        if not team.forge.names():
            raise errors.NoQuorum("cut off")

    def has_rows() -> bool:
        return any(team.repository.id in key for key, _ in team.store.scan(b"g/", b"g0"))

    team.store.overtaking, host = fail_once_deleted, GitHost(tmp_path / "host")
    with pytest.raises(errors.NoQuorum):
        await team.forge.delete("r", ADMIN)
    await maintenance.maintain_repositories(team.forge, host)
    assert has_rows()
    team.store.overtaking = None
    with pytest.raises(errors.Stale):
        await host.git.run(team.repository, "version")
    await maintenance.maintain_repositories(team.forge, host)
    with pytest.raises(errors.Stale):
        await mirrors.save(team.repository, Mirror(str(tmp_path), 1))
    assert not has_rows()


@in_trio
async def test_an_empty_repository_has_nothing_to_collect(tmp_path: Path) -> None:
    assert await (await Hosted(tmp_path).create()).gc() == 0


@pytest.mark.parametrize(
    ("code", "error"), [(errno.ENOSPC, errors.NoSpace), (errno.EDQUOT, errors.NoSpace), (errno.EIO, OSError)]
)
@in_trio
async def test_only_a_full_disk_is_reported_as_one(tmp_path: Path, code: int, error: type[Exception]) -> None:
    with pytest.raises(error), disk_errors():
        raise OSError(code, "write")
    with pytest.raises(error):
        async with scratch_in(tmp_path):
            raise OSError(code, "write")
    assert not list(await trio.Path(tmp_path).iterdir())


@in_team
async def test_a_repository_that_is_half_deleted_is_stale(team: Team) -> None:
    await team.tracker.open_issue(ANN, "title")
    await team.tracker.add_comment(1, ANN, "text")

    async def push() -> None:
        if team.forge.names():
            team.store.overtaking = push
        else:
            await team.push("refs/heads/new", team.first)

    team.store.overtaking = push
    with pytest.raises(errors.Stale, match="r was deleted"):
        await team.forge.delete("r", ADMIN)
    ledger = IssueStore(team.repository)
    await team.store.txn([], [delete(ledger.comment_key(1, 1))])
    with pytest.raises(errors.Stale, match="deleted"):
        ledger.comments(1)
    await team.forge.sweep_deleted()
    with pytest.raises(errors.Stale, match="deleted"):
        await team.commit()


@in_team
async def test_a_bug_in_one_repository_does_not_end_the_turn(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await team.forge.create("s", ADMIN)
    monkeypatch.setattr(maintenance, "remove_leftovers", Mock(side_effect=KeyError("bug")))
    await maintenance.maintain_repositories(team.forge, GitHost(tmp_path / "host"))
    assert [one.message for one in caplog.records if one.exc_info] == [
        "maintenance of r failed",
        "maintenance of s failed",
    ]
    caplog.clear()


def test_tidying_goes_on_after_an_error_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        copies = RepositoryCache(tmp_path)
        monkeypatch.setattr(copies.cache, "tidy", Mock(side_effect=OSError(errno.EIO, "read")))
        with trio.move_on_after(2.5 * TIDY_S):
            await copies.keep_tidy()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert caplog.text.count("cannot clean up the pack cache") == 2
    caplog.clear()


def test_a_spool_on_a_full_disk_keeps_its_bytes_and_no_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spool = FileSpool(tmp_path)
    spool.write(0, b"kept")
    monkeypatch.setattr(
        "aspenfs.features.forge.service.git.spool._write", write := Mock(side_effect=errors.NoSpace())
    )
    with pytest.raises(errors.NoSpace):
        spool.write(4, bytes(MEMORY_BYTES_MAX))
    assert spool.read(0, 10) == b"kept"
    assert Path(f"/proc/self/fd/{write.call_args.args[0]}").resolve().parent != tmp_path


@in_team
async def test_the_figures_are_counted_again_only_after_a_change(team):
    tree = SimpleNamespace(forge=team.forge)
    assert _figures(tree) is _figures(tree)
    await team.forge.create("second", ADMIN)
    assert _figures(tree)["repositories"] == 2
    await team.tracker.open_issue(ADMIN, "title", "body")
    assert _figures(tree)["open_issues"] == 1
