"""Changes of repositories, issues and patches that exceed a limit or contradict the state."""

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from dulwich.errors import ApplyDeltaError

from aspenfs import errors
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.objects.pack_format import BLOB, OFS_DELTA, REF_DELTA, GitObject, name_of
from aspenfs.features.forge.core.policy import CHECKS_MAX
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.tracker.items import APPROVE
from aspenfs.features.forge.core.tracker.tracker import LABELS_MAX, REVIEWS_MAX
from aspenfs.features.forge.service.git import pack_reader
from aspenfs.features.forge.service.git.pack_verification import DiskSource, index_pack
from tests.support.forge.forges import Bytes
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, entry, number, pack_of
from tests.support.forge.teams import ADMIN, ANN, BOB, CI, FOR_MAIN, MAIN, Team, in_team
from tests.support.trio_loop import in_trio


@in_team
async def test_a_refused_change_leaves_all_rows_as_they_were(team: Team) -> None:
    tracker, new = team.tracker, RefChange(b"refs/heads/new", None, team.first.encode())
    await team.forge.create("taken", ADMIN)
    await team.propose()
    await team.push(MAIN, await team.commit(team.first))
    rows, labels = list(team.store.scan(b"g/", b"g0")), [f"l{count}" for count in range(LABELS_MAX + 1)]
    for call, error, cause in (
        (lambda: change_refs(team.repository, [new, new], ANN, 1), errors.InvalidArgument, "twice"),
        (lambda: team.push("HEAD", "", ADMIN), errors.NotPermitted, "cannot be deleted"),
        (lambda: team.push("HEAD", "ref: HEAD", ADMIN), errors.InvalidArgument, "below refs/"),
        (lambda: team.forge.rename("r", "taken", ADMIN), errors.AlreadyExists, "taken"),
        (lambda: tracker.add_comment(1, ANN, " \n"), errors.InvalidArgument, "empty"),
        (lambda: tracker.edit_comment(1, 1, ANN, "text"), errors.NotFound, "no comment 1"),
        (lambda: tracker.label(1, ANN, labels), errors.TooLarge, "labels"),
        (lambda: tracker.merge(1, BOB), errors.NotSupported, "only fast-forward"),
    ):
        with pytest.raises(error, match=cause):
            await call()
        assert list(team.store.scan(b"g/", b"g0")) == rows


@in_team
async def test_a_patch_needs_its_branch(team: Team) -> None:
    await team.propose()
    await team.push(MAIN, "", ADMIN)
    assert team.tracker.obstacles(team.tracker.item(1)) == ["the branch main does not exist"]
    with pytest.raises(errors.InvalidArgument, match="does not exist"):
        await team.tracker.merge(1, BOB)


@in_team
async def test_only_reviews_of_former_revisions_make_room(team: Team) -> None:
    head = await team.propose()
    await team.forge.change("r", ADMIN, writers=["*"])
    for uid in range(2_000, 2_000 + REVIEWS_MAX):
        await team.tracker.review(1, Principal(uid, frozenset(("*", str(uid))), "n1"), APPROVE, head)
    with pytest.raises(errors.TooLarge, match="reviews"):
        await team.tracker.review(1, BOB, APPROVE, head)
    await team.push(FOR_MAIN, head := await team.commit(head, files={b"f": b"changed"}))
    await team.tracker.review(1, BOB, APPROVE, head)
    assert [review.author for review in team.tracker.item(1).reviews] == ["bob"]


@in_team
async def test_a_commit_with_all_its_checks_takes_only_new_results_of_those(team: Team) -> None:
    for count in range(CHECKS_MAX):
        await team.tracker.report(team.first, CI, f"c{count}", "pending")
    with pytest.raises(errors.TooLarge, match="checks"):
        await team.tracker.report(team.first, CI, "another", "pending")
    await team.tracker.report(team.first, CI, "c0", "success")


@in_team
async def test_a_change_that_is_always_overtaken_gives_up(team: Team) -> None:
    async def overtake() -> None:
        await team.forge.change("r", ADMIN, description=str(team.store.revision))
        team.store.overtaking = overtake

    team.store.overtaking = overtake
    with pytest.raises(errors.Conflict, match="try again"):
        await team.forge.rename("r", "s", ADMIN)
    assert team.forge.names() == ["r"]


@pytest.mark.parametrize(
    ("limit_name", "cause"),
    [
        ("refs.ancestry.WALKED_COMMITS_MAX", "push them in steps"),
        ("refs.update.TXN_OPS_MAX", r"\(limit 1 operations.*push fewer"),
        ("tracker.patch_push.REVISIONS_MAX", "close it and push again"),
    ],
)
@in_team
async def test_a_revision_beyond_a_limit_leaves_the_patch_as_it_was(
    team: Team, monkeypatch: pytest.MonkeyPatch, limit_name: str, cause: str
) -> None:
    head = await team.propose()
    monkeypatch.setattr(f"aspenfs.features.forge.core.{limit_name}", 1)
    with pytest.raises(errors.AspenError, match=cause):
        await team.push(FOR_MAIN, await team.commit(head))
    assert team.tracker.item(1).head == head


