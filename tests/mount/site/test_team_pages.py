"""What a team sees at a glance: the start page, a patch's story, git's acts in the audit, and Copy."""

import pytest

from aspenfs.features.forge.core.activity import NOTED_MAX
from aspenfs.features.forge.web.pages.start import EXAMINED_MAX
from tests.mount.site.team import MARKUP
from tests.support.mount.visitors import Visitor
from tests.support.waiting import DEADLINE_S, wait_for
from tests.support.web.browser import chromium

SMALL_LOG = True
FORGE = {"forge/*": "read update", "forge-account": "read"}
PATCH = "/forge/app/-/patches/1"


def git(team, person, work, script):
    """Runs a script in a clone of `app`, as a person over HTTP."""
    url = team.url.replace("//", f"//x:{person.token}@") + "/forge/app.git"
    team.sh(f"""
        [ -d {work} ] || git clone -q {url} {work}
        cd {work}
        git config user.name {person.name}
        git config user.email {person.name}@example.org
        commit() {{ echo "$1" > "$1"; git add .; git commit -qm "$2"; }}
        {script}
    """)


@pytest.fixture(scope="module")
def first_visit(shared_team):
    return shared_team.admin.get("/")


@pytest.fixture(scope="module")
def people(shared_team, first_visit, tmp_path_factory):
    """Ann has opened a patch, revised it, and mentioned Cy. Bob has approved it."""
    team = shared_team
    ann, bob, cy = (team.person(FORGE, name) for name in ("ann.lee", "bob", "cy"))
    team.sh("aspen forge create app --writer ann.lee --writer bob --writer cy")
    team.sh("aspen forge create hidden --writer bob --reader bob")
    script = """
        git checkout -qb main; commit base Begin; git push -q origin main
        git checkout -qb topic; commit a '<i id=leak>First'; commit b Second; git push -q origin topic
    """
    work = tmp_path_factory.mktemp("team") / "app"
    git(team, ann, work, script)
    ann.post("/forge/app/-/patches/new?source=topic", {"title": MARKUP, "body": "For @Cy, not `@bob`."})
    git(team, ann, work, "commit c Third; git push -q origin topic")
    bob.submit(bob.get(PATCH), "approve")
    bob.post("/forge/hidden/-/issues/new", {"title": "Unseen, for @cy"})
    return ann, bob, cy


def test_the_first_steps_are_for_the_administrator_of_a_new_cluster(team, first_visit, people, tmp_path):
    assert first_visit.text("#health") == "healthy"
    assert len(first_visit.all("#first-steps//li")) == 4
    assert "done" not in first_visit.texts("#first-steps//span")
    assert team.admin.get("/").texts("#first-steps//span") == ["done", "done"]
    page = people[0].get("/")
    assert (page.all("#first-steps"), page.all("#cluster")) == ([], [])
    assert Visitor(team.url).get("/").response.url.endswith("/forge")


def test_the_start_page_has_what_waits_and_what_has_happened_in_readable_repositories(team, people):
    _, bob, cy = people
    page = Visitor(team.url).submit(Visitor(team.url).get("/sign-in"), "Sign in", token=cy.token)
    assert page.response.url == f"{team.url}/"
    assert page.texts("#waiting//li//a") == [MARKUP]
    assert page.texts("#repositories//strong") == ["app"]
    assert [row.partition(" app ")[0] for row in page.texts("#activity//li")] == [
        f"bob approved {MARKUP}",
        "ann.lee pushed to the branch topic",
        "ann.lee created the branch main",
    ]
    assert not [word for word in ("forge/hidden", "Unseen", "leak>First") if word in page.response.text]
    assert not page.all("#leak")
    assert cy.get(page.link("topic")).text().count("Third") == 1
    assert bob.get("/").texts("#repositories//strong") == ["hidden", "app"]


def test_a_patch_shows_its_commits_reviewers_and_mentions(team, people):
    _, bob, cy = people
    page = cy.get(PATCH)
    assert page.texts("#revision-1//a[@class='summary']") == ["<i id=leak>First", "Second"]
    assert page.texts("#revision-2//a[@class='summary']") == ["Third"]
    assert page.texts("*[@aria-label='Patch']/a") == ["Conversation", "Changes 3"]
    assert page.texts("#reviewers//li") == ["bob approved"]
    assert page.all("#description/header/span")[0].get("data-initials") == "AL"
    assert page.texts("button[@value='merge']") == ["Merge"]
    assert page.texts("span[@class='mention own']") == ["@Cy"]
    assert bob.get(PATCH).texts("span[@class='mention']") == ["@Cy"]
    assert not page.all("#leak")


