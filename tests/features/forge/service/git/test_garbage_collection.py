"""Collection frees what has long been unreachable, and nothing else, whatever happens between its steps."""

import itertools
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.objects.lookup import locate
from aspenfs.features.forge.core.objects.pack_format import BLOB, COMMIT, GitObject, name_of
from aspenfs.features.forge.core.policy import RepositorySettings, pack_settings
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.service.git.garbage_collection import is_collection_due
from aspenfs.features.forge.service.git.repack import PACKS_MAX
from aspenfs.features.forge.service.maintenance import (
    BUSY_PACKS_MAX,
    maintain_busy_repositories,
    maintain_repositories,
)
from aspenfs.state_machine.clocks.cluster_time import ClusterClock
from aspenfs.state_machine.types import put
from tests.support.forge.forges import Bytes
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, loose_of, pack_of
from tests.support.trio_loop import in_trio
from tests.support.wrong_clock import a_year_ahead

FIRST = commit_of(b"first")
MAIN = commit_of(b"main", FIRST[0])
OLDER = commit_of(random.Random(1).randbytes(40_000), MAIN[0])  # the only one that needs a chunk
OLD = commit_of(b"old", OLDER[0])
CHILD = commit_of(b"child", OLD[0])


async def with_deleted_branch(directory: Path, days_ago: float = 15) -> Hosted:
    hosted = await Hosted(directory).create()
    for branch, objects in (("main", FIRST), ("main", MAIN), ("old", OLDER), ("old", OLD)):
        await hosted.push(branch, objects)
    hosted.wait(100)
    await hosted.point("old", None)
    hosted.wait(days_ago)
    return hosted


def before_transaction(hosted: Hosted, number: int, action: Callable[[], Awaitable[object]]) -> list[bool]:
    """Lets `action` overtake a transaction on its way to the log. The list is filled when it does."""
    store: Any = hosted.forge.store
    txn, numbers, happened = store.txn, itertools.count(), []

    async def overtaken(*arguments: Any, **options: Any) -> Any:
        if next(numbers) == number:
            happened.append(True)
            await action()
        return await txn(*arguments, **options)

    store.txn = overtaken
    return happened


@in_trio
async def test_two_weeks_count_from_the_deletion_and_space_returns_a_day_later(tmp_path: Path) -> None:
    hosted = await with_deleted_branch(tmp_path, 13)
    assert await hosted.gc() == 0
    hosted.wait(2)
    assert await hosted.gc() == 6
    assert not await hosted.has(OLD + OLDER)
    for days, chunks in ((0.9, 1), (0.2, 0)):
        hosted.wait(days)
        await maintain_repositories(hosted.forge, hosted.host)
        assert hosted.chunks() == chunks
    await hosted.fsck()
    hosted.wait(100)
    assert not is_collection_due(hosted.repository, hosted.now_ns())
    await hosted.forge.delete("r", ROOT_USER)
    assert not hosted.forge.store.range(b"g/", b"g0")


@in_trio
async def test_objects_without_a_ref_keep_their_age_and_all_that_they_lead_to(tmp_path: Path) -> None:
    hosted, later = await with_deleted_branch(tmp_path), GitObject(BLOB, b"later")
    await hosted.take(pack_of(*CHILD))
    hosted.wait(8)
    await hosted.take_loose(later)
    for days, dropped in ((0, 0), (5, 0), (2, 9), (8, 1)):
        hosted.wait(days)
        assert await hosted.gc() == dropped


@pytest.mark.parametrize("objects", [OLD, OLD[:1]], ids=["the same pack", "another pack"])
@in_trio
async def test_objects_that_are_pushed_again_count_as_new(tmp_path: Path, objects: list[GitObject]) -> None:
    hosted = await with_deleted_branch(tmp_path)
    await hosted.take(pack_of(*objects))
    assert await hosted.gc() == 0


@in_trio
async def test_only_force_drops_the_last_hour_and_a_push_that_needs_it_is_refused(tmp_path: Path) -> None:
    hosted = await with_deleted_branch(tmp_path, 0.01)
    assert await hosted.gc(0) == 0
    assert await hosted.gc(0, force=True) == 6
    assert hosted.chunks() == 0
    with pytest.raises(errors.Stale, match="push again"):
        await hosted.push("new", CHILD)
    assert await hosted.gc() == 0  # the reflog names a dropped commit
    await hosted.push("new", CHILD + OLD + OLDER)
    await hosted.fsck()


@in_trio
async def test_a_patch_keeps_the_base_of_its_diff_after_a_forced_push(tmp_path: Path) -> None:
    hosted, proposed = await Hosted(tmp_path).create(), commit_of(b"proposed", FIRST[0])
    await hosted.push("main", MAIN + FIRST + proposed)
    change = RefChange(b"refs/for/main", None, name_of(proposed[0]).hex().encode())
    await change_refs(hosted.repository, [change], ROOT_USER, hosted.now_ns())
    await hosted.point("main", FIRST[0])
    hosted.wait(100)
    await hosted.gc()
    assert await hosted.has(MAIN)
    await hosted.gc(0, force=True)
    assert not await hosted.has(MAIN)
    assert await hosted.gc() == 0


