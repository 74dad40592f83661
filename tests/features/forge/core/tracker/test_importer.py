"""An import follows its source where nobody has changed anything here, and gives nobody a right."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.tracker.importer import Importer, SourceEntry
from aspenfs.features.forge.core.tracker.issue_store import COMMENTS_BYTES_MAX
from aspenfs.features.forge.core.tracker.items import LineAnchor
from aspenfs.features.forge.core.validation import TEXT_BYTES_MAX
from tests.features.forge.tracker_samples import ISSUE, begin
from tests.support.forge.teams import ADMIN, ANN, BOB, FOR_MAIN, MAIN, READER, in_team


async def import_patch(team):
    importer, head = await begin(team), await team.commit(team.first)
    patch = ISSUE._replace(author="gitea:Ann", branch="main", base=team.first, versions=[(head, 10)])
    await importer.import_item(patch)
    return importer, patch, head


@in_team
async def test_only_an_admin_imports_and_only_from_one_source(team):
    with pytest.raises(errors.NotPermitted):
        await Importer(team.repository, ANN, 1).import_item(ISSUE)
    importer = await begin(team)
    with pytest.raises(errors.AlreadyExists, match="another repository"):
        await importer.begin("8", "http://source", 5, adopt=True)
    assert (await team.tracker.open_issue(ANN, "Made during the import")).number == 6


@in_team
async def test_a_repetition_keeps_local_changes_and_takes_the_others(team):
    importer, tracker = await begin(team), team.tracker
    comments = [SourceEntry(key, "gitea:bob", 11, key) for key in ("one", "two")]
    for _ in range(2):
        await importer.import_item(ISSUE)
        for entry in (*comments, SourceEntry("state", "gitea:bob", 12, state="closed")):
            await importer.import_entry(5, entry)
    assert len(tracker.timeline(5)) == 4
    assert [importer.count_stored(number, ["one", "three"]) for number in (4, 5)] == [None, 1]
    await tracker.edit(5, ANN, title="Ours", state="open")
    await tracker.label(5, ANN, ["ours"], ["a"])
    await tracker.edit_comment(5, 1, ADMIN, "")
    await importer.import_item(ISSUE._replace(title="Theirs", body="New", labels=["a", "c"]))
    for entry in (*comments, SourceEntry("state", "gitea:bob", 12, state="closed")):
        await importer.import_entry(5, entry._replace(text="edited"))
    item = tracker.item(5)
    assert (item.title, item.state, item.labels, tracker.body(5)) == ("Ours", "open", ("c", "ours"), "New")
    assert [one.text for one in tracker.comments(5)] == ["", "edited"]
    assert [note.split(":")[0] for note in importer.notes] == ["the new title of #5", "an edit in #5"]


@in_team
async def test_imported_names_and_approvals_give_no_rights(team):
    importer, _, head = await import_patch(team)
    await team.protect(approvals=1)
    for author in ("gitea:bob", "bob"):  # the second as with --user
        await importer.import_entry(
            5, SourceEntry(author, author, 11, "Good", verdict="approve", commit=head)
        )
    await team.tracker.review(5, ANN, "approve")  # of her own pull request
    with pytest.raises(errors.NotPermitted, match="0 of 1 required"):
        await team.tracker.merge(5, BOB)
    await importer.import_item(ISSUE._replace(number=4))
    with pytest.raises(errors.NotPermitted):
        await team.tracker.edit(4, READER, title="Mine")
    await team.tracker.review(5, BOB, "approve")
    assert (await team.tracker.merge(5, BOB)).merged_as == head


@in_team
async def test_a_patch_follows_its_source_until_somebody_pushes_here(team):
    importer, patch, first = await import_patch(team)
    second, third = await team.commit(first), await team.commit(first)
    await importer.import_item(patch._replace(versions=[(first, 10), (second, 11)]))
    assert [team.ref(f"refs/patches/5/{end}") for end in (1, 2, "head")] == [first, second, second]
    await team.push(FOR_MAIN, ours := await team.commit(second), BOB, "patch=5")
    await importer.import_item(patch._replace(versions=[(third, 12)]))
    await importer.import_entry(5, SourceEntry("state", "gitea:bob", 13, state="merged", commit=third))
    assert (team.tracker.item(5).head, team.tracker.item(5).state, len(importer.notes)) == (ours, "open", 2)


@in_team
async def test_a_thread_is_opened_once_and_resolved_with_its_source(team):
    importer, _, head = await import_patch(team)
    anchor = LineAnchor(0, "new", head, b"f", 1, ())
    first = SourceEntry("c", "gitea:bob", 11, "Why?", commit=head, thread="t", anchor=anchor)
    for entry in (first, first._replace(key="d", anchor=None), first._replace(resolved_by="gitea:cy")):
        await importer.import_entry(5, entry)
    assert [(one.anchor.revision, one.resolved_by) for one in team.tracker.threads(5)] == [(1, "gitea:cy")]
    assert [one.thread for one in team.tracker.comments(5)] == [1, 1]


@in_team
async def test_refs_follow_their_source_and_lose_no_local_commit(team):
    importer, side = await begin(team), "refs/heads/side"
    one, forced, ours = [await team.commit(team.first) for _ in range(3)]
    for ref, commit in ((side, one), (side, forced), (MAIN, one)):
        await importer.import_ref(ref.encode(), commit.encode(), only_new=False)
    assert (team.ref(side), team.ref(MAIN), importer.notes) == (forced, one, [])
    await team.push(MAIN, ours)
    await team.push(side, "")
    for ref in (side, MAIN):
        await importer.import_ref(ref.encode(), forced.encode(), only_new=False)
    assert (team.ref(side), team.ref(MAIN)) == ("", ours)
    assert importer.notes == [f"{MAIN} at {forced[:12]}: it was changed here"]


@in_team
async def test_comments_beyond_the_limit_are_reported(team):
    importer = await begin(team)
    await importer.import_item(ISSUE)
    for number in range(COMMENTS_BYTES_MAX // TEXT_BYTES_MAX):
        await importer.import_entry(5, SourceEntry(str(number), "gitea:bob", 11, "x" * TEXT_BYTES_MAX))
    assert "beyond the limit" in importer.notes[0]


@in_team
async def test_draft_and_requested_reviewers_follow_the_source_and_keep_local_changes(team):
    importer, _, _ = await import_patch(team)

    async def imported(*state):
        await importer.import_review_state(5, *state)
        return team.tracker.item(5).is_draft, team.tracker.item(5).requested_reviewers

    assert await imported(True, ["gitea:a", "gitea:b"]) == (True, ("gitea:a", "gitea:b"))
    await team.tracker.edit(5, BOB, draft=False)
    await team.tracker.request_review(5, BOB, ["ann"], ["gitea:a"])
    assert await imported(True, ["gitea:a", "gitea:c"]) == (False, ("ann", "gitea:c"))


@pytest.mark.parametrize("change", ["", "comment", "title", "review"])
@in_team
async def test_pruning_deletes_an_item_whole_unless_it_was_changed_here(team, change):
    importer, _, _ = await import_patch(team)
    await importer.import_entry(5, SourceEntry("one", "gitea:bob", 11, "hunter2"))
    if change == "comment":
        await team.tracker.add_comment(5, ANN, "Ours")
    elif change == "title":
        await team.tracker.edit(5, ANN, title="Ours")
    elif change == "review":
        await team.tracker.review(5, BOB, "approve")
    await importer.prune_item(5)
    traces = "hunter2" in repr(list(team.store.scan(b"g/", b"g0"))), bool(team.ref("refs/patches/5/head"))
    assert {*traces, bool(importer.notes), bool([*importer.stamps()])} == {bool(change)}