def test_the_audit_words_git_and_leaves_out_views_until_asked(team, people, tmp_path):
    ann, bob, cy = people
    git(team, cy, tmp_path / "app", "git tag v1 origin/main; git push -q origin v1; git push -q origin :v1")
    bob.submit(bob.get(PATCH), "merge")
    assert ann.request("GET", "/people").status == 403
    for _ in range(30):  # their records would fill a page
        team.admin.get("/audit?views=on&until=2001-01-01")
    for address in ("/people", "/groups", "/cluster", "/"):
        team.admin.get(address)
    page = team.admin.get("/audit")
    rows = page.texts("li/details/summary")
    assert rows[0] == "tried to list the people not allowed", rows
    for words in ("merged a patch as ", "deleted the tag v1 in", " to the new tag v1 in", "cloned, fetched"):
        assert [row for row in rows if words in row and "forge/app" in row], rows
    assert not [row for row in rows if "refs=" in row or "git." in row or "audit trail" in row]
    assert "listed the people" in team.admin.get(page.link("Show them")).texts("li/details/summary")


def test_copy_puts_a_link_and_the_folded_installing_line_into_the_clipboard(team):
    def copied(name):
        browser.click(f".copier button[value={name}]")
        assert wait_for(lambda: browser.text(f"[value={name}] + span") == "Copied.", DEADLINE_S)
        text = browser.evaluate("navigator.clipboard.readText()")
        assert text == browser.evaluate(f"document.getElementById('{name}').textContent")
        return text

    with chromium() as browser:
        browser.allow_clipboard()
        browser.add_headers({"x-forwarded-proto": "https"})  # without HTTPS there is no installing line
        browser.sign_in(team.url, team.admin.token)
        browser.follow_administration("People")
        browser.click("#invite summary")
        browser.type("#invite [name=name]", "kim")
        with browser.next_page():
            browser.click("#invite .primary")
        assert "/invitation#" in copied("link")
        assert "python3" in copied("install")
        assert "python3" not in browser.text("main")
        browser.sign_in(team.url, team.log_in("kim").token)  # the administrator's token is no login
        browser.open(f"{team.url}/account")
        assert "python3" in copied("install")
        margin = browser.evaluate("getComputedStyle(document.querySelector('#command p')).marginTop")
        assert margin == "0px", "the box has its own padding"


def test_a_large_cluster_is_examined_in_part_and_policies_lead_to_a_repository(team):
    guest = team.person({"forge/zoo": "read"}, "guest")
    team.sh("aspen forge create zoo --reader guest --reader admin")
    team.admin.post("/forge/zoo/-/issues/new", {"title": "For @guest"})
    for number in range(max(EXAMINED_MAX, NOTED_MAX) + 1):
        team.call("forge.create", name=f"many/{number}")
        team.admin.post(f"/forge/many/{number}/-/issues/new", {"title": "One"})
    page = guest.get("/")
    assert (page.texts("#repositories//strong"), page.texts("#waiting//li//a")) == (["zoo"], ["For @guest"])
    assert "More may wait" in page.text("#waiting")
    assert len(team.admin.get("/").all("#repositories//li")) == 10


def test_the_filters_of_changes_take_what_the_list_shows(team):
    team.sh("aspen kv put filtered value")
    page = team.admin.get("/changes?path=kv/filtered")
    day, writer = page.text("#changes/li/span/time").split()[0], page.text("#changes/li/strong")
    assert " on " in writer
    for wanted in ({"by": writer}, {"since": day, "until": day}, {"until": day}):
        assert "kv/filtered" in team.admin.get("/changes", params=wanted).text("#changes")
    assert "No changes" in team.admin.get("/changes?until=2020-01-31").text()
    assert "kv/filtered" in team.sh(f"TZ=UTC aspen changes --until {day} --by '{writer}'")
