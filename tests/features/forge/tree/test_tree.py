"""forge/ under the calls that git and editors rarely make."""

import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.forge.service.git.pack_verification import index_small_pack
from aspenfs.features.forge.service.git.spool import MEMORY_BYTES_MAX
from aspenfs.features.forge.tree.bare.local_files import ABANDONED_NS
from aspenfs.features.forge.tree.browse.workspace import (
    DRAFTS_MAX,
    OPEN_FILES_MAX,
    REFUSALS_MAX,
    EditWorkspace,
)
from tests.features.forge.paths import Paths, user
from tests.support.forge.forges import Bytes
from tests.support.forge.packs import commit_of, pack_of
from tests.support.forge.teams import ADMIN, ANN, MAIN, Team, in_team

OWN, QUARANTINE, LOCK = "r.git/objects/tmp_obj_a", "r.git/objects/incoming-a", f"r.git/{MAIN}.lock"
BODY, DRAFT = "r/issues/1-title/body.md", "r/issues/1-title/.draft"
EXCHANGE = 2
REFUSED: dict[type[Exception], list[tuple[Any, ...]]] = {
    errors.NotPermitted: [
        ("mkdir", "new.git"),
        ("rmdir", "r.git"),
        ("rename", "r.git", "s.git"),
        ("open", "r.git/HEAD", os.O_WRONLY),
        ("rename", "r.git/HEAD", "r.git/FETCH_HEAD"),
        ("link", "r.git/HEAD", "r.git/FETCH_HEAD"),
        ("rename", OWN, "r.git/HEAD.lock"),
        ("rename", OWN, "r.git/hooks/update"),
        ("unlink", BODY),
        ("rename", BODY, "r/issues/1-title/title"),
    ],
    errors.ReadOnly: [
        ("truncate", "r/reflog"),
        ("unlink", "r/branches/main"),
        ("link", OWN, "r/branches/new"),
        ("rename", DRAFT, "r/reflog"),
    ],
    errors.AlreadyExists: [
        ("create", LOCK),
        ("create", OWN, b"", os.O_EXCL),
        ("mkdir", QUARANTINE),
        ("mkdir", f"r.git/{MAIN}"),
        ("link", OWN, f"{QUARANTINE}/f"),
    ],
    errors.InvalidArgument: [
        ("open", "r.git/refs"),
        ("open", "r/branches"),
        ("readlink", "r.git/HEAD"),
        ("rename", OWN, "r.git/packed-refs"),
        ("rename", OWN, f"r.git/objects/pack/pack-{'1' * 40}.idx"),
        ("rename", OWN, "r.git/FETCH_HEAD", EXCHANGE),
        ("rename", DRAFT, BODY, EXCHANGE),
        ("create", "r/issues/1-title/labels/bug", b"text"),
    ],
    errors.CrossTree: [
        ("rename", OWN, BODY),
        ("rename", "r/issues/1-title/labels/bug", "r/patches/2-work/labels/bug"),
    ],
    errors.NotFound: [("ino", "r.git/HEAD/below")],
    errors.DirectoryNotEmpty: [("rmdir", QUARANTINE)],
}


@pytest.mark.parametrize(
    ("call", "error"), [(call, error) for error, calls in REFUSED.items() for call in calls], ids=str
)
@in_team
async def test_a_refused_call_changes_nothing(
    team: Team, tmp_path: Path, call: tuple[Any, ...], error: type[Exception]
) -> None:
    paths, files = Paths(team, tmp_path), (OWN, LOCK, DRAFT, f"{QUARANTINE}/f")
    await team.tracker.open_issue(ANN, "title", "body", labels=["bug"])
    await team.propose()
    await paths.mkdir(QUARANTINE)
    for file in files:
        await paths.create(file, file.encode())
    rows = list(team.store.scan(b"g/", b"g0"))
    with pytest.raises(error):
        await getattr(paths, call[0])(*call[1:])
    assert list(team.store.scan(b"g/", b"g0")) == rows
    for file in files:
        assert await paths.read(file) == file.encode()


@in_team
async def test_unknown_names_are_not_found(team: Team, tmp_path: Path) -> None:
    paths, commit = Paths(team, tmp_path), f"r/commits/{await team.propose()}"
    patch = [f"r/patches/1-work/{name}" for name in ("revisions", "revisions/1", "reviews", "reviews/root")]
    for directory in ("", "r/log/main", "r/blame", commit, f"{commit}/parents", *patch):
        ino = await paths.ino(directory)
        for name in ("9", "é"):
            with pytest.raises(errors.NotFound):
                await paths.tree.lookup(ino, name.encode())
    with pytest.raises(errors.NotFound, match="no common ancestor"):
        await paths.ino(f"r/diff/main...{await team.commit()}")


