"""Writing a review in Chromium: drafts, previews, and the way through a long diff."""

import itertools
import json

import pytest

from tests.mount.site.team import MARKUP
from tests.support.forge.gits import commit, git, make
from tests.support.waiting import wait_for
from tests.support.web.browser import ENTER, chromium

SMALL_LOG = True
FORGE = {"forge/*": "read update"}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def ann(shared_team):
    return shared_team.person(FORGE, "ann")


@pytest.fixture(scope="module")
def browser(shared_team, ann):
    shared_team.mount.extend()
    with chromium() as started:
        started.sign_in(shared_team.url, ann.token)
        yield started


def create(team, ann):
    """Returns the name of a new repository with Ann's issue 1, and the address of that issue."""
    name = f"r{next(_numbers)}"
    team.call("forge.create", name=name, writers=["ann"])
    ann.post(f"/forge/{name}/-/issues/new", {"title": "Broken", "body": "Since today.", "labels": "bug, ui"})
    return name, f"/forge/{name}/-/issues/1"


def propose(team, name):
    """Opens patch 2 from the branch `topic`, with three long files. Its commit closes issue 1."""
    work = make(team.mount.base / name, 1)
    bare = team.mount.mountpoint / f"forge/{name}.git"
    git(work, "push", bare, "main")
    (work / "src").mkdir()
    for path in ("a.py", "src/b.py", "src/c.py"):
        commit(work, path, "line\n" * 100)
    git(work, "commit", "--allow-empty", "-m", "Fixes #1")
    git(work, "push", bare, "HEAD:refs/heads/topic", "main:refs/heads/other")
    team.call("tracker.open_patch", name=name, source="topic", title="Mend")
    return f"/forge/{name}/-/patches/2"


def until(browser, expression):
    assert wait_for(lambda: browser.evaluate(f"Boolean({expression})")), (expression, browser.text())


def texts(browser):
    """Returns what the page's visible boxes hold, once its script has restored them."""
    until(browser, "document.getElementById('writing').dataset.ready")
    boxes = "[...document.querySelectorAll('textarea')].filter(box => box.checkVisibility())"
    return [text for text in browser.evaluate(f"{boxes}.map(box => box.value)") if text]


def top_of(browser, selector):
    return browser.evaluate(f"Math.round(document.querySelector('{selector}').getBoundingClientRect().top)")


def press(browser, selector):
    with browser.next_page():
        browser.type(selector, ENTER)


def test_an_issue_shows_its_patch_and_coloured_labels_and_a_branch_links_to_its_patch(team, ann):
    name, issue = create(team, ann)
    assert ann.get(issue).all("#closing") == []
    patch = propose(team, name)
    page = ann.get(issue)
    assert page.link("Mend #2") == team.url + patch
    assert len({label.get("class") for label in page.all("#labels/a")}) == 2
    branches = ann.get(f"/forge/{name}/-/branches")
    assert branches.link("Patch #2") == team.url + patch
    assert (branches.text().count("New patch"), branches.link("New patch")[-6:]) == (1, "=other")


def test_the_link_of_a_thread_is_not_covered_by_its_comment(team, ann, browser):
    name, _ = create(team, ann)
    patch = propose(team, name)
    team.call("forge.set", name=name, admins=["root", "ann"])  # who may edit the comment
    team.call("tracker.open_thread", name=name, number=2, position="a.py:3", text="Why?")
    browser.open(team.url + patch)
    link, edit = (f"document.querySelector('.thread {part}')" for part in (".aside", ".edit summary"))
    assert browser.evaluate(f"{link}.getBoundingClientRect().right < {edit}.getBoundingClientRect().left")
    browser.follow("In the diff")


