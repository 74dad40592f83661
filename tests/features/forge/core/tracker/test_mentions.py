"""A mention or an answer waits for its person until they take part again, or for 14 days."""

import pytest

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.tracker.importer import SourceEntry
from aspenfs.features.forge.core.tracker.mention_syntax import MENTIONS_MAX, mentioned_names
from aspenfs.features.forge.core.validation import TEXT_BYTES_MAX
from tests.features.forge.tracker_samples import ANCHOR, ISSUE, begin
from tests.support.forge.teams import ADMIN, ANN, BOB, CY, READER, Team, in_team

DAY_MS = 86_400_000
MENTIONING = [
    "@bob",
    "Ask @Bob.",
    "(@bob), **@bob**",
    "_@bob_",
    "__Thanks, @bob__.",
    "`code` @bob `code`",
    "a ` alone, @bob",
    "\\`@bob`",
    "`a\n\n@bob`",
    "- `a\n- @bob`",
    "# `a\n@bob`",
    "```\ncode\n```\n@bob",
    "```a``` @bob",
    "> ```\n> code\n@bob",
    "> @bob",
    "text\n    @bob",
    "1. item\n\n    @bob",
    "- a\n    - @bob",
    "<code>a</code> @bob",
    "`<code>` @bob",
    "```\r\ncode\r\n```\r\n@bob",
]
SILENT = [
    "`@bob`",
    "``a ` @bob``",
    "`a\\` `@bob`",
    "`a\n@bob`",
    "```\n@bob\n```",
    "```python\n\n@bob",
    "````\n```\n@bob\n````",
    "~~~\n```\n@bob\n~~~",
    "> ```\n> @bob\n> ```",
    "- ```\n  @bob\n  ```",
    "1. item\n\n   ```\n\n   @bob\n   ```",
    "    @bob",
    "text\n\n\t@bob",
    "- item\n\n      @bob",
    "<pre>\n\n@bob\n</pre>",
    "<!-- @bob -->",
    "\\@bob",
    "ann@bob.org",
    "ann_@bob.org",
    "https://example.org/@bob",
    "@bob/package",
    "@ bob",
]


@pytest.mark.parametrize("text", MENTIONING + SILENT)
def test_a_name_is_mentioned_only_outside_code_and_addresses(text):
    assert mentioned_names(text) == (["bob"] if text in MENTIONING else [])


def test_names_keep_their_inner_punctuation_and_are_bounded():
    assert mentioned_names("@a.b-c, @ann@example.org. @x/@y") == ["a.b-c", "ann@example.org", "x", "y"]
    assert mentioned_names("@a_b and @c_") == ["a_b", "c_"]
    assert len(mentioned_names(" ".join(f"@u{number}" for number in range(99)))) == MENTIONS_MAX


