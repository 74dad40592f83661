"""Requests for changes and for reviews, drafts, new targets, and deleting a merged branch."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.tracker.tracker import Tracker
from aspenfs.features.forge.service import events
from tests.features.forge.tracker_samples import TOPIC
from tests.support.events.event_world import types_of
from tests.support.forge.teams import ADMIN, ANN, BOB, CY, FOR_MAIN, MAIN, READER, Team, in_team

OTHER = "refs/heads/other"


async def has_to_review(team, who):
    return bool((await team.forge.waiting.of(who, lambda _: True))["review"])


@pytest.mark.parametrize("lift", ["withdraw", "dismiss"])
@in_team
async def test_a_request_for_changes_stands_until_it_is_lifted(team: Team, lift):
    tracker, head = team.tracker, await team.propose()
    await team.push(OTHER, team.first)
    await team.protect(approvals=1)
    await tracker.review(1, BOB, "request-changes")
    for who in (ANN, BOB):
        head = await team.commit(head, files={b"work": who.name.encode()})  # an empty commit is a rebase
        await team.push(FOR_MAIN, head, who, "patch=1")
    for change in ({"target": "other"}, {"target": "main"}, {"state": "closed"}, {"state": "open"}):
        await tracker.edit(1, ANN, **change)
    await tracker.review(1, CY, "approve")
    with pytest.raises(errors.NotPermitted):
        await tracker.dismiss(1, ANN, "bob")
    with pytest.raises(errors.InvalidArgument, match="has not requested changes"):
        await tracker.dismiss(1, ADMIN, "cy")
    for refused in (tracker.merge(1, ANN), team.push(MAIN, head)):
        with pytest.raises(errors.NotPermitted, match="bob requests changes"):
            await refused
    await (tracker.dismiss(1, ADMIN, "bob") if lift == "dismiss" else tracker.review(1, BOB, lift))
    assert (await tracker.merge(1, ANN)).merged_as == head


@pytest.mark.parametrize("rule", [None, {"fast_forward": True}])
@pytest.mark.parametrize("lift", ["approve", "withdraw", "dismiss"])
@in_team
async def test_a_request_for_changes_blocks_a_merge_that_needs_no_approval(team: Team, rule, lift):
    tracker, head = team.tracker, await team.propose()
    if rule:
        await team.protect(**rule)
    for who in (BOB, READER, ANN):  # a mere reader and the patch's opener block nothing
        patch = await tracker.review(1, who, "request-changes")
    assert await tracker.status(patch) == ["bob requests changes"]
    with pytest.raises(errors.NotPermitted, match="bob requests changes"):
        await tracker.merge(1, ADMIN)
    await (tracker.dismiss(1, ADMIN, "bob") if lift == "dismiss" else tracker.review(1, BOB, lift))
    assert (await tracker.merge(1, ANN)).merged_as == head


@in_team
async def test_a_request_for_changes_that_overtakes_a_merge_blocks_it(team: Team):
    await team.propose()
    team.store.overtaking = lambda: team.tracker.review(1, BOB, "request-changes")
    with pytest.raises(errors.NotPermitted, match="bob requests changes"):
        await team.tracker.merge(1, ANN)


@pytest.mark.parametrize("has_rule", [False, True])
@in_team
async def test_a_request_for_changes_stops_no_import_and_no_push_without_a_rule(team: Team, has_rule):
    head = await team.propose()
    await team.tracker.review(1, BOB, "request-changes")
    push = [RefChange(MAIN.encode(), team.first.encode(), head.encode())]
    if has_rule:
        await team.protect(fast_forward=True)
        with pytest.raises(errors.NotPermitted, match="bob requests changes"):
            await change_refs(team.repository, push, ANN, 1, closes=True)
    await change_refs(team.repository, push, ANN, 1, closes=not has_rule)  # an import closes no issues
    assert team.ref(MAIN) == head


@in_team
async def test_no_approval_or_merge_passes_to_another_target(team: Team):
    tracker, head = team.tracker, await team.propose()
    await team.push(OTHER, team.first)
    await tracker.review(1, CY, "approve")
    with pytest.raises(errors.NotPermitted):
        await tracker.edit(1, READER, target="other")
    with pytest.raises(errors.InvalidArgument, match="no branch none"):
        await tracker.edit(1, ANN, target="none")
    for target, overtaken in (("other", tracker.merge(1, BOB)), ("main", tracker.review(1, BOB, "approve"))):
        team.store.overtaking = lambda target=target: tracker.edit(1, ANN, target=target)
        with pytest.raises(errors.Stale, match=f"is for {target}"):
            await overtaken
    assert (await tracker.edit(1, ANN, target="other")).reviews == ()
    await team.push("refs/for/other", head := await team.commit(head))
    await tracker.merge(1, BOB)
    assert (team.ref(MAIN), team.ref(OTHER)) == (team.first, head)


@in_team
async def test_a_draft_is_not_merged_and_waits_only_for_those_who_are_asked(team: Team):
    tracker, head = team.tracker, await team.commit(team.first)
    await team.push(FOR_MAIN + "%draft", head)
    with pytest.raises(errors.NotPermitted):
        await tracker.request_review(1, READER, ["cy"])
    asking = tracker.request_review(1, ANN, ["reader", "cy"])
    assert await types_of(asking, team.store, events.decoder(team.store)) == ["forge.patch.review_requested"]
    with pytest.raises(errors.NotPermitted):
        await tracker.request_review(1, READER, remove=["cy"])
    await team.push(FOR_MAIN, head := await team.commit(head))
    await tracker.review(1, CY, "approve")
    await tracker.review(1, CY, "withdraw")
    assert [await has_to_review(team, who) for who in (READER, CY, BOB)] == [True, False, False]
    await team.push(FOR_MAIN, head, ANN, "draft=no")
    assert await has_to_review(team, BOB)
    team.store.overtaking = lambda: tracker.edit(1, ANN, draft=True)
    with pytest.raises(errors.NotPermitted, match="it is a draft"):
        await tracker.merge(1, BOB)
    await team.protect(approvals=1)
    with pytest.raises(errors.NotPermitted, match="it is a draft"):
        await team.push(MAIN, head)


@pytest.mark.parametrize("required", [0, 1, 2])
@in_team
async def test_an_approved_patch_waits_only_for_those_who_are_asked_or_have_objected(team: Team, required):
    tracker = team.tracker
    others = [Principal(2000 + number, frozenset(("*", f"w{number}"))) for number in range(3)]
    await team.forge.change("r", ADMIN, writers=["ann", "bob", "cy", "w0", "w1", "w2"])
    await team.protect(approvals=required)
    await team.propose(written_s=5)
    await tracker.review(1, BOB, "request-changes")
    await tracker.request_review(1, ANN, ["cy"])
    await team.propose(written_s=5, files={b"f": b"mended"})
    await tracker.review(1, READER, "approve")  # which does not count
    for approver in others[: max(required, 1)]:
        assert await has_to_review(team, others[2])
        await tracker.review(1, approver, "approve")
    assert [await has_to_review(team, who) for who in (others[2], BOB, CY)] == [False, True, True]
    await team.propose(written_s=5, files={b"f": b"changed"})
    assert await has_to_review(team, others[2])


@in_team
async def test_a_merge_deletes_only_a_branch_that_nobody_needs(team: Team):
    tracker, head = team.tracker, await team.commit(team.first)

    async def refused(reason):
        with pytest.raises(errors.AspenError, match=reason):
            await tracker.merge(1, BOB, delete_branch=True)
        assert (team.ref(MAIN), bool(team.ref(TOPIC))) == (team.first, True)

    await team.push(TOPIC, head)
    await tracker.open_patch(ANN, "topic")
    await team.push(OTHER, team.first)
    await tracker.open_patch(ANN, "topic", "other")
    later = await team.commit(head)
    await refused("patch 2 needs it")
    await tracker.edit(2, ANN, state="closed")
    await team.push("HEAD", f"ref: {TOPIC}")
    await refused("default branch")
    await team.push("HEAD", f"ref: {MAIN}")
    team.store.overtaking = lambda: team.push(TOPIC, later)
    await refused("read it again")
    await team.protect(TOPIC, who=["ann"])
    await refused("bob may not change")
    await tracker.merge(1, ANN, delete_branch=True)
    assert (team.ref(MAIN), team.ref(TOPIC)) == (later, "")


@pytest.mark.parametrize("is_racing", [False, True])
@pytest.mark.parametrize("push", ["taken back", "by a token", "deleted"])
@in_team
async def test_a_patch_is_not_merged_while_its_branch_is_elsewhere(team: Team, push, is_racing):
    tracker, head = team.tracker, await team.commit(team.first)
    await team.forge.change("r", ADMIN, writers=["*"])
    await team.push(TOPIC, head)
    await tracker.open_patch(ANN, "topic")
    value = {"taken back": team.first, "by a token": await team.commit(head), "deleted": ""}[push]
    who = Principal(NO_UID, frozenset("*"), token="t") if push == "by a token" else ANN
    if is_racing:
        team.store.overtaking = lambda: team.push(TOPIC, value, who)
    else:
        await team.push(TOPIC, value, who)
    with pytest.raises(errors.NotPermitted, match="its branch topic"):
        await tracker.merge(1, BOB)
    assert (team.ref(MAIN), len(await tracker.status(tracker.item(1)))) == (team.first, 1)
    await (tracker.open_patch(ANN, "topic") if push == "by a token" else team.push(TOPIC, head))
    assert (await tracker.merge(1, BOB)).merged_as == team.ref(TOPIC)


@pytest.mark.parametrize(("way", "target"), [("merge", "main"), ("push", "main"), ("unmerged", "topic")])
@in_team
async def test_a_stacked_patch_gets_the_target_of_its_merged_base_only_at_the_deletion(
    team: Team, way, target
):
    tracker, head = team.tracker, await team.commit(team.first)
    await team.push(TOPIC, head)
    await tracker.open_patch(ANN, "topic")
    await team.push("refs/for/topic", await team.commit(head))
    await tracker.review(2, CY, "approve")
    if way == "merge":
        await tracker.merge(1, BOB, delete_branch=True)
    else:
        await team.push(MAIN, head)
        assert tracker.item(2).branch == "topic"
        if way == "unmerged":
            await team.push(TOPIC, await team.commit(head))
        await team.push(TOPIC, "")
    assert (tracker.item(2).branch, bool(tracker.item(2).reviews)) == (target, target == "topic")


@in_team
async def test_a_rebase_with_a_further_commit_updates_the_patch(team: Team):
    await team.propose(message=b"Feature", written_s=5)
    await team.push(MAIN, tip := await team.commit(team.first))
    rebased = await team.commit(tip, message=b"Feature", written_s=5)
    for who, number in ((ANN, 1), (BOB, 2)):
        result = await team.push(FOR_MAIN, await team.commit(rebased, message=b"Fix"), who)
        assert result.patches[0].number == number


@in_team
async def test_a_reviewer_must_be_known_to_the_host_or_to_the_policy(team: Team):
    await team.propose()
    tracker = Tracker(team.repository, team.forge.clock, None, None, {"dee"}.__contains__)
    with pytest.raises(errors.InvalidArgument, match="bbo is not known on this host"):
        await tracker.request_review(1, ANN, ["bob", "bbo"])
    assert (await tracker.request_review(1, ANN, ["bob", "dee"])).requested_reviewers == ("bob", "dee")


@in_team
async def test_only_a_new_assignee_must_be_known_and_a_group_reaches_its_members(team: Team):
    await team.tracker.open_issue(ANN, "Old", assignees=["gone"])
    tracker = Tracker(team.repository, team.forge.clock, None, None, {"@ops"}.__contains__)
    for refused in (tracker.assign(1, ANN, ["bob", "Cy"]), tracker.open_issue(ANN, "New", assignees=["@cy"])):
        with pytest.raises(errors.InvalidArgument, match=r"assignee: (Cy|@cy) is not known on this host"):
            await refused
    assert (await tracker.assign(1, ANN, ["gone", "cy", "@ops"])).assignees == ("@ops", "cy", "gone")
    for who, count in ((BOB, 0), (BOB._replace(names=BOB.names | {"@ops"}), 1)):
        assert len((await team.forge.waiting.of(who, bool))["assigned"]) == count