def test_a_preview_needs_no_script_and_stores_nothing(team, ann):
    _, issue = create(team, ann)
    address, fields = ann.get(issue).form("comment")
    del fields["action"]
    page = ann.post(address, fields | {"preview": "body", "body": f"*Really* {MARKUP}"})
    assert (page.text("#preview//em"), page.all("#leak")) == ("Really", [])
    assert ann.get(issue).all("#comment-1") == []


def test_a_draft_lasts_until_it_is_stored(team, ann, browser):
    name, issue = create(team, ann)
    text = "Très *bien*\n\nthanks"
    browser.open(team.url + issue)
    browser.type("#reply textarea", text)
    browser.click("#reply .switch button:last-child")
    until(browser, "document.querySelector('#reply .preview em')?.checkVisibility()")
    browser.reload()
    assert texts(browser) == [text]
    browser.click("#labels summary")
    press(browser, "#labels [name=labels]")
    assert texts(browser) == [text]
    browser.follow("Issues")
    browser.follow("Broken")
    assert texts(browser) == [text]

    team.call("forge.set", name=name, readers=["nobody"], writers=["nobody"])
    browser.follow("Comment")
    assert "Broken" not in browser.text()
    team.call("forge.set", name=name, writers=["ann"])
    browser.open(team.url + issue)
    assert texts(browser) == [text]
    browser.follow("Comment")
    assert (browser.text("#comment-1 em"), texts(browser)) == ("bien", [])
    browser.type("#reply textarea", text)  # the same text is a new draft
    browser.reload()
    assert texts(browser) == [text]


def test_a_tab_neither_erases_nor_sends_what_another_tab_has_changed(team, ann, browser):
    _, issue = create(team, ann)
    browser.open(team.url + issue)
    assert texts(browser) == []
    browser.type("#reply textarea", "Here")
    with browser.other_tab(team.url + issue):
        assert texts(browser) == ["Here"]
        browser.type("#reply textarea", " and there")
    assert wait_for(lambda: texts(browser) == ["Here and there"])
    with browser.other_tab(team.url + issue):
        assert texts(browser) == ["Here and there"]
        browser.follow("Comment")
        assert texts(browser) == []
    assert wait_for(lambda: texts(browser) == [])


@pytest.mark.parametrize(("filed", "kept"), [("Second", "First"), ("First, and more", None)])
def test_a_tab_keeps_its_new_issue_unless_another_tab_has_filed_that_text(team, ann, browser, filed, kept):
    name, _ = create(team, ann)
    address = f"{team.url}/forge/{name}/-/issues/new"
    browser.open(address)
    assert texts(browser) == []
    browser.evaluate("addEventListener('storage', (event) => window.isFiled = !event.newValue)")
    browser.type("textarea", "First")
    with browser.other_tab(address):
        assert texts(browser) == ["First"]
        browser.evaluate("document.querySelector('textarea').value = ''")
        browser.type("textarea", filed)
        browser.type("[name=title]", "Title")
        browser.follow("Open issue")
    until(browser, "window.isFiled")
    assert texts(browser) == ["First"]
    browser.reload()
    assert texts(browser) == ([kept] if kept else [])


def test_the_draft_of_an_edit_overwrites_no_later_edit_unseen(team, ann, browser):
    name, issue = create(team, ann)
    browser.open(team.url + issue)
    assert 0 < top_of(browser, "#description summary") - top_of(browser, "#description header") < 20
    browser.click("#description summary")
    browser.type("#description textarea", " Mine.")
    team.call("tracker.edit", name=name, number=1, body="Theirs.")
    browser.reload()
    assert texts(browser) == ["Since today. Mine."]
    browser.follow("Save")
    assert "Theirs." in browser.text("[role=alert]")
    browser.follow("Save")
    assert (browser.text("#description > .prose"), texts(browser)) == ("Since today. Mine.", [])