@pytest.mark.parametrize(
    "piece", ["`", "` ``", "\\", "> ", "- ", "<code ", "<!--", "@a", "\n", "://", "_", "a"]
)
def test_the_longest_text_of_one_repeated_piece_is_read(piece):
    assert mentioned_names("@bob ` \n\n" + piece * (TEXT_BYTES_MAX // len(piece)))[0] == "bob"


async def mentions(team, who, group="mentioned"):
    def may_read(repository):
        return repository.settings.may_read(who)

    count = await team.forge.waiting.count(who, may_read)
    groups = await team.forge.waiting.of(who, may_read)
    assert count == len({entry.number for entries in groups.values() for entry in entries})
    return sorted((entry.number, entry.mentioned_by or entry.answered_by) for entry in groups[group])


async def answers(team, *people):
    return [await mentions(team, who, "answered") for who in people]


@in_team
async def test_a_mention_waits_until_its_person_comments_or_closes_the_item(team: Team):
    tracker = team.tracker
    assert await mentions(team, BOB) == []
    await tracker.open_issue(ANN, "Ask @cy", "@bob and @reader, says @ann")
    assert [await mentions(team, who) for who in (ANN, BOB, CY)] == [[], [(1, "ann")], [(1, "ann")]]
    await tracker.add_comment(1, BOB, "Yes, says @bob.")
    await tracker.label(1, CY, ["bug"])
    assert [await mentions(team, who) for who in (BOB, CY)] == [[], [(1, "ann")]]
    await tracker.add_comment(1, CY, "Really, @Bob?")
    assert [await mentions(team, who) for who in (BOB, CY)] == [[(1, "cy")], []]
    team.forge.forget()
    assert await mentions(team, Principal(7, frozenset(("*", "Reader")))) == [(1, "ann")]
    await team.forge.change("r", ADMIN, readers=["ann"])
    assert await mentions(team, READER) == []
    await tracker.edit(1, BOB, state="closed")
    assert await mentions(team, BOB) == []


@in_team
async def test_an_answer_waits_for_all_who_have_taken_part_before_it(team: Team):
    tracker = team.tracker
    await tracker.open_issue(READER, "Broken")
    await tracker.add_comment(1, READER, "Still.")
    assert await answers(team, READER, BOB) == [[], []]
    await tracker.add_comment(1, BOB, "Which version?")
    await tracker.label(1, CY, ["bug"])
    assert await answers(team, READER, BOB, CY) == [[(1, "bob")], [], []]
    await tracker.add_comment(1, CY, "@bob, all of them.")
    assert await answers(team, READER, BOB, CY) == [[(1, "cy")], [], []]
    await tracker.add_comment(1, READER, "Yes.")
    assert await answers(team, READER, CY) == [[], [(1, "reader")]]
    await team.forge.change("r", ADMIN, readers=["ann"], writers=["ann"])
    assert await answers(team, CY) == [[]]


@in_team
async def test_a_closing_comment_waits_for_14_days_also_after_a_restart(team: Team):
    await team.tracker.open_issue(READER, "Broken")
    team.clock.advance_ms(30 * DAY_MS)
    await team.tracker.add_comment(1, ANN, "Mended, thanks to @bob.")
    await team.tracker.edit(1, ANN, state="closed")
    for passed_ms, expected in ((0, [(1, "ann")]), (14 * DAY_MS, [(1, "ann")]), (60_000, [])):
        team.clock.advance_ms(passed_ms)
        for _ in ("before", "after a restart"):
            assert [await mentions(team, BOB), *await answers(team, READER)] == [expected, expected]
            team.forge.forget()
            await mentions(team, CY)


@in_team
async def test_an_old_mention_gives_way_to_a_recent_answer(team: Team):
    await team.tracker.open_issue(READER, "Broken")
    await team.tracker.add_comment(1, ANN, "@reader, @bob?")
    team.clock.advance_ms(15 * DAY_MS)
    await team.tracker.add_comment(1, CY, "Any news?")
    assert [await mentions(team, who) for who in (READER, BOB)] == [[], []]
    assert await answers(team, READER, BOB) == [[(1, "cy")], []]


@in_team
async def test_comments_are_read_once_and_only_those_of_recent_items(team: Team, monkeypatch):
    for number in (1, 2):
        team.clock.advance_ms(15 * DAY_MS)
        await team.tracker.open_issue(READER, "Broken")
        await team.tracker.add_comment(number, ANN, "Is it?")
    keys = []
    get = team.store.get
    monkeypatch.setattr(team.store, "get", lambda key: keys.append(key) or get(key))
    assert await answers(team, READER, READER, BOB) == [[(2, "ann")], [(2, "ann")], []]
    assert [key for key in keys if key.startswith(rows.COMMENT)] == team.tracker.comment_keys(2)


@in_team
async def test_many_answers_are_all_listed_and_only_the_latest_are_glanced_at(team: Team, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.core.tracker.waiting.CONVERSATIONS_MAX", 2)
    waiting = team.forge.waiting
    for number, latest, is_complete in ((1, [1], True), (2, [2, 1], True), (3, [3, 2], False)):
        await team.tracker.open_issue(READER, "Broken")
        await team.tracker.add_comment(number, ANN, "Is it?")
        glanced = await waiting.glance(READER, [team.repository])
        assert ([entry.number for entry in glanced[0]["answered"]], glanced[1]) == (latest, is_complete)
    assert [await waiting.count(who, bool) for who in (READER, BOB)] == [None, 0]
    assert len((await waiting.of(READER, bool))["answered"]) == 3


@in_team
async def test_a_review_answers_a_mention_and_an_edit_makes_or_removes_one(team: Team):
    tracker = team.tracker
    await team.propose()
    await tracker.open_thread(1, ANN, ANCHOR, "@bob?")
    assert await mentions(team, BOB) == [(1, "ann")]
    await tracker.review(1, BOB, "approve")
    assert await mentions(team, BOB) == []
    await tracker.edit(1, CY, body="For @bob")
    assert await mentions(team, BOB) == [(1, "cy")]
    await tracker.review(1, BOB, "withdraw")
    await tracker.edit(1, BOB, body="For @bob!")
    assert await mentions(team, BOB) == [(1, "cy")]
    await tracker.add_comment(1, BOB, "Seen.", thread=1)
    await tracker.edit(1, ANN, title="Another", body="For @bob!")
    assert await mentions(team, BOB) == []
    await tracker.edit_comment(1, 1, ANN, "@bob, again?")
    assert await mentions(team, BOB) == [(1, "ann")]
    await tracker.edit_comment(1, 1, ANN, "Never mind.")
    assert await mentions(team, BOB) == []


@pytest.mark.parametrize("is_number_taken", [False, True])
@in_team
async def test_imported_texts_mention_and_answer_nobody(team: Team, is_number_taken):
    tracker = team.tracker
    own = [(1, "ann")] if is_number_taken else []
    if is_number_taken:
        await tracker.open_issue(ANN, "Ours", "@bob")
    assert await mentions(team, BOB) == own
    importer = await begin(team)
    recent = ISSUE._replace(created_ns=team.clock.time_ns(), updated_ns=team.clock.time_ns())
    # As with --user, the authors have local names.
    number, _ = await importer.import_item(recent._replace(number=1, author="cy", title="@bob", body="@bob"))
    await importer.import_entry(1, SourceEntry("first", "cy", 11, "@bob"))
    await importer.import_entry(1, SourceEntry("second", "ann", team.clock.time_ns(), "Yes, @bob"))
    assert (await mentions(team, BOB), await answers(team, CY)) == (own, [[]])
    team.forge.forget()
    assert await mentions(team, BOB) == own
    await tracker.add_comment(number, ANN, "@bob")
    assert await mentions(team, BOB) == [*own, (number, "ann")]
    assert await answers(team, CY) == [[(number, "ann")]]
