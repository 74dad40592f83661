"""Issues that commits close."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.tracker.closing import named_issues
from tests.support.forge.teams import ANN, BOB, FOR_MAIN, MAIN, READER, Team, in_team


async def push(team, ref, value):
    change = RefChange(ref.encode(), team.ref(ref).encode() or None, value.encode())
    return (await change_refs(team.repository, [change], ANN, 1, closes=True)).closed


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("Fixes #3", [3]),
        ("fix: #3.\nCLOSED #4, #5 and #3; resolves issue #6", [3, 4, 5, 6]),
        ("Closes team/app#3, other/app#4", [3]),
        ("See #3. Prefixes #4, hot-fix #5, fixes #6a, fixes\n#7, fix the #8", []),
        ('Revert "Fix #3"\n\nCloses #4', [4]),
    ],
)
def test_closing_words(text, numbers):
    assert named_issues(text, "team/app") == numbers


@in_team
async def test_a_commit_closes_an_issue_once_when_it_reaches_the_default_branch(team: Team):
    await team.tracker.open_issue(READER, "Broken")
    await team.propose(message=b"Other")
    mend = {"message": b"Fix #1, #2, #99", "written_s": 5}
    fix = await team.commit(team.first, **mend)
    top = await team.commit(fix)
    await push(team, "refs/heads/side", team.first)
    assert await push(team, "refs/heads/side", top) == ()
    await team.push(MAIN, top)  # as a mirror does
    assert team.tracker.item(1).state == "open"
    await push(team, MAIN, team.first)
    team.store.overtaking = lambda: team.tracker.label(1, BOB, ["bug"])
    assert await push(team, MAIN, top) == (1,)
    assert [one.details for one in team.tracker.events(1) if one.action == "closed"] == [{"commit": fix}]
    assert (team.tracker.item(1).labels, team.tracker.item(2).state) == (("bug",), "open")
    await team.tracker.edit(1, READER, state="open")
    for again in (top, await team.commit(await team.commit(team.first), **mend)):
        await push(team, MAIN, team.first)
        assert await push(team, MAIN, again) == ()
    assert await push(team, MAIN, await team.commit(again, message=b"Really fix #1")) == (1,)


@in_team
async def test_a_merge_closes_what_the_patch_names_also_beyond_one_transaction(team: Team):
    for _ in range(30):
        await team.tracker.open_issue(READER, "Broken")
    named = ", ".join(f"#{number}" for number in range(2, 30))
    lower = await team.commit(team.first, message=f"Closes {named}".encode())
    await team.push("refs/heads/dev", team.first)
    await team.push("refs/for/dev", await team.commit(lower), ANN, "description=Fixes #1")
    assert team.tracker.counts("issue")["open"] == 30
    await team.tracker.merge(31, BOB)
    assert team.tracker.numbers("issue", "open") == [30]
    await team.tracker.edit(2, READER, state="open")
    await team.push(FOR_MAIN, team.ref("refs/heads/dev"))
    await team.tracker.merge(32, BOB)
    assert team.tracker.numbers("issue", "open") == [30, 2]


@in_team
async def test_an_issue_knows_the_open_patches_that_will_close_it(team: Team):
    tracker = team.tracker

    async def closing():
        return [patch.number for patch in await team.forge.named_issues.patches_closing(tracker, 1)]

    await tracker.open_issue(READER, "Broken")
    await team.push(FOR_MAIN, await team.commit(await team.commit(team.first), message=b"Fixes #1"))
    await team.propose(message=b"See #1, fixes other/repository#1")
    assert await closing() == [2]
    await tracker.edit(3, ANN, body="Closes #1")
    assert await closing() == [3, 2]
    await team.push(FOR_MAIN + "%patch=2", await team.commit(team.first, message=b"Half of it"))
    await tracker.edit(3, ANN, state="closed")
    assert await closing() == []


@in_team
async def test_a_push_warns_of_each_issue_that_it_has_failed_to_close(team: Team, monkeypatch):
    async def fail(*_):
        raise errors.NoQuorum("no leader")

    for _ in range(30):
        await team.tracker.open_issue(READER, "Broken")
    named = ", ".join(f"#{number}" for number in range(1, 31))
    commit = await team.commit(team.first, message=f"Closes {named}".encode())
    monkeypatch.setattr("aspenfs.features.forge.core.refs.update._close_issue", fail)
    change = RefChange(MAIN.encode(), team.first.encode(), commit.encode())
    result = await change_refs(team.repository, [change], ANN, 1, closes=True)
    left = sorted(team.tracker.numbers("issue", "open"))
    assert left
    assert result.warnings == [f"cannot close an issue repository=r issue={one}: no leader" for one in left]
