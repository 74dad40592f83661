"""Issues: numbers, comments, edits, listings, and the rows that they leave."""

import pytest
import trio

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.consistency_check import figures
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.tracker.issue_store import EVENTS_KEPT
from aspenfs.features.forge.core.tracker.items import ISSUE, PATCH, ItemEvent
from aspenfs.features.forge.core.validation import TEXT_BYTES_MAX
from aspenfs.state_machine.types import delete, delete_range, prefix_end, put
from tests.support.forge.teams import ADMIN, ANN, BOB, CI, READER, Team, in_team


@in_team
async def test_concurrent_issues_comments_and_labels_are_all_kept(team: Team) -> None:
    tracker, issues, comments = team.tracker, {}, {}
    await tracker.open_issue(ANN, "first")

    async def work(text: str) -> None:
        issues[(await tracker.open_issue(READER, text)).number] = text
        comments[(await tracker.add_comment(1, READER, text)).number] = text
        await tracker.label(1, BOB, [text])

    texts = [f"{count:02}" for count in range(30)]
    async with trio.open_nursery() as nursery:
        for text in texts:
            nursery.start_soon(work, text)
    assert {number: tracker.item(number).title for number in range(2, 32)} == issues
    assert {comment.number: comment.text for comment in tracker.comments(1)} == comments
    assert (tracker.item(1).labels, tracker.item(1).comment_count) == (tuple(texts), 30)


@in_team
async def test_an_edit_fails_only_if_its_own_field_has_changed(team: Team) -> None:
    tracker = team.tracker
    await tracker.open_issue(ANN, "\ufeff old\r\n", "a\r\nb")
    team.store.overtaking = lambda: tracker.edit(1, BOB, title="bob's")
    with pytest.raises(errors.Stale, match="title"):
        await tracker.edit(1, ANN, title="ann's", expected={"title": "old"})
    await tracker.add_comment(1, ANN, "well")
    team.store.overtaking = lambda: tracker.edit(1, BOB, state="closed")
    item = await tracker.edit(1, ANN, body="", expected={"body": "a\nb"})
    assert (item.title, item.state, tracker.body(1)) == ("bob's", "closed", "")
    timeline = [one.action if isinstance(one, ItemEvent) else one.text for one in tracker.timeline(1)]
    assert timeline == ["opened", "retitled", "well", "closed", "edited"]


@in_team
async def test_readers_change_only_what_they_wrote(team: Team) -> None:
    tracker = team.tracker
    await tracker.open_issue(READER, "mine")
    await tracker.add_comment(1, READER, "my password")
    await tracker.edit(1, READER, state="closed")
    for refused in (
        tracker.edit(1, CI, title="theirs"),
        tracker.assign(1, READER, ["ann"]),
        tracker.open_issue(READER, "labelled", labels=["urgent"]),
        tracker.edit_comment(1, 1, ANN, "forged"),
        tracker.add_comment(1, Principal(NO_UID, frozenset("*"), token="accessor"), "of nobody"),
    ):
        with pytest.raises(errors.NotPermitted):
            await refused
    assert (await tracker.edit_comment(1, 1, ADMIN, "")).text == ""
    team.store.overtaking = lambda: team.forge.change("r", ADMIN, readers=[])
    with pytest.raises(errors.NotPermitted, match="not a reader"):
        await tracker.add_comment(1, READER, "too late")


@in_team
async def test_wrong_texts_are_refused_by_their_field(team: Team) -> None:
    tracker = team.tracker
    for title in ("", " \n", "two\nlines", "\x1b[2J", "caf\udce9", "x" * 251):
        with pytest.raises(errors.InvalidArgument, match="title: "):
            await tracker.open_issue(ANN, title)
    with pytest.raises(errors.TooLarge, match="body: "):
        await tracker.open_issue(ANN, "large", "é" * TEXT_BYTES_MAX)
    assert (await tracker.open_issue(ANN, "fine")).number == 1
    for label in ("..", "a/b", "a\0"):
        with pytest.raises(errors.InvalidArgument, match="label: "):
            await tracker.label(1, ANN, [label])
    with pytest.raises(errors.InvalidArgument, match="state: "):
        await tracker.edit(1, ANN, state="merged")
    for number in (-1, 0, 2, 2**70):
        with pytest.raises(errors.NotFound):
            await tracker.add_comment(number, ANN, "where?")
    with pytest.raises(errors.NotFound, match="see issue 1"):
        tracker.item(1, PATCH)


