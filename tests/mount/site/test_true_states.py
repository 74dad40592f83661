"""Each state that a page shows is true, and each of its links and commands leads somewhere."""

import json
from urllib.parse import urljoin

import pytest

from aspenfs.features.access.core.logins.challenge import Challenge
from tests.mount.site.team import PASSWORD
from tests.support.control.calling import Aspen
from tests.support.forge.gits import commit, git, make
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for
from tests.support.web.browser import chromium

SMALL_LOG = True
PICTURE = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"/>'


@pytest.fixture(scope="module")
def browser(shared_team):
    with chromium() as started:
        started.sign_in(shared_team.url, shared_team.admin.token)
        yield started


@pytest.fixture
def aspen(team):
    return Aspen(team.mount.state)


def repository(team, name):
    """Returns the work tree of a new repository, in which `admin` may write."""
    team.mount.aspen("forge", "create", name, "--writer", "admin")
    work = make(team.mount.base / name, 0)
    git(work, "remote", "add", "origin", str(team.mount.mountpoint / f"forge/{name}.git"))
    commit(work, "plan.svg", PICTURE)
    git(work, "push", "origin", "main")
    return work


def follow_all_links(visitor, page, path="main//a"):
    addresses = {urljoin(page.response.url, link.attrib["href"]) for link in page.all(path)}
    assert addresses
    for address in addresses:
        visitor.get(address)


def test_a_list_calls_no_patch_ready_since_it_may_have_conflicts(team, aspen):
    work = repository(team, "conflict")
    for branch in ("topic", "main"):
        git(work, "checkout", "--detach", "main")
        commit(work, "file", branch)
        git(work, "push", "origin", f"HEAD:refs/heads/{branch}")
    team.admin.post("/forge/conflict/-/patches/new?source=topic", {"title": "Topic"})
    aspen("review approve conflict 1")
    git(work, "checkout", "--detach", "main")
    commit(work, "file", "third")
    git(work, "push", "origin", "HEAD:refs/for/main")
    team.admin.submit(team.admin.get("/forge/conflict/-/patches/2"), "approve")
    assert "Merging is blocked" in team.admin.get("/forge/conflict/-/patches/1").text("#merge")
    for text, fact in (
        (team.admin.get("/").text("#waiting"), "approved"),
        (team.admin.get("/waiting").text("#ready"), "1 approval"),
        (aspen("review waiting"), "passed"),
    ):
        assert ("conflict" in text, fact in text, "ready" in text) == (True, True, False), text
    assert [one["reason"] for one in json.loads(aspen("review waiting --json"))] == ["ready"]
    aspen("review comment conflict 1 file:1 -m Why")  # which blocks no merge
    assert team.admin.get("/").texts("#waiting//li/span")[1::2] == ["1 open thread"]


def test_no_page_links_to_a_deleted_branch_or_a_later_path(team, aspen):
    work = repository(team, "merged")
    git(work, "mv", "plan.svg", "moved.svg")
    git(work, "commit", "-m", "Move the plan")
    for branch in ("fix/one", "two", "three"):
        git(work, "push", "origin", f"HEAD:refs/heads/{branch}")
    patch = team.admin.post("/forge/merged/-/patches/new?source=fix/one", {"title": "Move"})
    assert "fix/one" in patch.texts("main/p/a")
    merged = team.admin.submit(patch, "merge", delete_branch="on")
    assert "from fix/one (deleted) for main " in merged.text()
    follow_all_links(team.admin, merged)
    git(work, "push", "--atomic", "origin", ":two", ":three")
    follow_all_links(team.admin, team.admin.get("/"), "#activity//a")
    missing = team.admin.get("/forge/merged/-/tree/refs/heads/fix/one", 404)
    assert "'refs/heads/fix/one' does not begin with a branch" in missing.text()

    log = team.admin.get("/forge/merged/-/log/main/moved.svg")
    assert log.texts("main//li/span") == ["as plan.svg"]
    follow_all_links(team.admin, log, "main/div/ul//a")


def test_an_issue_shows_files_of_its_repository_and_is_found_by_its_number(team, browser):
    repository(team, "issues")
    for title in ("First", "Second"):
        team.admin.post(
            "/forge/issues/-/issues/new", {"title": title, "body": "[Plan](plan.svg) ![](plan.svg)"}
        )
    team.admin.submit(team.admin.get("/forge/issues/-/issues/1"), "close")
    browser.open(f"{team.url}/forge/issues/-/issues?q=%231")
    browser.follow("Show all issues")
    assert ("First" in browser.text(".rows"), "Second" in browser.text(".rows")) == (True, False)
    browser.follow("First")
    assert browser.evaluate("document.querySelector('#description img').naturalWidth") == 9
    browser.follow("Plan")
    assert browser.text("h1").endswith("plan.svg")
    nothing = team.admin.get("/forge/issues/-/issues?q=third&state=all")
    assert "Second" in team.admin.get(nothing.link("Remove the filters")).text()


