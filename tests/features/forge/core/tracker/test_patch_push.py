"""Pushes to refs/for/: which patch they mean, and how a patch ends."""

from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from tests.support.forge.teams import ADMIN, ANN, BOB, CONTRIBUTOR, FOR_MAIN, MAIN, READER, Team, in_team


async def pushed(team: Team, commit: str, who: Principal = ANN, suffix: str = "", *options: str) -> str:
    [result] = (await team.push(FOR_MAIN + suffix, commit, who, *options)).patches
    return f"{result.action} {result.number}.{result.revision}"


@in_team
async def test_more_commits_of_the_same_author_are_revisions_that_stay_readable(team: Team) -> None:
    one = await team.commit(team.first, message=b"Add it\r\n\r\nBecause.\r\n")
    two = await team.commit(await team.commit(one))
    assert await pushed(team, one) == "opened 1.1"
    assert await pushed(team, one, BOB) == "unchanged 1.1"
    assert await pushed(team, two) == "updated 1.2"
    assert await pushed(team, await team.commit(two), BOB) == "opened 2.1"
    assert await pushed(team, await team.commit(team.first)) == "opened 3.1"
    assert (team.tracker.item(1).title, team.tracker.body(1)) == ("Add it", "Because.\n")
    assert [team.ref(f"refs/patches/1/{end}") for end in ("1", "2", "head")] == [one, two, two]
    assert (team.ref(FOR_MAIN), team.ref(MAIN)) == ("", team.first)
    for end, value in (("1/head", one), ("1/1", ""), ("9/head", one)):
        with pytest.raises(errors.NotPermitted, match="belongs to a patch"):
            await team.push(f"refs/patches/{end}", value, ADMIN)


@in_team
async def test_rewritten_commits_find_their_patch(team: Team) -> None:
    first, trailer = team.first, b"Work\n\nChange-Id: I1234\n"
    for action in ("opened {}.1", "updated {}.2"):
        assert await pushed(team, await team.commit(first, message=trailer)) == action.format(1)
        assert await pushed(team, await team.commit(first), ANN, "/fix/login") == action.format(2)
        assert await pushed(team, await team.commit(first), BOB, "", "topic=fix/login") == action.format(3)
        assert await pushed(team, await team.commit(first, written_s=7)) == action.format(4)
    assert await pushed(team, await team.commit(first), BOB, "%patch=2,title=A+b%2Cc") == "updated 2.3"
    assert team.tracker.item(2).title == "A b,c"
    assert await pushed(team, await team.commit(team.tracker.item(1).head), ANN, "/stacked") == "opened 5.1"
    assert await pushed(team, await team.commit(team.tracker.item(1).head), ANN, "%patch=new") == "opened 6.1"
    await team.tracker.edit(1, ANN, state="closed")
    assert await pushed(team, await team.commit(first, message=trailer)) == "opened 7.1"


@in_team
async def test_concurrent_pushes_of_one_topic_make_one_patch(team: Team) -> None:
    commits = [await team.commit(team.first) for _ in range(6)]
    async with trio.open_nursery() as nursery:
        for commit in commits:
            nursery.start_soon(team.push, f"{FOR_MAIN}/topic", commit)
    [patch] = await team.tracker.items("patch")
    assert sorted(revision.commit for revision in patch.revisions) == sorted(commits)


@in_team
async def test_a_wrong_push_names_its_fault_and_changes_nothing(team: Team) -> None:
    await team.propose()
    await team.propose()
    await team.tracker.edit(2, ANN, state="closed")
    await team.push("refs/heads/release/1", team.first)
    new, blob = await team.commit(team.first), await team.store_object(b"blob", b"")
    before = team.store.revision
    for end, value, reason in (
        ("mian", new, "no such branch"),
        ("main", "", "only commits"),
        ("main", blob, "not a commit"),
        ("main", team.first, "no new commits"),
        ("main%patch=x", new, "number"),
        ("main%patch=9", new, "no patch 9"),
        ("main%patch=2", new, "closed"),
        ("main%wip", new, "option"),
        ("release/1%patch=1", new, "is for main"),
    ):
        with pytest.raises(errors.InvalidArgument, match=reason):
            await team.push(f"refs/for/{end}", value)
    twice = [RefChange(b"refs/for/main/%d" % topic, None, new.encode()) for topic in (1, 2)]
    with pytest.raises(errors.InvalidArgument, match="same patch"):
        await change_refs(team.repository, twice, ANN, 1, ["patch=1"])
    assert team.store.revision == before


