"""An import from Gitea ends by comparing its result with the source, and names what it has left behind."""

import json

import pytest

from tests.support.control.calling import REFUSED, Aspen
from tests.support.forge.gitea_answers import TOKEN, FakeGitea, issue, written
from tests.support.forge.gits import PLAIN, commit, git, make


@pytest.fixture
def gitea(tmp_path, monkeypatch):
    for name, value in {**PLAIN, "GITEA_TOKEN": TOKEN}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "ann").mkdir()
    make(tmp_path / "ann/app.git")
    with FakeGitea(tmp_path) as server:
        server.answers |= {"/issues": [], "/issues/comments": []}
        yield server


def test_settings_follow_the_source_and_a_repository_is_closed_but_never_opened(mount, gitea):
    aspen, about = Aspen(mount.state), gitea.answers[""]

    def imported():
        said = aspen(f"forge import {gitea.url} following --gitea")
        shown = json.loads(aspen("forge show following --json"))
        return said, (shown["readers"], shown["branch"], shown["description"])

    about["private"], gitea.needs_sign_in = False, False
    assert imported()[1] == (["*"], "main", "An app")
    aspen("forge set following --description Ours")
    git(gitea.root / "ann/app.git", "branch", "-m", "trunk")
    about["description"], gitea.needs_sign_in = "Theirs", True
    said, settings = imported()
    assert settings == ([], "trunk", "Ours")
    for text in ("description 'Theirs'", "only here: refs/heads/main", "not public in Gitea, private here"):
        assert text in said
    gitea.needs_sign_in = False
    assert imported()[1] == settings


def test_a_private_source_is_not_imported_into_an_open_repository_unless_that_is_asked_for(mount, gitea):
    aspen = Aspen(mount.state)
    aspen("forge create prepared")
    line = f"forge import {gitea.url} prepared --gitea --existing"
    for more in ("", " --reader ann"):
        assert "`aspen forge set prepared --reader WHO`" in aspen(line + more, REFUSED)
    assert not git(mount.mountpoint / "forge/prepared.git", "for-each-ref")
    assert "open to everybody here" in aspen(f"{line} --reader *")
    aspen(line.removesuffix(" --existing"))
    aspen("forge set prepared --reader ann")
    assert "private here" in aspen(line)


def test_hidden_issues_fail_the_import_and_each_other_loss_is_named(mount, gitea):
    aspen, source = Aspen(mount.state), gitea.root / "ann/app.git"
    base = git(source, "rev-parse", "HEAD")
    git(source, "checkout", "-q", "--detach")
    git(source, "update-ref", "refs/pull/2/head", commit(source, "f", "new\n"))
    gitea.answers[""] |= {"open_issues_count": 1, "topics": ["a"]}
    gitea.answers |= {
        "/issues": [issue(2, "WIP: Pull", pull_request={"merged": False}, due_date="2099-01-01T00:00:00Z")],
        "/issues/2/dependencies": [{"id": 1}],
        "/issues/2/timeline": [written(9, "cy", "Too early", 2, type="dismiss_review", review_id=1)],
        "/pulls/2": {"state": "open", "draft": True, "merge_base": base, "base": {"ref": "main"}, "head": {}},
        "/pulls/2/reviews": [
            written(1, "bob", "", state="APPROVED", dismissed=True, comments_count=0, mood="good"),
            written(2, "cy", "", state="REQUEST_REVIEW", comments_count=0),
        ],
    }
    gitea.faults |= {"/hooks": [(401, {})], "/teams": [(405, {})]}
    said = aspen(line := f"forge import {gitea.url} compared --gitea --user cy=cyril", REFUSED)
    for text in (
        "missing: all issues (1 are open)",
        "due dates (1): #2",
        "dependencies (1): #2",
        "the field mood of reviews (1): #2",
        "fields of the repository: topics\n",
        "does not list for you: webhooks\n",
    ):
        assert text in said
    patch = json.loads(aspen("patch show compared 2 --json"))
    assert (patch["draft"], patch["requested_reviewers"]) == (True, ["cyril"])
    texts = [(one["author"], one["text"]) for one in patch["timeline"] if "text" in one]
    assert texts == [("cyril", "*Dismissed the approval by gitea:bob.*\n\nToo early")]
    gitea.answers["/issues"].append(issue(1, "Bug", comments=2))
    gitea.answers["/issues/comments"].append(written(1, "bob", "One", issue_url="/issues/1"))
    said = aspen(line)
    assert "compared: refs (1 of 1), issues (1 of 1), pull requests (1 of 1), comments (1 of 2)" in said
    assert "comments of #1 that it does not list (1)" in said