def test_a_long_diff_keeps_its_navigation_its_place_its_folds_and_its_drafts(team, ann, browser):
    name, _ = create(team, ann)
    patch = team.url + propose(team, name)
    browser.emulate(1440)
    browser.open(f"{patch}/changes")
    browser.click("#F1 > summary strong")
    for line in (60, 50):
        browser.evaluate(f"document.getElementById('F2R{line}').scrollIntoView()")
        browser.type(f"#F2R{line} .ask", ENTER)
        until(browser, f"document.activeElement.matches('#F2R{line} + tr textarea')")
        browser.type(f"#F2R{line} + tr textarea", f"Line {line}")
    for selector in ("#F2 > summary", ".changed-files .finish", ".changed-files li:last-child"):
        assert 0 <= top_of(browser, selector) < 300, selector
    listed = [line for line in browser.text(".changed-files ul").splitlines() if not line.startswith("+")]
    assert listed == ["a.py", "src/", "b.py", "c.py"]
    # The event of a scroll comes only with the next frame.
    until(browser, "document.querySelector('.changed-files [aria-current] .grow')?.innerText == 'b.py'")
    assert browser.text(".changed-files .finish") == "Finish review (2 unsent)"
    place = top_of(browser, "#F2R50")
    press(browser, "#F2R50 + tr [name=action]")
    assert texts(browser) == ["Line 60"]
    assert abs(top_of(browser, "#F2R50") - place) <= 1
    assert "Line 50" in browser.text("#F2R50 + tr .thread")

    browser.follow("Side by side")
    assert texts(browser) == ["Line 60"]
    assert browser.evaluate("[...document.querySelectorAll('.file')].map(file => file.open)") == [0, 1, 1]
    assert browser.evaluate("document.querySelector('tr:has(#F2R60) + tr textarea').value") == "Line 60"
    browser.follow("Conversation")
    assert (texts(browser), browser.count_tabs()) == (["Line 60"], 1)
    assert "b.py:60 in revision 1" in browser.text("#unplaced")
    browser.follow("Approve")
    threads = json.loads(team.mount.aspen("review", "threads", name, "2", "--json"))
    assert [(one["origin"]["line"], one["comments"][0]["text"]) for one in threads] == [
        (50, "Line 50"),
        (60, "Line 60"),
    ]
    assert texts(browser) == []


def value_of(browser, name):
    texts(browser)
    return browser.evaluate(f"document.querySelector('[name={name}]').value")


def test_a_draft_and_its_form_stay_with_their_repository_when_a_namesake_takes_its_name(team, ann, browser):
    name, issue = create(team, ann)
    browser.open(team.url + issue)
    browser.type("#reply textarea", "Private")
    team.call("forge.rename", name=name, new_name=f"{name}-old")
    team.call("forge.create", name=name, writers=["ann"])
    ann.post(f"/forge/{name}/-/issues/new", {"title": "Public"})
    browser.follow("Comment")
    assert f"is now called {name}-old" in browser.text("[role=alert]")
    assert browser.text("textarea") == "Private"
    browser.open(team.url + issue)
    assert (texts(browser), "Private" in browser.text(".timeline")) == ([], False)
    browser.open(f"{team.url}/forge/{name}-old/-/issues/1")
    assert texts(browser) == ["Private"]


def test_a_draft_of_release_0_11_comes_back(team, ann, browser):
    _, issue = create(team, ann)
    browser.open(team.url + issue)
    key, draft = f"draft\nann\n{issue}\nbody", json.dumps({"text": "Old", "shown": "", "isSent": False})
    browser.evaluate(f"localStorage.setItem({json.dumps(key)}, {json.dumps(draft)})")
    browser.reload()
    assert texts(browser) == ["Old"]