@in_team
async def test_contributors_push_only_patches_of_their_own(team: Team) -> None:
    await team.propose()
    await team.forge.change("r", ADMIN, contributors=["contributor", "@policy:ci"])
    new, nobody = (
        await team.commit(team.first),
        Principal(NO_UID, frozenset(["@policy:ci"]), token="accessor"),
    )
    for ref, who in (
        (MAIN, CONTRIBUTOR),
        (f"{FOR_MAIN}%patch=1", CONTRIBUTOR),
        (FOR_MAIN, READER),
        (FOR_MAIN, nobody),
    ):
        with pytest.raises(errors.NotPermitted):
            await team.push(ref, new, who)
    assert await pushed(team, new, CONTRIBUTOR) == "opened 2.1"
    with pytest.raises(errors.NotPermitted):
        await team.tracker.merge(2, CONTRIBUTOR)


@pytest.mark.parametrize(
    ("headers", "message", "title"),
    [(b"encoding ISO-8859-1\n", b"caf\xe9", "café"), (b"encoding zlib\n", b"caf\xe9\x1b\0", "caf\ufffd"),
     (b"", b"x" * 300 + b"\n" + b"\xff" * 100_000, "x" * 250), (b"", b"", ""),
     (b"encoding PunyCode\n", b"caf-dma", "caf-dma")],
    ids=["latin-1", "no text", "long", "empty", "quadratic codec"],
)  # fmt: skip
@in_team
async def test_any_message_gives_a_title(team: Team, headers: bytes, message: bytes, title: str) -> None:
    head = await team.propose(message=message, headers=headers)
    assert team.tracker.item(1).title == (title or head[:12])


@in_team
async def test_a_patch_is_merged_when_its_head_is_pushed_to_its_branch(team: Team) -> None:
    one, two, three = [await team.propose() for _ in range(3)]
    await team.push("refs/heads/side", three)
    assert [result.number for result in (await team.push(MAIN, one)).patches] == [1]
    await team.push(MAIN, await team.commit(await team.commit(one, two)))
    assert [team.tracker.item(number).state for number in (1, 2, 3)] == ["merged", "merged", "open"]
    with pytest.raises(errors.InvalidArgument, match="merged"):
        await team.tracker.edit(1, ANN, state="open")


@in_team
async def test_merging_a_patch_that_the_branch_contains_only_marks_it(team: Team) -> None:
    tip = await team.commit(await team.propose())
    await team.tracker.edit(1, ANN, state="closed")
    await team.push(MAIN, tip)
    await team.tracker.edit(1, ANN, state="open")
    assert (await team.tracker.merge(1, ANN)).merged_as == team.ref(MAIN) == tip


@in_team
async def test_an_admin_deletes_the_refs_of_a_closed_patch_for_good(team: Team) -> None:
    await team.propose()
    ref = "refs/patches/1/1"
    close, reopen = (partial(team.tracker.edit, 1, ANN, state=state) for state in ("closed", "open"))
    await close()
    for value, who in (("", ANN), (team.first, ADMIN)):
        with pytest.raises(errors.NotPermitted):
            await team.push(ref, value, who)
    team.store.overtaking = reopen
    with pytest.raises(errors.NotPermitted):
        await team.push(ref, "", ADMIN)
    await close()
    team.store.overtaking = partial(team.push, ref, "", ADMIN)
    with pytest.raises(errors.InvalidArgument, match="were deleted"):
        await reopen()
    assert not team.ref(ref)


@in_team
async def test_a_push_of_the_same_head_changes_the_description(team: Team) -> None:
    await team.push(FOR_MAIN, await team.propose(), ANN, "description=better")
    assert team.tracker.body(1).strip() == "better"


@in_team
async def test_no_patch_is_opened_for_a_branch_that_is_deleted_meanwhile(team: Team) -> None:
    async def delete() -> None:
        await team.push(MAIN, "", ADMIN)
        await team.forge.change("r", ADMIN, description="forces a second attempt")

    head = await team.commit(team.first)
    team.store.overtaking = delete
    with pytest.raises(errors.Stale, match="main was deleted"):
        await team.push(FOR_MAIN, head)
    assert not await team.tracker.items("patch")


@in_team
async def test_a_patch_stays_open_when_its_branch_is_made_again(team: Team) -> None:
    await team.propose()
    await team.push(MAIN, "", ADMIN)
    assert not (await team.push(MAIN, team.first)).patches
    assert team.tracker.item(1).state == "open"