@in_team
async def test_a_policy_is_bounded_as_a_file_and_as_a_row(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(errors.TooLarge):
        policy_file.parse("#" * (policy_file.FILE_BYTES_MAX + 1))
    monkeypatch.setattr("aspenfs.features.forge.core.policy.SETTINGS_BYTES_MAX", 10)
    with pytest.raises(errors.InvalidArgument, match="list groups"):
        await team.forge.change("r", ADMIN, readers=["ann"])


@in_trio
async def test_objects_are_found_when_not_all_indexes_fit_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.core.repository.INDEX_BYTES_MAX", 1)
    hosted, commits = await Hosted(tmp_path).create(), [commit_of(b"%d" % number) for number in range(3)]
    for objects in commits:
        await hosted.take(pack_of(*objects))
    for objects in commits:
        assert [await hosted.repository.read(name_of(one)) for one in objects] == objects
    assert len(hosted.repository._indexes) == 1


@in_trio
async def test_a_pack_that_inflates_beyond_the_limit_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.service.git.pack_verification.INFLATED_BYTES_MAX", 0)
    (tmp_path / "pack").write_bytes(pack_of(*commit_of(bytes(4 << 20))))
    with DiskSource(tmp_path / "pack") as file, pytest.raises(errors.Corrupt, match="inflate to"):
        await index_pack(file, tmp_path)


@in_team
async def test_an_object_whose_file_has_shrunk_is_not_stored(team: Team) -> None:
    source = Bytes(bytes(100_000))
    source.size += 1
    with pytest.raises(errors.Corrupt, match="shrank"):
        await team.repository.add_loose(bytes(20), source, 1)
    assert await team.repository.find(bytes(20)) is None


@in_team
async def test_a_merge_gives_up_if_its_branch_keeps_moving(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.core.tracker.tracker.MERGE_ATTEMPTS_MAX", 1)
    await team.propose()
    other = await team.commit(team.first)
    team.store.overtaking = lambda: team.push(MAIN, other)
    with pytest.raises(errors.Conflict, match="try again"):
        await team.tracker.merge(1, BOB)
    assert (team.ref(MAIN), team.tracker.item(1).state) == (other, "open")


@pytest.mark.parametrize(
    ("packed", "cause"),
    [
        (entry(3, b"longer", size=1), "its declared size"),
        (entry(7, b"\xff" * 9, bytes(20)), "impossibly large"),
    ],
    ids=["blob", "delta"],
)
def test_a_host_without_git_refuses_false_sizes(tmp_path: Path, packed: Any, cause: str) -> None:
    (tmp_path / "pack").write_bytes(pack_of(packed))
    with pytest.raises(ValueError, match=cause):
        pack_reader.main("index", str(tmp_path / "pack"), str(tmp_path / "index"))


@in_trio
async def test_many_stored_objects_in_another_order_make_no_second_pack(tmp_path: Path) -> None:
    hosted = await Hosted(tmp_path).create()
    objects = [one for count in range(30) for one in commit_of(b"%d" % count)]
    await hosted.push("main", objects)
    await hosted.take(pack_of(*reversed(objects)))
    assert len(hosted.packs()) == 1
    assert (await hosted.repository.rely_on([*map(name_of, objects), bytes(20)]))[1] == [bytes(20)]


@in_trio
async def test_long_deltas_and_many_refs_let_other_tasks_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted, size = await Hosted(tmp_path).create(), 17 << 16
    repository, base = hosted.repository, GitObject(BLOB, b"d" * (1 << 16))
    delta = entry(REF_DELTA, number(1 << 16) + number(size) + b"\x80" * 17, name_of(base))
    commits = [one for count in range(256) for one in commit_of(b"%d" % count)]
    await hosted.take(pack_of(base, delta, *commits))
    for count, commit in enumerate(commits[::3]):
        await hosted.point(f"b{count}", commit)
    monkeypatch.setattr(repository.chunks, "yield_to_loop", pause := AsyncMock())
    large = GitObject(BLOB, b"d" * size)
    assert await repository.read(name_of(large)) == large
    assert pause.await_count == 1
    await hosted.take(pack_of(base))  # each ref is looked for in it
    assert pause.await_count == 2


@pytest.mark.parametrize("distance", [0, 1, 100])
def test_a_host_without_git_refuses_a_delta_whose_offset_is_no_object(tmp_path: Path, distance: int) -> None:
    delta = entry(OFS_DELTA, b"\x01\x01\x01x", bytes([distance]))
    (tmp_path / "pack").write_bytes(pack_of(entry(BLOB, b"a"), delta))
    with pytest.raises((AssertionError, ApplyDeltaError)):
        pack_reader.main("index", str(tmp_path / "pack"), str(tmp_path / "index"))
