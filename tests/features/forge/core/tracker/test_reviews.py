"""Threads on lines, patches that follow a branch, and what waits for a user."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.tracker.issue_store import unpack
from aspenfs.features.forge.core.tracker.revisions import PatchChanges, parse_position
from aspenfs.features.forge.service import events
from aspenfs.features.forge.service.host import GitHost
from tests.features.forge.tracker_samples import ANCHOR, TOPIC
from tests.support.events.event_world import types_of
from tests.support.forge.teams import (
    ADMIN,
    ANN,
    BOB,
    CI,
    CONTRIBUTOR,
    CY,
    FOR_MAIN,
    MAIN,
    READER,
    Team,
    in_team,
)


def text(*before, **replaced):
    """The lines l1 to l30 after those of `before`. An empty replacement removes a line."""
    lines = [*before, *(replaced.get(f"l{number}", f"l{number}") for number in range(1, 31))]
    return "".join(f"{line}\n" for line in lines if line).encode()


@in_team
async def test_threads_follow_their_lines_through_a_rebase_and_a_rename(team: Team, tmp_path):
    changes, tracker = PatchChanges(team.repository, GitHost(tmp_path / "forge").git), team.tracker

    async def revise(base, files):
        await team.push(MAIN, base)
        await team.push(FOR_MAIN, await team.commit(base, files=files, written_s=5))
        return tracker.item(1).revisions[-1]

    async def places(revision):
        return [str(one) for one in (await changes.positions(tracker.threads(1), revision)).values()]

    async def changed(revision, since):
        lines = (await changes.diff(revision, since)).stdout.decode().splitlines()
        return [line for line in lines if line[0] in "+-" and line[1] != line[0]]

    base = await team.commit(team.first, files={b"a": text(), b"bin": b"\0"})
    first = await revise(base, {b"a": text(l10="ten", l20="twenty"), b"bin": b"\0"})
    for place in ("a:10", "a:20", "a:-10", "a:30"):
        await tracker.open_thread(1, READER, await changes.anchor(first, parse_position(place)), "Why?")
    for place in ("a:31", "a:0", "b:1", "bin:1", "/:1", "a", "../a:1"):
        with pytest.raises(errors.InvalidArgument):
            await changes.anchor(first, parse_position(place))
    assert [tracker.thread(1, one).anchor.context[-2:] for one in (2, 3)] == [
        ("l19", "twenty"),
        ("l9", "l10"),
    ]

    second = await revise(base, {b"a": text(l10="new\nten\nnew", l20="20", l25="")})
    assert await places(second) == ["a:11", "None", "a:-10", "a:31"]

    moved = await team.commit(base, files={b"a": text("up", "up"), b"other": b"theirs\n"})
    files = {b"b": text("up", "up", l10="ten", l20="mended"), b"other": b"theirs\n"}
    third = await revise(moved, files)
    assert await places(third) == ["b:12", "None", "b:-12", "b:32"]
    assert await changed(third, first) == ["-twenty", "+mended"]
    await tracker.open_thread(1, BOB, await changes.anchor(third, parse_position("b:-22")), "Was better.")
    assert await places(first) == ["a:10", "a:20", "a:-10", "a:30", "a:-20"]

    clashing = await team.commit(moved, files={b"a": text(l10="theirs")})
    fourth = await revise(clashing, {b"a": text(l10="both", l20="twenty")})
    assert {"-theirs", "-ten", "+both"} < {*await changed(fourth, first)}
    await tracker.open_thread(1, BOB, ANCHOR, "Imported, without its commit.")
    assert await places(fourth) == ["None", "a:20", "None", "a:30", "a:-20", "None"]


@in_team
async def test_threads_are_answered_resolved_and_reopened(team: Team):
    tracker, decoder = team.tracker, events.decoder(team.store)
    await team.propose()
    await tracker.add_comment(1, ANN, "plain")
    assert len(unpack(team.store.get(tracker.comment_key(1, 1)).value)) == 6  # as release 0.2.0 reads it
    team.store.overtaking = lambda: tracker.open_thread(1, BOB, ANCHOR, "first")
    assert (await tracker.open_thread(1, READER, ANCHOR, "second")).thread == 2
    await tracker.add_comment(1, CONTRIBUTOR, "answer", 2)
    with pytest.raises(errors.NotFound, match="no thread 3"):
        await tracker.add_comment(1, ANN, "lost", 3)
    with pytest.raises(errors.NotPermitted):
        await tracker.set_thread_state(1, 1, READER, "resolved", "not stored")
    for state, comment, wanted in (
        ("resolved", "done", ["commented", "thread_resolved"]),
        ("open", "", ["thread_reopened"]),
    ):
        found = await types_of(tracker.set_thread_state(1, 2, READER, state, comment), team.store, decoder)
        assert sorted(found) == [f"forge.patch.{one}" for one in wanted]
        assert tracker.thread(1, 2).state == state
    assert [one.text for one in tracker.thread_comments(1)[2]] == ["second", "answer", "done"]
    await team.forge.delete("r", ADMIN)
    assert not team.store.range(b"g/T", b"g/U")


@in_team
async def test_pushes_to_its_branch_become_revisions_of_a_patch(team: Team):
    tracker = team.tracker

    async def extend(who=ANN, meanwhile=None):
        commit = await team.commit(team.ref(TOPIC) or team.first)
        team.store.overtaking = meanwhile
        result = await team.push(TOPIC, commit, who)
        return [one.action for one in result.patches]

    await extend()
    with pytest.raises(errors.NotPermitted):
        await tracker.open_patch(READER, "topic")
    for source, target in (("none", ""), ("main", ""), ("topic", "main/x")):
        with pytest.raises(errors.InvalidArgument):
            await tracker.open_patch(ANN, source, target)
    assert await extend(BOB, lambda: tracker.open_patch(ANN, "topic", title="Mine")) == ["updated"]
    patch = await tracker.open_patch(ANN, "topic", "main")
    assert (patch.number, patch.title, patch.source) == (1, "Mine", "topic")
    assert [one.author for one in patch.revisions] == ["ann", "bob"]
    assert team.ref("refs/patches/1/head") == team.ref(TOPIC)

    await team.forge.change("r", ADMIN, writers=["ann", "bob", "@bots"])
    assert await extend(Principal(NO_UID, frozenset(("*", "@bots")), token="t")) == ["not updated"]
    await tracker.edit(1, ANN, state="closed")
    assert await extend() == []
    await tracker.open_patch(BOB, "topic")
    with pytest.raises(errors.InvalidArgument, match="patch 2 already proposes"):
        await tracker.edit(1, ANN, state="open")
    await tracker.edit(2, BOB, state="closed")
    assert (await tracker.edit(1, ANN, state="open")).head == team.ref(TOPIC)

    last = (await team.commit(team.ref(TOPIC))).encode()
    both = [RefChange(ref.encode(), team.ref(ref).encode(), last) for ref in (TOPIC, MAIN)]
    await change_refs(team.repository, both, ANN, 1)
    assert tracker.item(1).state == "merged"

    head = await team.commit(team.ref(MAIN), message=b"Pushed twice")
    await team.push(FOR_MAIN, head)
    await team.push("refs/heads/late", head)
    assert (await tracker.open_patch(ANN, "late")).number == 3
    assert tracker.following("late") == [3]


@in_team
async def test_what_waits_follows_each_change_and_shows_only_what_may_be_read(team: Team):
    tracker = team.tracker

    async def waiting(who):
        found = await team.forge.waiting.of(who, lambda repository: repository.settings.may_read(who))
        return [f"{group} {one.repository}#{one.number}" for group, some in found.items() for one in some]

    await team.propose(written_s=5)
    await tracker.open_issue(ANN, "Task", assignees=["reader"])
    assert [await waiting(who) for who in (ANN, BOB, READER)] == [[], ["review r#1"], ["assigned r#2"]]
    await tracker.review(1, BOB, "request-changes")
    await tracker.review(1, CONTRIBUTOR, "approve")
    assert [await waiting(who) for who in (ANN, BOB, CONTRIBUTOR)] == [["mend r#1"], [], []]
    await team.protect(approvals=1, reviewers=["bob"])
    await team.propose(written_s=5, files={b"f": b"mended"})
    assert [await waiting(who) for who in (ANN, CY, CONTRIBUTOR)] == [[], [], ["review r#1"]]
    await tracker.open_thread(1, BOB, ANCHOR, "Why?")
    await team.forge.rename("r", "s", ADMIN)
    team.forge.forget()
    assert await waiting(ANN) == ["mend s#1", "answered s#1"]
    await tracker.set_thread_state(1, 1, ANN, "resolved")
    await team.forge.change("s", ADMIN, readers=["ann"])
    assert [await waiting(who) for who in (ANN, READER, BOB)] == [["answered s#1"], [], ["review s#1"]]
    await tracker.edit(1, ANN, state="closed")
    assert await waiting(BOB) == []


@in_team
async def test_an_author_finds_a_patch_that_is_ready_or_has_a_failed_check(team: Team, monkeypatch):
    async def waiting():
        count = await team.forge.waiting.count(ANN, bool)
        groups = await team.forge.waiting.of(ANN, bool)
        found = [(group, *one.failed_checks) for group, some in groups.items() for one in some]
        assert count == len(found)
        return found

    await team.protect(approvals=1, checks=["tests"])
    head = await team.propose(written_s=5)
    await team.tracker.review(1, BOB, "approve")
    assert await waiting() == []
    for name, state, expected in (
        ("tests", "failure", [("mend", "tests")]),
        ("tests", "pending", []),
        ("tests", "success", [("ready",)]),
        ("optional", "error", [("mend", "optional")]),
        ("optional", "success", [("ready",)]),
    ):
        await team.tracker.report(head, CI, name, state)
        assert await waiting() == expected
    assert await team.forge.waiting.count(READER, bool) == 0
    await team.tracker.report(await team.propose(written_s=5, files={b"f": b"new"}), CI, "tests", "success")
    assert await waiting() == []  # the approval was for the former head
    monkeypatch.setattr("aspenfs.features.forge.core.tracker.waiting.COUNTED_MAX", 0)
    assert await team.forge.waiting.count(BOB, bool) is None


@in_team
async def test_the_checks_of_an_annotated_tag_are_those_of_its_commit(team: Team):
    text = f"object {team.first}\ntype commit\ntag v1\ntagger A <a@b> 1 +0000\n\nRelease\n"
    tag = await team.store_object(b"tag", text.encode())
    await team.protect("refs/tags/*", checks=["tests"])
    with pytest.raises(errors.NotPermitted, match="check tests"):
        await team.push("refs/tags/v1", tag)
    await team.tracker.report(tag, CI, "tests", "success")
    assert [one.state for one in team.tracker.checks(team.first)] == ["success"]
    await team.push("refs/tags/v1", tag)


@in_team
async def test_the_row_of_the_last_report_goes_with_its_repository(team: Team):
    await team.tracker.report(team.first, CI, "tests", "success")
    assert team.store.get(rows.LAST_CHECK + team.repository.id) is not None
    await team.forge.delete("r", ADMIN)
    assert team.store.get(rows.LAST_CHECK + team.repository.id) is None
