"""The pages of secrets, keys, groups, topics and changes act on what they show, and lose no typed text."""

import json
import time

import pytest

from tests.mount.site.team import PASSWORD
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for
from tests.support.web.browser import chromium

SMALL_LOG = True
# WebDriver accepts the browser's own question unseen, so this finds out whether the page would ask it.
ASKS = "!dispatchEvent(new Event('beforeunload', {cancelable: true}))"


@pytest.fixture(scope="module")
def browser(shared_team):
    with chromium() as started:
        started.allow_clipboard()
        started.sign_in(shared_team.url, shared_team.admin.token)
        yield started


def audit_rows(team, name):
    return team.admin.get("/audit", params={"q": name}).texts("li/details/summary")


def test_no_button_gives_another_version_than_its_page_shows(team, browser):
    team.write("secret/data/moving", data={"a": "one"})
    page = team.admin.get("/secrets/secret/moving")
    browser.open(f"{team.url}/secrets/secret/moving")
    browser.evaluate("navigator.clipboard.writeText('earlier')")
    team.write("secret/data/moving", data={"a": "hunter2"})
    for button in ('download:"a"', 'reveal:"a"', "reveal", "edit"):
        assert "hunter2" not in team.admin.submit(page, button, 409).response.text
    browser.click(".copy")
    browser.wait_for_words("Nothing was copied: this secret has changed")
    assert browser.evaluate("navigator.clipboard.readText()") == "earlier"
    browser.open(f"{team.url}/secrets/secret/moving?version=1")
    browser.click(".copy")
    assert wait_for(lambda: browser.evaluate("navigator.clipboard.readText()") == "one")


@pytest.mark.parametrize("address", ["/keys/typed", "/secrets/secret/typed?tab=paste"])
def test_an_editor_asks_before_its_text_is_lost_and_stores_none(team, browser, address):
    browser.open(team.url + address)
    assert not browser.evaluate(ASKS)
    browser.type("#editor textarea", "A=1")
    assert browser.evaluate(ASKS)
    assert browser.evaluate("localStorage.length + sessionStorage.length") == 0
    browser.evaluate("addEventListener('beforeunload', event => { window.name = event.defaultPrevented; })")
    with browser.next_page():
        browser.click("#editor .primary")
    assert "Saved." in browser.text()
    assert browser.evaluate("window.name") == "false"


def test_changing_only_the_kind_converts_a_hidden_value(team, browser):
    team.write("secret/data/kinds", data={"a": "5432", "b": [1], "c": "7", "d": "hunter2"})
    page = team.admin.get("/secrets/secret/kinds?tab=edit")
    assert "hunter2" not in team.admin.submit(page, "save", 400, **{"kind.3": "json"}).response.text
    browser.open(f"{team.url}/secrets/secret/kinds?tab=edit")
    browser.click("[name='kind.0'] [value=json]")
    browser.click("[name='kind.1'] [value=text]")
    with browser.next_page():
        browser.click("#editor .primary")
    assert team.read("secret/data/kinds")["data"] == {"a": 5432, "b": "[1]", "c": "7", "d": "hunter2"}


def test_an_undelete_stays_at_its_version_and_an_erased_secret_advises_none(team):
    for value in "12":
        team.write("secret/data/gone", data={"a": value})
    team.write("secret/delete/gone", versions=[1])
    page = team.admin.submit(team.admin.get("/secrets/secret/gone?version=1"), "undelete")
    assert "Version 1 is outdated" in page.text()
    editor = team.admin.get("/secrets/secret/gone?tab=edit")
    team.call("secrets.request", operation="delete", path="secret/metadata/gone", data={})
    refusal = team.admin.submit(editor, "save", 400, **{"text.0": "3"}).text("p[@role='alert']")
    assert ("erased" in refusal, "undelete" in refusal) == (True, False)


def test_each_refused_page_is_audited(team):
    team.write("secret/data/closed", data={"a": "1"})
    team.sh("aspen topic create closed")
    stranger = team.person({"keys/x": "read"}, "stranger")
    stranger.get("/secrets/secret/closed", 403)
    stranger.get("/topics/closed", 404)
    team.person({"secret/data/closed": "read"}, "reader").get("/secrets/secret/closed?tab=edit", 403)
    assert "stranger" in team.admin.get("/secrets/secret/closed?tab=access").text("#reads")
    assert "tried to read from the topic closed not allowed" in audit_rows(team, "stranger")
    assert "tried to write secret/closed not allowed" in audit_rows(team, "reader")


def test_the_audit_says_in_words_what_a_person_did(team):
    team.account("ida")
    ida = Visitor(team.url)
    for address in ("/sign-in", "/sign-in?again=1"):
        ida.submit(ida.get(address), "Sign in", username="ida", password=PASSWORD)
    ida.get("/account")
    api = team.log_in("ida").api
    created = api("POST", "/api/v1/account/create-token", {"name": "ci", "read": ["*"], "ttl": "48h"}).json()
    accessor = json.dumps(created).partition('"accessor": "')[2].partition('"')[0]
    assert api("POST", "/api/v1/account/revoke-token", {"name": accessor}).ok
    team.sh("aspen identity disable ida")
    ida.request("GET", "/forge")
    rows = audit_rows(team, "ida")
    assert "created the personal token ci, which may read all repositories, valid for 2 days" in rows
    assert "revoked the personal token ci" in rows
    assert [row for row in rows if "replaced their former session" in row], rows
    assert [row for row in rows if "(the identity is disabled) not allowed" in row], rows
    assert [row for row in rows if " requests since 20" in row], rows
    assert not [row for row in rows if "signed out" in row]
    team.call("secrets.request", operation="delete", path="identity/entity/name/ida", data={})
    assert {"disabled ida", "deleted the identity ida"} <= set(audit_rows(team, ""))