@in_team
async def test_folders_list_each_repository_under_both_names(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    for name in ("team/a", "team/deep/b", "teams"):
        await team.forge.create(name, ADMIN)
    assert await paths.listdir("") == ["r", "r.git", "team", "teams", "teams.git"]
    assert await paths.listdir("team") == ["a", "a.git", "deep"]
    assert {"HEAD", "config", "objects", "packed-refs", "refs"} < set(await paths.listdir("team/a.git"))


@in_team
async def test_a_renamed_repository_and_a_forgotten_inode_are_stale(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    ino = await paths.ino("r.git")
    await team.forge.rename("r", "s", ADMIN)
    with pytest.raises(errors.Stale, match="renamed"):
        await paths.tree.lookup(ino, b"HEAD")
    paths.tree.forgotten(ino)
    with pytest.raises(errors.Stale, match="no longer known"):
        await paths.tree.getattr(ino)


@in_team
async def test_head_links_to_a_commit_unless_it_names_a_branch(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    await team.push("HEAD", team.first, ADMIN)
    assert await paths.readlink("r/HEAD") == f"commits/{team.first}/tree"
    await team.push("HEAD", "ref: refs/tags/none", ADMIN)
    assert "HEAD" not in await paths.listdir("r")
    await team.push("HEAD", "ref: refs/heads/next", ADMIN)
    assert await paths.readlink("r/HEAD") == "branches/next"


@in_team
async def test_an_unfinished_file_is_its_users_until_it_is_abandoned(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    await team.forge.change("r", ADMIN, writers=["*"])
    await paths.create(OWN, b"abc")
    await paths.link(OWN, OWN + "2")
    await paths.create(OWN + "2", b"A")
    paths.caller = user(4711)
    for call in (paths.create, paths.unlink):
        with pytest.raises(errors.NotPermitted, match="belongs to another user"):
            await call(OWN)
    paths.tree.drop_abandoned()
    assert await paths.read(OWN) == b"Abc"
    team.forge.clock.wall_ahead_ns += ABANDONED_NS + 1  # type: ignore[attr-defined]
    paths.tree.drop_abandoned()
    with pytest.raises(errors.NotFound):
        await paths.ino(OWN)


@pytest.mark.parametrize("size", [10, MEMORY_BYTES_MAX + 1])
@in_team
async def test_holes_in_an_unfinished_file_read_as_zeros(team: Team, tmp_path: Path, size: int) -> None:
    paths = Paths(team, tmp_path)
    await paths.create(OWN, b"former")
    file = await paths.open(OWN, os.O_WRONLY | os.O_TRUNC)
    await file.write(2, b"abc")
    await file.release()
    for step in (size, 3, size):
        await paths.truncate(OWN, step)
    assert await paths.read(OWN) == b"\0\0a".ljust(size, b"\0")
    await paths.unlink(OWN)


@in_team
async def test_a_lock_that_got_no_majority_does_not_stay(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    paths.mount.failure = errors.NoQuorum("cut off")
    with pytest.raises(errors.NoQuorum):
        await paths.create(LOCK)
    paths.mount.failure = None
    await paths.create(LOCK)


@in_team
async def test_a_symbolic_ref_is_deleted_only_under_its_lock(team: Team, tmp_path: Path) -> None:
    paths, ref = Paths(team, tmp_path), "refs/heads/alias"
    await team.push(ref, f"ref: {MAIN}", ADMIN)
    await paths.unlink(f"r.git/{ref}")
    assert team.ref(ref)
    await paths.create(f"r.git/{ref}.lock")
    await paths.unlink(f"r.git/{ref}")
    assert (team.ref(ref), team.ref(MAIN)) == ("", team.first)


@in_team
async def test_a_pack_written_in_place_is_stored_and_its_index_may_come_twice(
    team: Team, tmp_path: Path
) -> None:
    paths, pack = Paths(team, tmp_path), pack_of(*commit_of(b"x"))
    stem = f"r.git/objects/pack/pack-{pack[-20:].hex()}"
    await paths.create(f"{stem}.pack", pack)
    for _ in range(2):
        await paths.create(OWN, index_small_pack(Bytes(pack)) or b"")
        await paths.rename(OWN, f"{stem}.idx")
        assert list(team.repository.packs) == [pack[-20:]]


@in_team
async def test_truncate_and_fsync_commit_a_text_unless_a_write_was_refused(
    team: Team, tmp_path: Path
) -> None:
    paths = Paths(team, tmp_path)
    await team.tracker.open_issue(ANN, "title", "one two")
    await paths.truncate(BODY, 3)
    assert team.tracker.body(1) == "one"
    file = await paths.open(BODY, os.O_WRONLY)
    await file.write(0, b"ONE")
    await file.sync(False)
    assert team.tracker.body(1) == "ONE"
    for data in (b"\0", b"fine"):
        with pytest.raises(errors.InvalidArgument):
            await file.write(3, data)
    await file.release()
    assert team.tracker.body(1) == "ONE"


@in_team
async def test_a_draft_can_be_cut_and_renamed_until_it_is_saved(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    await team.tracker.open_issue(ANN, "title")
    await paths.create(DRAFT, b"one two")
    file = await paths.open(DRAFT, os.O_WRONLY)
    await paths.truncate(DRAFT, 3)
    await paths.rename(DRAFT, DRAFT + "2")
    with pytest.raises(errors.NotFound):
        await paths.ino(DRAFT)
    await paths.rename(DRAFT + "2", BODY)
    assert team.tracker.body(1) == "one"
    with pytest.raises(errors.Stale):
        await file.write(0, b"late")


@in_team
async def test_no_text_is_committed_after_a_refused_write(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    await team.tracker.open_issue(ANN, "title")
    await paths.create(DRAFT, b"good")
    await paths.rename(DRAFT, BODY)
    await paths.create(DRAFT)
    for path in (BODY, DRAFT):
        file = await paths.open(path, os.O_WRONLY | os.O_TRUNC)
        with pytest.raises(errors.TooLarge):
            await file.write(await file.write(0, b"beginning"), b"x" * (2 << 20))
        await file.release()
    with pytest.raises(errors.NotPermitted, match="write the file again"):
        await paths.rename(DRAFT, BODY)
    assert team.tracker.body(1) == "good"


@in_team
async def test_drafts_and_open_files_of_a_user_are_bounded(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    for number in range(DRAFTS_MAX + 1):
        await paths.create(f"r/.{number}")
    with pytest.raises(errors.NotFound):
        await paths.ino("r/.0")
    files = [await paths.open("r/.1") for _ in range(OPEN_FILES_MAX)]
    with pytest.raises(errors.Overloaded):
        await paths.open("r/.1")
    await files[0].release()
    await paths.open("r/.1")


@in_team
async def test_many_branches_are_all_listed_and_their_heads_up_to_a_limit(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.tree.browse.revisions.LISTED_COMMITS_MAX", 5)
    paths, names = Paths(team, tmp_path), [f"b{number:02}" for number in range(40)]
    for name in names:
        await team.push(f"refs/heads/{name}", await team.commit())
    assert sorted(await paths.listdir("r/branches")) == [*names, "main"]
    assert len(await paths.listdir("r/commits")) == 5


@in_team
async def test_echo_sets_a_label_and_an_unknown_word_merges_nothing(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    await team.propose()
    await paths.create("r/patches/1-work/labels/bug", b"\n")
    file = await paths.open("r/patches/1-work/ctl", os.O_WRONLY | os.O_TRUNC)
    with pytest.raises(errors.InvalidArgument, match="write one of"):
        await file.write(0, b"perhaps\n")
    await file.release()
    assert (list(team.tracker.item(1).labels), team.ref(MAIN)) == (["bug"], team.first)


@in_team
async def test_df_and_getfattr_work_at_the_top(team: Team, tmp_path: Path) -> None:
    tree = Paths(team, tmp_path).tree
    assert (await tree.statfs()).blocks == 100
    assert await tree.listxattr(tree.root) == []


@in_team
async def test_a_long_lock_does_not_become_head(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    await paths.create("r.git/HEAD.lock", team.first.encode().ljust(2_000, b"\n"))
    with pytest.raises(errors.InvalidArgument, match="2000 bytes"):
        await paths.rename("r.git/HEAD.lock", "r.git/HEAD")


@in_team
async def test_a_change_without_a_caller_is_refused(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    with pytest.raises(errors.AccessDenied):
        await paths.tree.unlink_by(await paths.ino("r.git"), b"HEAD", None)


@in_team
async def test_deleting_a_repository_frees_its_unfinished_files(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)

    def observe(revision: int, events: Any, origin: object) -> None:
        for event in events:
            paths.tree.on_change(event, False)

    team.store.observe(observe)
    await paths.create(OWN, b"unfinished")
    ino = await paths.ino(OWN)
    await team.forge.delete("r", ADMIN)
    assert (await paths.tree.getattr(ino)).size == 0


def test_the_oldest_refusal_makes_room() -> None:
    workspace = EditWorkspace()
    for uid in range(REFUSALS_MAX + 1):
        workspace.note_refusal(b"r", uid, "no")
    assert [workspace.refusal(b"r", uid) for uid in (0, 1, REFUSALS_MAX)] == ["", "no", "no"]


@in_team
async def test_the_kernel_keeps_a_listing_of_refs_only_while_it_is_right(team: Team, tmp_path: Path) -> None:
    paths, heads = Paths(team, tmp_path), "r.git/refs/heads"
    opendir = partial(paths.tree.compare_listing, await paths.ino(heads))
    assert await opendir() is False
    await paths.listdir(heads)
    await team.push("refs/heads/unlisted", team.first)
    assert await opendir() is True
    await team.push("refs/heads/alias", f"ref: {MAIN}", ADMIN)
    await paths.listdir(heads)
    await team.push("refs/heads/alias", "", ADMIN)
    assert await opendir() is False
    await team.push("refs/heads/alias", f"ref: {MAIN}", ADMIN)
    assert await opendir() is False
    assert await paths.tree.compare_listing(await paths.ino("r.git/objects")) is None
