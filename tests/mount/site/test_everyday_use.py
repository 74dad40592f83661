"""Copying a value, an old sign-in, people and groups, devices, shares, and the audit's words."""

import json
import subprocess

import pytest

from tests.mount.site.team import MARKUP, Person
from tests.support.control.calling import Aspen
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for
from tests.support.web.browser import ENTER, chromium

SMALL_LOG = True
PASSWORD = "a long password"
PHONE = (
    "Mozilla/5.0 (iPhone; CPU iPhone OS 17_5 like Mac OS X) AppleWebKit/605.1.15 Version/17.5 Safari/604.1"
)


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        started.allow_clipboard()
        yield started


@pytest.fixture
def aspen(team):
    return Aspen(team.mount.state)


def sign_in(team, name, **headers):
    visitor = Visitor(team.url)
    form = {"mount": "userpass", "username": name, "password": PASSWORD}
    visitor.request("POST", "/sign-in", data=form, headers={"origin": team.url, **headers})
    return visitor


def test_copy_fetches_the_exact_value_at_the_click_and_is_checked_and_audited(team, browser):
    values = {MARKUP: f" é\r\n</script>{MARKUP}\n", "marked": "\ufeffhunter2", "port": 5432}
    team.write("secret/data/copied", data=values)
    browser.sign_in(team.url, team.person({"secret/data/copied": "read"}, "cleo").token)
    browser.open(f"{team.url}/secrets/secret/copied")
    assert "No read" in team.admin.get("/secrets/secret/copied?tab=access").text("#reads")
    for position in range(1, len(values) + 1):
        row = f"#fields li:nth-child({position})"
        browser.click(f"{row} .copy")
        assert wait_for(lambda row=row: "Copied" in browser.text(row)), browser.text()
        assert browser.evaluate("navigator.clipboard.readText()") == str(values[browser.text(f"{row} code")])
    assert "hunter2" not in browser.evaluate("document.documentElement.outerHTML")
    assert "cleo 3 times" in team.admin.get("/secrets/secret/copied?tab=access").text("#reads")

    browser.evaluate("navigator.clipboard.writeText('earlier')")
    team.call("secrets.request", operation="delete", path="sys/policy/of-cleo", data={})
    browser.click(".copy")
    assert wait_for(lambda: "Nothing was copied: nothing at this path is shared" in browser.text())
    assert browser.evaluate("navigator.clipboard.readText()") == "earlier"


def test_only_the_page_of_fields_may_fetch_and_without_its_script_offers_no_copy(team):
    team.write("secret/data/scripted", data={"value": "v"})
    for tab in ("", "edit", "access", "versions"):
        page = team.admin.get(f"/secrets/secret/scripted?tab={tab}")
        policy = page.response.headers["content-security-policy"]
        assert (policy.count("sha256-"), "connect-src" in policy) == (tab in ("", "edit"), not tab)
        assert len(page.all("button[@hidden]")) == (0 if tab else 1)


def test_an_old_sign_in_gets_one_message_and_returns_to_its_page(team, aspen, browser):
    aspen("account add otto --password-file -", stdin=PASSWORD)
    aspen("account admin otto")
    team.write("secret/data/old", data={"value": "hunter2"})
    token = team.write("auth/userpass/login/otto", password=PASSWORD)["auth"]["client_token"]
    headers = {"origin": team.url, "authorization": f"Bearer {token}"}  # which is no recent sign-in
    for address in ("/secrets/secret/old?version=1", "/people?q=o", "/groups?name=people"):
        visitor = Visitor(team.url)
        page = visitor.request("POST", address, data={"action": "reveal"}, headers=headers)
        assert (page.status, len(page.all("p[@role]"))) == (403, 1)
        assert page.all("input[@name='username'][@value='otto']")
        assert visitor.submit(page, "Sign in", password=PASSWORD).response.url == team.url + address
    form = {"name.0": "a", "text.0": "typed"}
    editor = Visitor(team.url).request("POST", "/secrets/secret/old?tab=edit", data=form, headers=headers)
    [message] = [text for text in editor.texts("main/p") if "sign" in text.lower()]
    assert message.startswith("Nothing was saved. Sign in again")

    browser.sign_in(team.url, token)
    browser.open(f"{team.url}/secrets/secret/old")
    team.write("auth/token/revoke", token=token)
    with browser.next_page():
        browser.click(".copy")
    browser.type("[name=username]", "otto")
    with browser.next_page():
        browser.type("[name=password]", PASSWORD + ENTER)
    assert browser.evaluate("location.pathname") == "/secrets/secret/old"
    browser.open(f"{team.url}/sign-in?again=1")
    assert browser.evaluate("document.querySelector('[name=username]').value") == "otto"