def test_a_send_that_fails_keeps_a_draft_that_equals_an_earlier_text(team, ann, browser):
    name, issue = create(team, ann)
    ann.post(issue, {"action": "comment", "body": "Thanks"})
    new_issue = f"{team.url}/forge/{name}/-/issues/new"
    for address, field, text, button in (
        (team.url + issue, "#reply textarea", "Thanks", "Comment"),
        (new_issue, "[name=title]", "Broken", "Open issue"),
    ):
        browser.open(address)
        browser.type(field, text)
        with browser.offline():
            browser.follow(button)
    browser.open(team.url + issue)
    assert texts(browser) == ["Thanks"]
    browser.open(new_issue)
    assert value_of(browser, "title") == "Broken"


def test_labels_outlast_a_reload_until_they_are_stored(team, ann, browser):
    name, _ = create(team, ann)
    new_issue = f"{team.url}/forge/{name}/-/issues/new"
    browser.open(new_issue)
    browser.type("[name=title]", "Slow")
    browser.type("[name=labels]", "ui,Bug")
    browser.reload()
    assert value_of(browser, "labels") == "ui,Bug"
    browser.follow("Open issue")
    browser.click("#labels summary")
    browser.type("#labels [name=labels]", ",docs")
    browser.reload()
    assert value_of(browser, "labels") == "Bug, ui,docs"
    press(browser, "#labels [name=labels]")
    assert value_of(browser, "labels") == "Bug, docs, ui"
    browser.open(new_issue)
    assert (value_of(browser, "title"), value_of(browser, "labels")) == ("", "")


def test_the_choices_for_a_merge_outlast_a_reload_a_comment_and_a_refusal(team, ann, browser):
    def choices():
        is_ticked = "document.querySelector('[name=delete_branch]').checked"
        return texts(browser), value_of(browser, "method"), browser.evaluate(is_ticked)

    name, _ = create(team, ann)
    browser.open(team.url + propose(team, name))
    browser.type("[name=method]", "Squash")
    browser.click("[name=delete_branch]")
    browser.click("#merge summary")
    browser.type("#merge textarea", "My message")
    browser.reload()
    assert choices() == (["My message"], "squash", True)
    browser.type("#reply textarea", "My message")
    browser.follow("Comment")
    assert choices() == (["My message"], "squash", True)
    team.call("tracker.edit", name=name, number=2, draft=True)
    browser.follow("Merge")
    assert "draft" in browser.text("[role=alert]")
    assert choices() == (["My message"], "squash", True)

    team.call("tracker.edit", name=name, number=2, draft=False)
    browser.reload()
    git(team.mount.base / name, "commit", "--allow-empty", "-m", "Later")
    git(team.mount.base / name, "push", team.mount.mountpoint / f"forge/{name}.git", "HEAD:refs/heads/topic")
    browser.follow("Merge")
    assert "revision 2 was pushed" in browser.text("[role=alert]").lower()
    browser.follow("Merge")
    assert (texts(browser), "Merged into main" in browser.text("#merge")) == ([], True)
    assert "method" not in browser.evaluate("Object.keys(localStorage).join()")


def test_a_comment_that_is_sent_from_the_diff_leaves_its_box(team, ann, browser):
    name, _ = create(team, ann)
    browser.open(f"{team.url}{propose(team, name)}/changes?path=a.py&side=new&line=1")
    browser.type(".unsent textarea", "On a line")
    browser.type("#reply textarea", "On the whole")
    browser.follow("Close patch")
    assert texts(browser) == ["On a line"]


def test_drafts_are_kept_from_the_next_person_and_end_with_the_sign_out(team, ann, browser):
    name, _ = create(team, ann)
    address = f"{team.url}/forge/{name}/-/issues/new"
    browser.open(address)
    browser.type("textarea", "Private")
    browser.sign_in(team.url, team.admin.token)  # as after a session that has expired
    browser.open(address)
    assert (texts(browser), browser.evaluate("localStorage.length")) == ([], 0)
    browser.type("textarea", "Private")
    assert browser.evaluate("localStorage.length") == 1
    browser.follow("Sign out")
    until(browser, "localStorage.length == 0")  # another process of the browser clears it
    browser.sign_in(team.url, ann.token)
