"""The forge's pages claim nothing about people, commits and files that is not so."""

import pytest

from aspenfs import errors
from tests.mount.site.buttons import button_on
from tests.support.forge.gits import commit, git, make

SMALL_LOG = True
PATCH = "/forge/app/-/patches/1"


@pytest.fixture(scope="module")
def work(shared_team):
    """The private repository app has patch 1. Its second revision adds a binary file. Otto has no role."""
    team = shared_team
    for name in ("ann", "otto", "olga"):
        team.write("identity/entity", name=name)
    team.write("identity/group", name="ops", member_entity_ids=[team.read("identity/entity/name/olga")["id"]])
    team.call("forge.create", name="app", admins=["admin"], readers=["ann", "@ops"])
    work = make(team.mount.base / "work", 1)
    git(work, "remote", "add", "origin", team.mount.mountpoint / "forge/app.git")
    git(work, "push", "origin", "main")
    commit(work, "first", "1")
    git(work, "push", "origin", "HEAD:refs/heads/topic")
    team.call("tracker.open_patch", name="app", source="topic")
    (work / "image").write_bytes(b"\0")
    git(work, "add", "image")
    git(work, "commit", "-m", "image")
    git(work, "push", "origin", "HEAD:refs/heads/topic")
    return work


def test_somebody_who_cannot_read_is_neither_asked_nor_named_as_a_reviewer(team, work):
    rule = {"name": "app", "protect": ["main"], "approvals": 1}
    for field in ("reviewers", "assignees"):
        refused = team.admin.submit(team.admin.get(PATCH), field, 400, **{field: "ann, olga, otto"})
        assert "otto cannot read app" in refused.text("*[@role='alert']")
    with pytest.raises(errors.InvalidArgument, match="otto cannot read app"):
        team.call("forge.set", **rule, reviewers=["otto"])

    team.call("forge.set", **rule, reviewers=["otto"], readers=["otto"])
    page = team.admin.submit(team.admin.get(PATCH), "reviewers", reviewers="otto")
    assert "(otto can approve)" in page.text("#obstacles")
    team.call("forge.set", name="app", readers=["ann", "@ops"])
    page = team.admin.get(PATCH)
    assert "otto cannot read the repository; the patch needs another reviewer" in page.text("#obstacles")
    assert page.texts("#reviewers//li") == ["otto has no access"]


def test_only_a_mention_that_reaches_somebody_is_marked(team, work):
    text = "@Ann @olga @otto @nobody-at-all"
    preview = team.admin.post(PATCH, {"preview": "body", "body": text})
    stored = team.admin.submit(team.admin.get(PATCH), "comment", body=text)
    for page in (preview, stored):
        assert page.texts("span[@class='mention']") == ["@Ann", "@olga"]


def test_the_changes_since_a_revision_have_only_its_later_commits_and_a_binary_file_no_count(team, work):
    whole = team.admin.get(f"{PATCH}/changes")
    assert len(whole.all("a[@class='subject']")) == 2
    assert whole.texts("*[@aria-label='Changed files']//li") == ["first +1 \N{MINUS SIGN}0", "image"]
    assert team.admin.get(f"{PATCH}/changes?since=1").texts("a[@class='subject']") == ["image"]


def test_a_search_reads_descriptions_and_case_tells_no_labels_apart(team, work):
    def found(query):
        return team.admin.get(f"/forge/app/-/issues?{query}").texts("a[@class='subject']")

    team.admin.post("/forge/app/-/issues/new", {"title": "Slow", "body": "A Timeout", "labels": "Bug"})
    page = team.admin.post("/forge/app/-/issues/new", {"title": "Crash", "labels": "Bug, bug"})
    assert (found("q=slow+timeout"), found("q=crash+timeout")) == (["Slow"], [])
    assert (page.texts("#labels/a"), found("label=BUG")) == (["bug"], ["Crash", "Slow"])
    assert team.admin.submit(page, "labels", labels="bug, BUG").texts("#labels/a") == ["BUG"]


def test_each_saved_setting_and_a_deletion_are_confirmed(team):
    team.call("forge.create", name="brief", admins=["admin"])
    no_branch = "Save it although no branch or tag matches refs/heads/main yet"
    for key, typed, words in (
        ("general", {"description": "Text"}, "The settings were saved."),
        ("access", {"writers": "admin"}, "The access settings were saved."),
        ("rule", {"refs": "main", "confirmed": no_branch}, "The rule was saved."),
        ("delete", {"confirmation": "brief"}, "The repository was deleted."),
    ):
        settings = team.admin.get("/forge/brief/-/settings")
        assert settings.texts("p[@role='status']") == []
        answer = button_on(settings, f"settings: {key}").press(team.admin, typed)
        assert answer.texts("p[@role='status']") == [words]