def test_people_calls_active_only_those_who_can_sign_in(team, aspen):
    def status(name):
        return team.admin.get(f"/people?q={name}").text("td[@data-label='Status']")

    team.admin.post("/people", {"name": "kim"})
    assert status("kim").startswith("invited")
    aspen("account invite kim --withdraw")
    assert status("kim") == "no password"
    team.log_in("kim")
    assert status("kim") == "active"
    team.write("identity/entity", name="nobody")
    assert status("nobody") == "no login"


def test_an_expired_certificate_is_listed_until_it_is_replaced(team):
    def listed():
        return team.admin.get("/cluster").text("#certificates")

    team.write("pki/root/generate/internal", common_name="CA", key_type="ec", ttl="1000h")
    team.write("pki/roles/r", allow_any_name=True, key_type="ec")
    team.write("pki/issue/r", common_name="web", ttl="1s")
    assert wait_for(lambda: "has expired at" in listed())
    # When this one has expired too, the first has done so in an earlier second.
    team.write("pki/issue/r", common_name="later", ttl="2s")
    assert wait_for(lambda: listed().count("has expired at") == 2)
    team.write("pki/issue/r", common_name="web", ttl="99h")
    assert ("web" in listed(), "later" in listed()) == (False, True)


def test_an_old_version_of_a_secret_is_marked_and_a_lone_node_is_not_named(team):
    for value in ("old", "new"):
        team.write("secret/data/db", data={"password": value})
    old = team.admin.get("/secrets/secret/db?version=1")
    assert "Version 1 is outdated" in old.text("#outdated")
    for address in (old.link("the newest version"), "/secrets/secret/db?version=2"):
        assert not team.admin.get(address).all("#outdated")
    team.admin.api("GET", "/v1/secret/data/db")
    reads = team.admin.get("/secrets/secret/db?tab=access").text("#reads")
    assert ("from 127.0.0.1" in reads, " on from" in reads) == (True, False)


def test_a_queue_shows_its_delayed_and_failing_jobs_on_a_phone(team, browser):
    team.sh(
        "aspen topic create jobs --queue && aspen topic group create jobs mail --max-deliveries 1\n"
        "aspen topic publish jobs fails\n"
        "aspen topic consume jobs --group mail --burst --exec false || true\n"
        "aspen topic publish jobs later --delay 1h"
    )
    page = team.admin.get("/topics/jobs/mail")
    assert page.text("#waiting") == "1"
    follow_all_links(team.admin, page)
    follow_all_links(narrow := team.person({"topics/jobs": "read"}), narrow.get("/topics/jobs/mail"))
    assert team.sh("\n".join(page.texts("main/p/code"))).split()[-3:] == ["fails", "redriven:", "1"]
    browser.emulate(375)
    for address in ("/topics", "/topics/jobs", "/topics/jobs/mail"):
        browser.open(team.url + address)
        edges = browser.evaluate(
            "[...document.querySelectorAll('td')].map(td => td.getBoundingClientRect().right)"
        )
        assert max(edges) <= 375, address
    browser.emulate(1280)


def test_an_expired_step_for_the_second_factor_leads_to_the_password(team, aspen):
    aspen("account add lee --password-file -", stdin=PASSWORD)
    aspen("account second-factor require")
    lee = Visitor(team.url)
    step = lee.submit(lee.get("/cluster", 401), "Sign in", username="lee", password=PASSWORD)
    aspen("account second-factor require --off")
    expired = Challenge.parse(step.form("Turn on")[1]["password_proof"])._replace(end_s=1)
    again = lee.submit(step, "Turn on", 401, password_proof=expired.id, one_time_password="123456")
    assert "start again with your password" in again.text()
    signed_in = lee.submit(again, "Sign in", username="lee", password=PASSWORD)
    assert signed_in.response.url == f"{team.url}/cluster"


@pytest.mark.parametrize("host", ["[::1", "a]", "localhost:x"])
def test_a_malformed_host_is_refused(team, host):
    headers = {"host": host, "authorization": f"Bearer {team.admin.token}"}
    assert "the header Host" in Visitor(team.url).get("/account", 400, headers=headers).text()
