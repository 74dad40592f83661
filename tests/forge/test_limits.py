"""Changes of repositories, issues and patches that exceed a limit or contradict the state."""

import pytest

from aspenfs import errors
from aspenfs.forge.changing import RefChange, change_refs
from aspenfs.forge.items import APPROVE
from aspenfs.forge.policy import CHECKS_MAX
from aspenfs.forge.ports import Who
from aspenfs.forge.tracker import LABELS_MAX, REVIEWS_MAX
from tests.forge.teams import ADMIN, ANN, BOB, CI, FOR_MAIN, MAIN, Team, in_team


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
        await team.tracker.review(1, Who(uid, frozenset(("*", str(uid))), "n1"), APPROVE, head)
    with pytest.raises(errors.TooLarge, match="reviews"):
        await team.tracker.review(1, BOB, APPROVE, head)
    await team.push(FOR_MAIN, head := await team.commit(head))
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