NEEDS: dict[str, Callable[[Hosted], Awaitable[None]]] = {
    "ref": lambda hosted: hosted.point("back", OLD[0]),
    "pack": lambda hosted: hosted.take(pack_of(*CHILD)),
    "same pack": lambda hosted: hosted.take(pack_of(*OLD)),
    "loose": lambda hosted: hosted.take_loose(commit_of(b"old", OLD[0])[0]),
}


@pytest.mark.parametrize("need", NEEDS)
@in_trio
async def test_expired_objects_stay_if_they_are_needed_at_any_step_of_gc(tmp_path: Path, need: str) -> None:
    for step in itertools.count(1):
        hosted = await with_deleted_branch(tmp_path)
        happened = before_transaction(hosted, step, partial(NEEDS[need], hosted))
        await hosted.gc()
        if not happened:
            break
        assert await hosted.has(OLD + OLDER), step
    assert step > 4


@pytest.mark.parametrize("need", NEEDS)
@in_trio
async def test_expired_objects_return_if_a_whole_gc_overtakes_the_push(tmp_path: Path, need: str) -> None:
    hosted = await with_deleted_branch(tmp_path)
    before_transaction(hosted, 0, hosted.gc)
    await NEEDS[need](hosted)
    assert hosted.repository.collection.read()[0].pruned_ns
    assert await hosted.has(OLD + OLDER)


@pytest.mark.parametrize("event", ["killed", "second gc", "other push"])
@in_trio
async def test_gc_that_is_disturbed_at_any_step_loses_and_leaks_nothing(tmp_path: Path, event: str) -> None:
    async def disturb() -> None:
        if event == "killed":
            raise errors.Closed
        await hosted.push("main", commit_of(b"next", MAIN[0]))
        if event == "second gc":
            await hosted.gc(0, force=True)

    for step in range(7):  # up to the second removal of a retired pack
        hosted = await with_deleted_branch(tmp_path)
        happened = before_transaction(hosted, step, disturb)
        with suppress(errors.Closed, errors.Conflict):
            await hosted.gc(0, force=True)
        assert happened
        await hosted.fsck()
        if event == "killed":
            await hosted.has(OLD + OLDER)
            await hosted.gc(0, force=True)
        assert await hosted.has(MAIN + FIRST)
        assert hosted.chunks() == 0, step


@in_trio
async def test_a_gc_that_was_taken_over_retires_nothing(tmp_path: Path) -> None:
    hosted = await with_deleted_branch(tmp_path)
    before_transaction(hosted, 1, partial(hosted.repository.collection.begin, 1))
    packs = hosted.packs()
    with pytest.raises(errors.Conflict, match="taken over"):
        await hosted.gc()
    assert hosted.packs() == packs


@in_trio
async def test_the_reader_of_a_loose_object_outlasts_its_packing(tmp_path: Path) -> None:
    hosted, blob = await Hosted(tmp_path).create(), OLDER[2]
    for _ in range(2):
        await hosted.take_loose(blob)
        content = hosted.repository.content(rows.LOOSE, name_of(blob))
        await hosted.gc()
        assert not hosted.repository.loose(b"")
        assert hosted.chunks() == 2
        assert await content.read(0, 1 << 20) == loose_of(blob)
    await hosted.gc(0, force=True)
    assert hosted.chunks() == 0


