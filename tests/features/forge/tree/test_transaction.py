"""A git process's transaction takes effect as git reports it, wherever another push comes in between."""

import os
from functools import partial

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.refs.update import CHANGES_MAX
from tests.features.forge.paths import Paths, user
from tests.support.forge.teams import ADMIN, in_team

TAGS, PACKED = "r.git/refs/tags/", "r.git/packed-refs"


async def prepare(paths, value, updated=(), deleted="", verified=()):
    """Locks tags as git does."""
    for name in (*updated, *deleted, *verified):
        await paths.create(f"{TAGS}{name}.lock", f"{value}\n".encode() * (name in updated))
    if deleted:
        await paths.create(f"{PACKED}.lock")
        lines = (await paths.read(PACKED)).decode().splitlines(keepends=True)
        await paths.create(f"{PACKED}.new", "".join(x for x in lines if f"tags/{deleted}" not in x).encode())


async def rename(paths, name):
    await paths.rename(f"{TAGS}{name}.lock", TAGS + name)


@pytest.mark.parametrize("rival", "abdv")
@pytest.mark.parametrize("is_late", [False, True])
@in_team
async def test_the_first_rename_decides_for_all_refs(team, tmp_path, rival, is_late):
    paths, ours, theirs = Paths(team, tmp_path), await team.commit(), await team.commit()
    for name in "abdv":
        await team.push(f"refs/tags/{name}", team.first)
    await prepare(paths, ours, "ab", "d", "v")
    expected, overtake = dict.fromkeys("abdv", team.first), partial(team.push, f"refs/tags/{rival}", theirs)
    if is_late:
        await rename(paths, "a")
        await overtake()
        await rename(paths, "b")
        await paths.rename(f"{PACKED}.new", PACKED)
        expected |= {"a": ours, "b": ours, "d": ""}
    else:
        team.store.overtaking = overtake
        with pytest.raises(errors.Stale):
            await rename(paths, "a")
    assert {name: team.ref(f"refs/tags/{name}") for name in "abdv"} == expected | {rival: theirs}


@in_team
async def test_a_large_transaction_that_is_overtaken_halfway_is_taken_back(team, tmp_path):
    paths, names = Paths(team, tmp_path), [str(number) for number in range(CHANGES_MAX + 1)]

    async def overtake_the_second_part():
        team.store.overtaking = partial(team.push, f"refs/tags/{names[-1]}", team.first)

    await prepare(paths, await team.commit(), names)
    team.store.overtaking = overtake_the_second_part
    with pytest.raises(errors.Stale):
        await rename(paths, "0")
    assert list(team.repository.refs.below(b"refs/tags/")) == [f"refs/tags/{names[-1]}".encode()]


@pytest.mark.parametrize("has_hook", [False, True])
@in_team
async def test_deletions_are_taken_back_if_git_reports_them_with_a_later_failure(team, tmp_path, has_hook):
    paths = Paths(team, tmp_path)
    await team.push("refs/tags/d", team.first)
    if has_hook:
        hook = await paths.open("r.git/hooks/verdict", os.O_RDWR)
        await hook.write(0, f"{os.getpid()} refs/tags/d {'0' * 40}".encode())
    await prepare(paths, "", deleted="d")
    await paths.rename(f"{PACKED}.new", PACKED)
    for path in (PACKED, f"{TAGS}d"):
        await paths.unlink(f"{path}.lock")
    await prepare(paths, await team.commit(), "a")
    await team.push("refs/tags/a", team.first)
    with pytest.raises(errors.Stale):
        await rename(paths, "a")
    assert team.ref("refs/tags/d") == team.first * has_hook


@in_team
async def test_the_lock_of_another_user_is_no_part_of_a_transaction(team, tmp_path):
    paths = Paths(team, tmp_path)
    await team.forge.change("r", ADMIN, contributors=["*"])
    for uid, name in ((4711, "a"), (0, "b")):
        paths.caller = user(uid)
        await prepare(paths, team.first, name)
    await rename(paths, "b")
    assert list(team.repository.refs.below(b"refs/tags/")) == [b"refs/tags/b"]