@in_team
async def test_an_issue_cannot_grow_without_bound_and_can_still_be_closed(team: Team) -> None:
    tracker, text = team.tracker, "x" * TEXT_BYTES_MAX
    await tracker.open_issue(ANN, "busy")
    for _ in range(62):
        await tracker.add_comment(1, ANN, text)
    team.store.overtaking = lambda: tracker.add_comment(1, BOB, text)
    with pytest.raises(errors.TooLarge, match="new issue"):
        await tracker.add_comment(1, ANN, text)
    for count in range(EVENTS_KEPT):
        await tracker.edit(1, ANN, title=str(count))
    await tracker.edit(1, ANN, state="closed")
    assert (len(tracker.events(1)), tracker.events(1)[-1].action) == (EVENTS_KEPT, "closed")


@in_team
async def test_pages_list_each_match_once_and_newest_first(team: Team) -> None:
    tracker = team.tracker
    for number in range(1, 331):
        await tracker.open_issue(ANN, f"Straße {number}", labels=["rare"] * (number % 160 == 1))
        if not number % 3:
            await tracker.edit(number, ANN, state="closed")
    await team.propose()
    found: list[int] = []
    while page := await tracker.items(ISSUE, before=found[-1] if found else 0, limit=130):
        found += [item.number for item in page]
    assert found == list(range(330, 0, -1))
    assert [item.number for item in await tracker.items(ISSUE, "open", label="rare")] == [161, 1]
    assert [item.number for item in await tracker.items(ISSUE, search="77 STRASSE")] == [277, 177, 77]
    assert await tracker.items(ISSUE, author="bob") == await tracker.items(ISSUE, assignee="ann") == []
    assert tracker.counts(ISSUE) == {"open": 220, "closed": 110, "merged": 0}
    assert figures(team.store) == {"repositories": 1, "open_issues": 220, "open_patches": 1}


@in_team
async def test_a_deleted_repository_leaves_no_row(team: Team) -> None:
    await team.tracker.report(await team.propose(), CI, "tests", "success")
    await team.tracker.review(1, BOB, "approve", text="good")
    team.store.overtaking = lambda: team.forge.delete("r", ADMIN)
    with pytest.raises(errors.Stale):
        await team.tracker.open_issue(ANN, "too late")
    assert team.store.range(b"g/", b"g0") == []


@in_team
async def test_the_check_finds_lost_rows_and_mends_those_that_follow_from_others(team: Team) -> None:
    await team.propose()
    await team.tracker.add_comment(1, ANN, "text")
    derived = [
        rows.NAME,
        rows.LISTED,
        rows.MARK,
        rows.COUNTS,
        rows.REF + team.repository.id + b"refs/patches",
    ]
    for start in (*derived, rows.BODY, rows.COMMENT, rows.ACTIVITY, rows.SETTINGS):
        lost = [put(key, record.value) for key, record in team.store.range(start, prefix_end(start))]
        await team.store.txn([], [delete_range(start, prefix_end(start))])
        assert team.faults(), start
        await team.store.txn(
            [], [one for _, mend in team.faults() for one in mend] if start in derived else lost
        )
        assert team.faults() == [], start
    key = team.tracker.key(rows.ITEM, 2)
    await team.store.txn([], [put(key, b"neither an issue nor a patch")])
    assert "cannot be read" in team.faults()[0][0]
    await team.store.txn([], [delete(key)])