def test_events_behind_an_empty_page_of_the_timeline_arrive(mount, gitea):
    aspen, source = Aspen(mount.state), gitea.root / "ann/app.git"
    base = git(source, "rev-parse", "HEAD")
    git(source, "update-ref", "refs/pull/1/head", commit(source, "f", "new\n"))
    pull = {"state": "closed", "merged": False, "merge_base": base, "base": {"ref": "main"}, "head": {}}
    dismissal = written(8, "cy", "It breaks the backups", 2, type="dismiss_review", review_id=1)
    gitea.answers |= {
        "/issues": [issue(1, "Pull", pull_request={"merged": False}, state="closed")],
        "/issues/1/timeline": [None, None, dismissal, written(9, "dee", "", 3, type="close")],
        "/pulls/1": pull,
        "/pulls/1/reviews": [written(1, "bob", "", state="APPROVED", dismissed=True, comments_count=2)],
        "/pulls/1/reviews/1/comments": [written(at, "bob", "Here", path="f", position=1) for at in (2, 3)],
    }
    aspen(f"forge import {gitea.url} paged --gitea")
    shown = aspen("patch show paged 1 --json")
    assert "It breaks the backups" in shown
    assert "gitea:dee" in shown


def test_an_import_warns_of_a_name_that_the_sites_own_routes_hide(mount, gitea):
    aspen, warning = Aspen(mount.state), "note: URLs of keys/{} without /forge/ do not work here"
    assert warning.format("app") in aspen(f"forge import {gitea.url} keys/app.git --gitea")
    assert warning.format("plain") in aspen(f"forge import {gitea.root}/ann/app.git keys/plain")
    assert "URLs" not in aspen(f"forge import {gitea.url} keyring/app --gitea")
    assert "URLs" not in aspen(f"forge import {gitea.root}/ann/app.git keyring/plain")


def test_review_comments_are_compared_until_all_have_arrived(mount, gitea):
    aspen, source = Aspen(mount.state), gitea.root / "ann/app.git"
    base = git(source, "rev-parse", "HEAD")
    git(source, "update-ref", "refs/pull/1/head", commit(source, "f", "new\n"))
    pull = {"state": "closed", "merged": False, "merge_base": base, "base": {"ref": "main"}, "head": {}}
    gitea.answers |= {
        "/issues": [issue(1, "Pull", pull_request={"merged": False}, state="closed")],
        "/issues/1/timeline": [],
        "/pulls/1": pull,
        "/pulls/1/reviews": [written(1, "bob", "See below", state="COMMENT", comments_count=2)],
        "/pulls/1/reviews/1/comments": (on_lines := [written(2, "bob", "One", path="f", position=1)]),
    }
    said = aspen(line := f"forge import {gitea.url} reviewed --gitea")
    assert "review comments (2 of 3)" in said
    assert "review comments of #1 that it does not list (1)" in said
    on_lines.append(written(3, "bob", "Two", path="f", position=1))
    assert "review comments (3 of 3)" in aspen(line)


def test_what_the_source_has_deleted_is_named_and_is_pruned_unless_it_was_changed_here(mount, gitea):
    aspen, source, top = Aspen(mount.state), gitea.root / "ann/app.git", mount.mountpoint / "forge/pruned"
    comments = [written(number, "bob", f"text {number}", issue_url="/issues/1") for number in (1, 2, 3)]
    gitea.answers |= {
        "/issues": [issue(1, "Bug", comments=3), issue(2, "Spam")],
        "/issues/comments": comments,
    }
    for branch in ("gone", "ours"):
        git(source, "branch", branch)
    aspen(line := f"forge import {gitea.url} pruned --gitea")

    def state():
        texts = [path.read_text().strip() for path in sorted((top / "issues/1/comments").iterdir())]
        return texts, (top / "issues/2").exists(), sorted(path.name for path in (top / "branches").iterdir())

    next((top / "issues/1/comments").glob("0002-*")).write_text("edited")
    commit(work := make(gitea.root / "work", 0), "f", "ours")
    git(work, "push", "-f", f"{top}.git", "main:ours")
    before = state()
    git(source, "branch", "-d", "gone", "ours")
    del comments[:2], gitea.answers["/issues"][1]
    for _ in range(2):
        said = aspen(line)
        assert "comments of #1 stay here, but Gitea no longer lists them: 1, 2; --prune" in said
        assert (state(), "no longer lists them: #2; --prune" in said) == (before, True)
    assert "1, 2; Gitea may be hiding them" in aspen(f"{line} --prune")  # it still counts three
    gitea.answers["/issues"][0]["comments"] = 1
    assert "2; they were changed locally" in aspen(f"{line} --prune")
    assert state() == (["", "edited", "text 3"], False, ["main", "ours"])