def test_a_groups_page_shows_its_state_and_renames_and_deletes_it(team, browser):
    team.sh(
        "aspen account add kim --group opz; aspen identity disable kim; aspen forge create ops --writer @opz"
    )
    browser.open(f"{team.url}/groups?name=opz")
    assert "disabled" in browser.text("#members")
    browser.type("[name=new_name]", "ops")
    with browser.next_page():
        browser.click("[value=rename]")
    assert (browser.text("h1"), "among the writers" in browser.text("#repositories")) == ("@ops", True)
    stale = team.admin.get("/groups?name=ops")
    team.admin.submit(stale, "rename", 400, new_name="people")
    person = team.admin.get(stale.link("kim"))
    for name in "Sales Team", "a,b":
        assert "spaces or commas" in team.admin.submit(stale, "rename", 400, new_name=name).text()
        assert "spaces or commas" in team.admin.submit(person, "join", 400, group=name).text()
    browser.click("#manage summary")
    with browser.next_page():
        browser.click("[value=delete]")
    assert "@ops" not in browser.text("#groups")
    team.sh("aspen identity group ops --add kim")
    for button in ("remove", "rename", "delete"):
        team.admin.submit(stale, button, 409, new_name="other")
    assert not team.admin.get("/groups?name=people").all("#manage")


def test_people_finds_a_full_name_and_words_its_refusals(team, browser):
    team.sh("aspen account add lee; aspen account admin lee")
    team.log_in("lee").api("POST", "/api/v1/account/set", {"full_name": "Lee Marlow"})
    assert "lee Lee Marlow" in team.admin.get("/people?q=marlow").text("#people")
    assert "minutes or months" in team.admin.post("/people", {"name": "max", "until": "3m"}).text()
    assert "at most 64 characters" in team.admin.post("/people", {"name": "m" * 65}).text()
    browser.open(f"{team.url}/groups?name=none")
    style = "getComputedStyle(document.querySelector('[role=alert]'), '::first-letter').textTransform"
    assert browser.evaluate(style) == "none"


def test_a_queue_without_a_group_shows_its_jobs(team):
    team.sh("aspen topic create idle --queue; seq 4 | aspen topic publish idle")
    assert team.admin.get("/topics?q=idle").text("td[@data-label='Waiting']") == "4 for a first group"


def test_changes_has_pages_and_takes_what_other_pages_show(team):
    def page(**query):
        return team.admin.get("/changes", params=query)

    for number in range(201):
        (team.mount.mountpoint / f"kv/many/{number}").parent.mkdir(exist_ok=True)
        (team.mount.mountpoint / f"kv/many/{number}").write_text("v")
    first = page(path="many", by="Root", until=time.strftime("%Y-%m-%d %H:%M", time.gmtime()))
    second = team.admin.get(first.link("Next"))
    paths = first.texts("#changes/li/div/a") + second.texts("#changes/li/div/a")
    assert paths == [f"kv/many/{number}" for number in reversed(range(201))]
    assert "Next" not in second.texts("a")
    assert "The writers are: root." in page(path="kv/many", by="nobody").text()


def test_changes_finds_a_path_without_its_tree_in_each_tree(team):
    def listed(path):
        return sorted(team.admin.get("/changes", params={"path": path}).texts("#changes/li/div/a"))

    team.write("secret/data/twin/db", data={"password": "1"})
    team.sh(f"cd {team.mount.mountpoint}/kv; mkdir -p secret/twin keys; touch secret/twin/db keys/twin")
    assert listed("secret/twin") == ["kv/secret/twin/db", "secrets/secret/twin/db"]
    assert listed("keys/twin") == ["kv/keys/twin"]
    assert listed("kv/secret/twin") == ["kv/secret/twin/db"]
    assert listed("secrets/secret/twin") == ["secrets/secret/twin/db"]
    assert "aspen files history" in team.admin.get("/changes?path=files/a", 400).text()
    for path in "/mnt/aspen/kv/secret", "keys/secret/twin":
        empty = team.admin.get("/changes", params={"path": path}).text()
        assert (f"No changes at {path} in" in empty, "key app/db is kv/app/db" in empty) == (True, True)


def test_changes_has_roots_undo_for_a_key_that_was_made_again(team):
    team.sh("aspen kv put again 1; aspen kv delete again")
    team.admin.submit(team.admin.get("/keys/again"), "save", body="2")
    assert "--before" not in team.person({"keys/again": "read"}).get("/changes?path=again").text()
    team.sh(team.admin.get("/changes?path=again").text("#changes/li[1]//pre"))
    assert not (team.mount.mountpoint / "kv/again").exists()