def test_logins_name_their_devices_and_people_shows_sign_ins_and_invitations(team, aspen, tmp_path):
    aspen("account add dana --password-file -", stdin=PASSWORD)
    team.admin.post("/people", {"name": "ivo"})
    assert "not recorded active" in team.admin.get("/people?q=dana").text("#people")
    sign_in(team, "dana", **{"user-agent": MARKUP})
    own = sign_in(team, "dana", **{"user-agent": PHONE})
    team.sh(f"echo {PASSWORD} | HOME={tmp_path} aspen login {team.url} --user dana")
    host = subprocess.check_output(["uname", "-n"], text=True).strip()
    people = team.admin.get("/people?q=dana")
    assert "just now active" in people.text("#people")
    for text in (
        own.get("/account").text("#sessions"),
        team.admin.get(people.link("dana")).text("#credentials"),
    ):
        assert ("Safari on iPhone" in text, f"aspen on {host}" in text, "leak" in text) == (True, True, False)
    [row] = team.admin.get("/people?invited=1").texts("#people/tbody/tr")
    assert row.startswith("ivo userpass:ivo off not recorded invited link expires")
    lister = team.person({"identity/entity/id/": "list"})
    assert lister.get("/people?q=userpass:ivo").texts("#people/tbody/tr") == ["ivo userpass:ivo"]
    assert lister.get("/people?q=dana").texts("#people/tbody/tr") == ["dana userpass:dana"]


def test_a_group_has_a_page_on_which_members_are_added_and_removed(team, aspen):
    group = f"ops{MARKUP}"
    team.write("identity/group", name=group)
    team.write("secret/data/ops/db", data={"value": "v"})
    team.admin.post("/secrets/secret/ops/?tab=access", {"action": "allow", "name": f"@{group}"})
    gus = team.account("gus")
    team.write("sys/policy/of-gus", policy='path "identity/group/id/*" { capabilities = ["read", "list"] }')
    team.write("identity/entity/name/gus", policies=["of-gus"])
    page = team.admin.get(team.admin.get("/groups").link(f"@{group}"))
    assert page.texts("#shares/ul/li") == ["secret/ops/ for reading"]
    assert "unknown user: enter a name" in team.admin.submit(page, "add", 400, member=MARKUP).text()
    assert gus.post(page.response.url, {"action": "add", "member": "gus"}).status == 403
    page = team.admin.submit(page, "add", member="gus")
    assert (page.texts("#members//a"), page.all("#leak")) == (["gus"], [])
    assert gus.api("GET", "/v1/secret/data/ops/db").ok
    limited = gus.get(page.response.url)
    assert (limited.all("main//form"), limited.all("#shares"), "gus" in limited.text()) == ([], [], False)
    team.admin.submit(page, "remove")
    assert not gus.api("GET", "/v1/secret/data/ops/db").ok
    team.admin.get("/groups?name=none", 404)


def test_each_share_ends_by_its_button_and_only_visible_names_are_suggested(team, aspen):
    team.write("secret/data/pay/db", data={"value": "v"})
    team.write("identity/group", name="payers")
    sam = team.account("sam")
    team.write(f"identity/entity/id/{team.read('identity/entity/name/sam')['id']}", name=f"sam{MARKUP}")
    address = "/secrets/secret/pay/db?tab=access"
    for name, right in ((f"sam{MARKUP}", "read"), ("@payers", "write")):
        team.admin.post(address, {"action": "allow", "name": name, "right": right})
    aspen("secrets allow 5701 secret/pay/db")
    aspen("secrets allow 5702 secret/pay/")

    def account_reads():
        command = ["cat", team.mount.mountpoint / "secrets/secret/pay/db"]
        return subprocess.run(command, user=5701, group=5701, capture_output=True).returncode == 0

    page = team.admin.get(address)
    assert {f"sam{MARKUP}", "@payers"} <= {option.get("value") for option in page.all("#names/option")}
    labels = ["@payers", f"sam{MARKUP}", "the Unix account 5701"]
    assert page.texts("#shares//li/span/span[@class='muted small']")[0] == "for reading and writing"
    for position in range(len(labels)):
        assert page.texts("#shares//span[@class='subject']") == labels[position:]
        assert (sam.api("GET", "/v1/secret/data/pay/db").ok, account_reads()) == (position < 2, True)
        page = team.admin.submit(page, "disallow")
    assert (page.all("#shares"), account_reads()) == ([], False)

    sharer = team.person({"secret/data/*": "read", "identity/lookup/entity": "update"})
    page = sharer.get(address)
    assert (page.all("#names/option"), page.all("#shares"), "Stop sharing" in page.text()) == ([], [], True)
    assert sharer.post("/secrets/secret/pay/?tab=access", {"rule": "user-5702"}).status == 403


def test_the_audit_has_one_row_in_words_for_an_act_and_keeps_each_raw_record(team, aspen):
    team.write("secret/data/worded", data={"value": "v"})
    aspen("topic create worded")
    aspen("account add wanda --password-file -", stdin=PASSWORD)
    token = team.write("auth/userpass/login/wanda", password=PASSWORD)["auth"]["client_token"]
    assert not Person(team.url, "wanda", token).api("GET", "/v1/secret/data/worded").ok
    page = team.admin.get("/audit")
    rows = dict(zip(page.texts("li/details/summary"), page.all("li/details"), strict=True))

    def records(words):
        return [json.loads("".join(raw.itertext())) for raw in rows[words].findall("pre")]

    assert [record["result"] for record in records("created the topic worded (partitions=1)")] == [
        "ok",
        "begun",
    ]
    [added] = [words for words in rows if words.endswith("and wrote the user wanda")]
    assert {"identity/entity/edit", "auth/userpass/users/wanda"} < {
        record["path"] for record in records(added)
    }
    assert records("wrote secret/worded")[0]["path"] == "secret/data/worded"
    assert {"signed in by userpass", "tried to read secret/worded not allowed"} < rows.keys()
    assert not [words for words in rows if "begun" in words or words == "wrote the user wanda"]