@in_trio
async def test_a_turn_merges_small_packs_only_and_goes_on_after_a_broken_repository(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hosted = await Hosted(tmp_path).create("broken")
    await hosted.push_unchecked("main", MAIN)  # without its parent
    hosted.wait(8)
    await hosted.create("busy")
    await hosted.push("main", OLDER + MAIN + FIRST)
    large = hosted.packs()
    small = [GitObject(COMMIT, b"malformed"), *(GitObject(BLOB, b"%d" % n) for n in range(PACKS_MAX + 20))]
    for one in small:
        await hosted.take(pack_of(one))
    for _ in range(2):
        await maintain_repositories(hosted.forge, hosted.host)
    assert caplog.text.count("maintenance of broken failed") == 1
    caplog.clear()
    assert large < hosted.packs()
    assert len(hosted.packs()) == 2
    assert await hosted.has(small)


@pytest.mark.parametrize("step", range(3))
@in_trio
async def test_a_large_pack_is_never_published_without_its_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.core.objects.storage.DIGESTS_MAX", 1)  # a part for each MiB
    hosted, name, data = await Hosted(tmp_path).create(), b"1" * 20, random.Random(1).randbytes(3_000_000)
    git_objects = hosted.repository.git_objects
    add = partial(git_objects.add, rows.PACK, name, Bytes(data), b"index", 1, 1)
    await add()

    async def push_again() -> None:
        before_transaction(hosted, 2, partial(git_objects.remove_parts_without_pack, 2))
        with suppress(errors.Stale):
            await add()
        await add()

    before_transaction(hosted, step, push_again)
    await git_objects.remove(rows.PACK, name)
    assert await hosted.repository.content(rows.PACK, name).read(0, len(data)) == data
    assert hosted.chunks() == 3
    unread = hosted.repository.content(rows.PACK, name)
    await git_objects.remove(rows.PACK, name)
    with pytest.raises(errors.Stale, match="no longer exists"):
        await unread.read(0, 1)


@in_trio
async def test_a_loose_blob_needs_no_other_object_after_a_gc(tmp_path: Path) -> None:
    hosted = await with_deleted_branch(tmp_path)
    await hosted.gc(force=True)
    blob = GitObject(BLOB, CHILD[0].content)  # as a commit it would name a dropped parent
    await hosted.take_loose(blob)
    assert await hosted.has([blob])


@in_trio
async def test_a_gc_that_pushes_keep_undoing_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.service.git.garbage_collection.ATTEMPTS", 1)
    hosted = await with_deleted_branch(tmp_path)
    before_transaction(hosted, 2, partial(NEEDS["ref"], hosted))
    with pytest.raises(errors.Conflict, match="none was dropped"):
        await hosted.gc()
    assert await hosted.has(OLD + OLDER)


@in_trio
async def test_a_push_that_collections_keep_overtaking_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = (await with_deleted_branch(tmp_path)).repository
    monkeypatch.setattr(repository.chunks, "yield_to_loop", partial(repository.collection.begin, 1))
    with pytest.raises(errors.Stale, match="keep changing"):
        await repository.rely_on([name_of(MAIN[0])] * 100)


@in_trio
async def test_nothing_is_retired_for_a_pack_that_lacks_objects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = await Hosted(tmp_path).create()
    await hosted.take_loose(MAIN[2])
    monkeypatch.setattr(
        "aspenfs.features.forge.service.git.scratch.ScratchRepository.pack", AsyncMock(return_value=[])
    )
    with pytest.raises(errors.Corrupt, match="omitted objects"):
        await hosted.gc()
    assert await hosted.has([MAIN[2]])


@in_trio
async def test_a_read_follows_an_object_out_of_a_pack_that_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = await Hosted(tmp_path).create()
    await hosted.take(pack_of(*OLDER))
    repository, [pack] = hosted.repository, hosted.packs()

    async def read_late(*place: Any) -> bytes:
        monkeypatch.undo()
        await hosted.take(pack_of(OLDER[0]))
        await repository.git_objects.remove(rows.PACK, pack)
        return await repository.chunks.read(*place)

    repository._indexes.clear()
    monkeypatch.setattr(repository.chunks, "read", read_late)
    assert await (await locate(repository, name_of(OLDER[0]))).type() == COMMIT
    assert pack not in hosted.packs()


@in_trio
async def test_many_pushes_leave_few_packs_and_the_large_one_alone(tmp_path: Path) -> None:
    hosted = await Hosted(tmp_path).create()
    await hosted.push("main", OLDER + MAIN + FIRST)
    large, small = hosted.packs(), [GitObject(BLOB, b"%d" % n) for n in range(BUSY_PACKS_MAX + 2)]
    for one in small:
        await hosted.take(pack_of(one))
        await maintain_busy_repositories(hosted.forge, hosted.host)
    assert large < hosted.packs()
    assert len(hosted.packs()) == 3
    assert await hosted.has(small)


@in_trio
async def test_collection_waits_while_no_majority_of_clocks_is_known(tmp_path: Path) -> None:
    hosted = await with_deleted_branch(tmp_path)
    hosted.forge.clock = clock = ClusterClock(hosted.clock)
    clock.join(1, lambda: (1, 2, 3), AsyncMock())
    await maintain_repositories(hosted.forge, hosted.host)
    assert await hosted.has(OLD + OLDER)
    clock.note(2, ahead_ns=0)
    await maintain_repositories(hosted.forge, hosted.host)
    assert not await hosted.has(OLD + OLDER)


@in_trio
async def test_a_member_whose_clock_is_ahead_leaves_retired_packs_and_a_running_copy(tmp_path: Path) -> None:
    hosted = await with_deleted_branch(tmp_path)
    await hosted.gc()
    copy_key = rows.SETTINGS + bytes(len(hosted.repository.id))
    unfinished = RepositorySettings("", created_ns=hosted.clock.time_ns(), deleted=True)
    await hosted.forge.store.txn([], [put(copy_key, pack_settings(unfinished))])
    hosted.forge.clock = a_year_ahead(hosted.clock)
    await maintain_repositories(hosted.forge, hosted.host)
    assert hosted.chunks() == 1
    assert hosted.forge.store.get(copy_key)


@pytest.mark.parametrize("objects", [FIRST, OLDER], ids=["in a row", "in a chunk"])
@in_trio
async def test_a_push_is_refused_inside_the_headroom(tmp_path: Path, objects: list[GitObject]) -> None:
    hosted = await Hosted(tmp_path).create()
    for earlier in (FIRST, MAIN) if objects is OLDER else ():
        await hosted.push("main", earlier)
    hosted.repository.chunks.headroom.admit = AsyncMock(side_effect=errors.NoSpace("headroom"))
    with pytest.raises(errors.NoSpace):
        await hosted.push("new", objects)
