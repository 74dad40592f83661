"""The first branch of a repository becomes its default one, unless somebody has chosen."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.refs.default_branch import PROVISIONAL_NS
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from tests.support.forge.teams import ADMIN, ANN, Team, in_team


async def begin(team: Team, **settings: Any) -> None:
    """Gives the team a new repository, with a commit and no branch."""
    team.repository = await team.forge.create("new", ADMIN, writers=["ann"], **settings)
    team.first = await team.commit()


@pytest.mark.parametrize(
    ("settings", "pushed", "default"),
    [
        ({}, "master", "master"),
        ({}, "master main", "master"),
        ({}, "main master", "main"),
        ({}, "trunk dev", "trunk"),
        ({}, "dev main master", "main"),
        ({}, "dev master", "master"),
        ({"branch": "main"}, "master", "main"),
        ({"branch": "trunk"}, "dev main", "trunk"),
        ({"rules": [{"refs": "refs/heads/main", "fast_forward": True}]}, "free", "main"),
        ({"rules": [{"refs": "refs/heads/master", "fast_forward": True}]}, "master", "master"),
    ],
)
@in_team
async def test_the_default_branch_after_the_first_pushes(
    team: Team, settings: dict[str, Any], pushed: str, default: str
) -> None:
    await begin(team, **settings)
    await team.push("refs/tags/v1", team.first)
    for branch in pushed.split():
        await team.push(f"refs/heads/{branch}", team.first, ANN)
    assert team.ref("HEAD") == f"ref: refs/heads/{default}"


@pytest.mark.parametrize(
    ("written", "pushed", "default"),
    [("master", "main", "main"), ("main", "dev master", "master"), ("trunk", "main", "trunk")],
)
@in_team
async def test_the_head_of_git_init_is_a_choice_unless_it_is_gits_default(team, written, pushed, default):
    await begin(team)
    await team.push("HEAD", f"ref: refs/heads/{written}")
    for branch in pushed.split():
        await team.push(f"refs/heads/{branch}", team.first)
    assert team.ref("HEAD") == f"ref: refs/heads/{default}"


@pytest.mark.parametrize("is_chosen", [True, False])
@in_team
async def test_main_does_not_replace_a_branch_that_was_confirmed_or_is_in_use(
    team: Team, is_chosen: bool
) -> None:
    await begin(team)
    await team.push("refs/heads/trunk", team.first)
    if is_chosen:
        await team.forge.change("new", ADMIN, branch="trunk")
    change = RefChange(b"refs/heads/main", None, team.first.encode())
    await change_refs(team.repository, [change], ANN, 1 if is_chosen else 1 + PROVISIONAL_NS)
    assert team.ref("HEAD") == "ref: refs/heads/trunk"


@in_team
async def test_of_two_first_pushes_at_once_the_earlier_one_gives_the_default(team: Team) -> None:
    await begin(team)
    team.store.overtaking = lambda: team.push("refs/heads/main", team.first)
    await team.push("refs/heads/dev", team.first)
    assert team.ref("HEAD") == "ref: refs/heads/main"


@in_team
async def test_the_branch_and_other_settings_change_in_one_commit(team: Team) -> None:
    await begin(team)
    before = team.store.revision
    changed = await team.forge.change("new", ADMIN, branch="trunk", description="both")
    assert (team.ref("HEAD"), changed.description) == ("ref: refs/heads/trunk", "both")
    assert (changed.is_branch_chosen, team.store.revision) == (True, before + 1)
    team.store.overtaking = lambda: team.forge.change("new", ADMIN, readers=["bob"])
    changed = await team.forge.change("new", ADMIN, branch="trunk", description="again")
    assert (changed.description, [*changed.readers]) == ("again", ["bob"])


@in_team
async def test_a_new_default_branch_must_exist_unless_it_is_imported(team: Team) -> None:
    with pytest.raises(errors.InvalidArgument, match="there is no branch mian in r"):
        await team.forge.change("r", ADMIN, branch="mian", description="both")
    assert (team.ref("HEAD"), team.repository.settings.description) == ("ref: refs/heads/main", "")
    await team.forge.import_default_branch(team.repository, ADMIN, "later")
    changed = await team.forge.change("r", ADMIN, branch="later", description="kept")
    assert (team.ref("HEAD"), changed.description) == ("ref: refs/heads/later", "kept")
