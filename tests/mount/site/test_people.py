"""People end their own sessions, and administrators end anybody's, on the pages and by command."""

import json
import re
import time

import pytest
import requests

from aspenfs import errors
from tests.mount.site.team import Person
from tests.support.mount.sessions import read_page
from tests.support.mount.visitors import Visitor
from tests.support.secrets import totp
from tests.support.secrets.people import rule
from tests.support.waiting import wait_for
from tests.support.web.browser import ENTER, chromium

SMALL_LOG = True
HAS_EXPORTS = True
PASSWORD = "a long password"


@pytest.fixture(scope="module", autouse=True)
def _methods(shared_team):
    shared_team.write("sys/auth/userpass", type="userpass")
    shared_team.write("sys/auth/approle", type="approle")
    shared_team.write("auth/approle/role/shop", role_id="role-id-of-shop")
    paths = "forge-account/*", "forge/*", "auth/approle/role/*"
    shared_team.write("sys/policy/staff", policy="".join(rule(one, "read", "update") for one in paths))
    shared_team.call("export.create", name="e", paths=[[b"secrets/secret", False]], client="e", ttl_s=600)


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


def add(team, name, **settings):
    team.write(f"auth/userpass/users/{name}", password=PASSWORD, **settings)
    team.write(
        "identity/entity/edit",
        name=name,
        aliases=[f"{team.read('sys/auth')['userpass/']['accessor']}:{name}"],
    )
    team.write(f"identity/entity/name/{name}", policies="staff")
    return log_in(team, name)


def log_in(team, name):
    answer = Visitor(team.url).request("POST", f"/v1/auth/userpass/login/{name}", json={"password": PASSWORD})
    return Person(team.url, name, answer.response.json()["auth"]["client_token"])


def valid(*people):
    return [one.api("GET", "/v1/auth/token/lookup-self").ok for one in people]


def valid_clients(team):
    return {one["name"]: one["owner"] for one in team.call("client.list")["clients"] if one["expires"]}


def test_an_administrator_suspends_previews_and_revokes_and_finds_that_in_the_trail(team, browser):
    ann = add(team, "ann")
    made = ann.api("POST", "/v1/auth/approle/role/shop/secret-id").json()["data"]
    auth = team.write("auth/approle/login", role_id="role-id-of-shop", secret_id=made["secret_id"])["auth"]
    server = Person(team.url, "shop", auth["client_token"])
    browser.sign_in(team.url, team.admin.token)
    browser.follow_administration("People")
    assert ("approle:shop" in browser.text(), "role-id-of-shop" in browser.text()) == (True, False)
    browser.follow("ann")
    assert f"{made['secret_id_accessor']} of approle:shop made for a machine" in browser.text("#credentials")
    for button, expected in (
        ("Disable", [False, True]),
        ("Enable", [True, True]),
        ("Offboard", [True, True]),
        ("Disable and revoke", [False, True]),
        ("Back", [False, True]),
        ("Revoke all", [False, True]),
        ("Revoke for good", [False, False]),
    ):
        browser.follow(button)
        assert valid(ann, server) == expected, button
        assert button != "Back" or "disabled" in browser.text("main .badge")
        assert button != "Offboard" or auth["accessor"] in browser.text("#spared")
        assert button != "Revoke all" or auth["accessor"] in browser.text("#ended")
    browser.follow_administration("Audit")
    with browser.next_page():
        browser.type("[name=q]", "admin" + ENTER)
    assert "revoked the credentials of ann" in browser.text(".records")


def test_a_colleague_is_invited_joins_a_group_and_is_offboarded_in_the_browser(team, browser):
    def assert_plain_words():
        assert not re.findall(
            r"`|--\w+|grant-|release \d|aspen (?!identity exposed)\w+", browser.text("main")
        )

    team.write("identity/group", name="ops")
    team.write("identity/grants", name="@ops", allow=["secret/data/ops/*", "secret/metadata/ops/*"])
    browser.sign_in(team.url, team.admin.token)
    browser.follow_administration("People")
    browser.click("#invite summary")
    browser.type("#invite [name=name]", "kim")
    browser.follow("Invite")
    link = browser.text("#link")
    browser.follow("Go to kim")
    page = browser.evaluate("location.href")
    assert "link that sets the password of kim" in browser.text("#credentials")
    with browser.next_page():
        browser.type("[list=other-groups]", "ops" + ENTER)
    assert browser.text("#shares li").split("\n") == ["secret/ops/", "for reading, through @ops"]
    assert_plain_words()
    browser.follow("Sign out")

    browser.open(link)
    assert wait_for(lambda: "Welcome, kim" in browser.evaluate("document.title"), 90)
    assert "aspeninvite" not in browser.evaluate("location.href")
    key = browser.text("#key")
    for code in ("1", totp.code(key, int(time.time()))):  # a wrong code must not change the scanned key
        browser.type("[name=new_password]", PASSWORD)
        browser.type("[name=repeated_password]", PASSWORD)
        browser.type("[name=one_time_password]", code)
        browser.follow("Save")
    proof = {"password": PASSWORD, "code": browser.text("#codes").split()[0]}
    browser.follow("Sign in as kim")
    assert "Sign out" not in browser.text()
    kim = Person(team.url, "kim", team.write("auth/userpass/login/kim", **proof)["auth"]["client_token"])
    assert kim.api("GET", "/v1/secret/data/ops/db").status_code == 404

    browser.sign_in(team.url, team.admin.token)
    browser.open(page)
    with browser.next_page():
        browser.click("[aria-label='Remove from ops']")
    assert kim.api("GET", "/v1/secret/data/ops/db").status_code == 403
    for button in ("Offboard", "Disable and revoke"):
        browser.follow(button)
        assert_plain_words()
    assert "aspen identity exposed kim" in browser.text("main")
    assert valid(kim) == [False]
    assert team.read("identity/entity/name/kim")["disabled"]
    trails = b"".join(one.read_bytes() for one in (team.mount.state / "audit").rglob("*") if one.is_file())
    assert b"identity.invite" in trails
    assert link[-20:].encode() not in trails


def test_links_by_command_and_by_page_replace_and_withdraw_each_other(team):
    def works(link):
        options = {"headers": {"origin": team.url}, "timeout": 90, "proxies": {"no_proxy": "127.0.0.1"}}
        return requests.post(f"{team.url}/invitation/accept", {"password_link": f" {link}\r\n"}, **options).ok

    def invite(*options):
        return json.loads(team.mount.aspen("account", "invite", "lee", "--json", *options))

    first = invite("--group", "testers", "--ttl", "1h")["link"]
    assert first.startswith(f"{team.url}/invitation#")
    assert works(first)
    page = team.admin.get(f"/people/{team.read('identity/entity/name/lee')['id']}")
    assert "@testers" in page.text("#groups")
    second = team.admin.submit(page, "invite-again").text("#link")
    assert (works(first), works(second)) == (False, True)
    assert invite("--withdraw")["withdrawn"]
    assert not works(second)
    used = invite("--reset")["link"]
    typed = {"new_password": PASSWORD, "repeated_password": PASSWORD, "password_key": "A" * 32}
    done = team.admin.post("/invitation/accept", {"password_link": used, "action": "without-factor", **typed})
    assert (done.status, valid(log_in(team, "lee"))) == (200, [True])
    third = invite("--reset")["link"]
    team.admin.submit(page, "withdraw")
    assert not works(third)


def test_the_forms_for_people_need_their_rights_and_change_nothing_when_refused(team):
    add(team, "max")
    team.mount.aspen("forge", "create", "taken/app")
    refused = team.admin.post("/people", {"name": "taken"})
    assert (refused.status, "other people's repositories" in refused.text()) == (409, True)
    suspender = team.person({"identity/entity/id/*": "read list update"})
    before = team.read("identity/entity/name/max")
    for action in ("join", "invite-again", "withdraw", "reset-factor", "revoke-own"):
        form = {"action": action, "group": "ops", "login": "userpass:max"}
        assert suspender.post(f"/people/{before['id']}", form).status == 403
    assert suspender.post("/people", {"name": "nat"}).status == 403
    assert team.read("identity/entity/name/max") == before
    own = f"/people/{team.read('identity/entity/name/admin')['id']}"
    assert team.admin.post(own, {"action": "revoke-own"}).status == 403
    assert valid(team.admin) == [True]


def test_somebody_who_may_only_look_gets_no_credentials_buttons_or_trail(team, browser):
    add(team, "bob")
    browser.sign_in(team.url, team.person({"identity/entity/id/*": "read list"}).token)
    browser.follow_administration("People")
    with browser.next_page():
        browser.type("[name=q]", "USERPASS:b" + ENTER)
    assert browser.text("#people tbody").split() == ["bob", "userpass:bob", "just", "now"]
    browser.follow("bob")
    assert "you need read and sudo on sys/access" in browser.text()
    assert not [word for word in ("Disable", "Revoke", "Audit", "password") if word in browser.text()]
    browser.open(f"{team.url}/audit")
    assert "sys/audit-records" in browser.text("main")


def test_the_pages_of_the_trail_have_each_record_once_and_bad_input_keeps_the_form(team):
    for number in range(60):
        team.write(f"secret/data/many/{number}", data={"value": "v"})
    first = team.admin.get("/audit?q=secret/many/")
    team.write("secret/data/many/later", data={"value": "v"})
    paths = first.texts("summary/code") + team.admin.get(first.link("Next")).texts("summary/code")
    assert paths == [f"secret/many/{number}" for number in reversed(range(60))]
    assert set(first.texts("li/strong")) == {"root"}
    day = first.texts("time")[0][:10]
    assert team.admin.get(f"/audit?q=secret/many/59&since={day}&until={day}").all("time")
    assert "No records" in team.admin.get("/audit?until=2001-01-01").text()
    assert "must be a date" in team.admin.get("/audit?since=soon", 400).text()
    assert team.admin.get("/audit?q=nemo", 404).all("input[@value='nemo']")


def test_a_person_ends_a_lost_laptop_in_the_browser(team, browser):
    lost, own, other = add(team, "cy"), log_in(team, "cy"), add(team, "di")
    team.mount.aspen("client", "add", "e", "notebook", "--owner", "cy")
    team.call("client.rotate", client="notebook", ttl_s=600)
    browser.sign_in(team.url, own.token)
    browser.follow("cy")
    assert browser.text("#sessions").count("from 127.0.0.1") == 2
    browser.follow("End all other")
    assert (valid(lost, own, other), valid_clients(team)["notebook"]) == ([False, True, True], "cy")
    with browser.next_page():
        browser.type("[aria-label='End notebook']", ENTER)
    assert "notebook" not in valid_clients(team)


def test_a_session_is_ended_only_by_its_owner_with_the_right_and_never_by_a_personal_token(team):
    ed, other = add(team, "ed"), add(team, "fay")
    [session] = ed.api("POST", "/api/v1/account/list").json()["result"]
    made = ed.api("POST", "/api/v1/account/create-token", {"name": "git", "read": ["*"]}).json()["result"]
    personal, named = Person(team.url, "ed", made["token"]), {"accessor": session["accessor"]}
    for method, body in (("list", {}), ("end", named), ("end-others", {})):
        assert personal.api("POST", f"/api/v1/account/{method}", body).status_code == 403
    assert other.api("POST", "/api/v1/account/end", named).status_code == 404
    assert ed.api("POST", "/api/v1/account/end", {"accessor": made["accessor"]}).ok
    team.write("identity/entity/name/ed", policies=[])
    assert ed.api("POST", "/api/v1/account/end", named).status_code == 403
    assert ed.api("POST", "/api/v1/account/list").status_code == 403
    assert session["accessor"] not in ed.get("/account").text()
    assert valid(ed, personal) == [True, False]


def test_a_new_password_must_be_long_enough_and_ends_the_other_logins(team):
    batch = add(team, "gus", token_type="batch")
    team.write("auth/userpass/users/gus", token_type="service")
    lost, own = log_in(team, "gus"), log_in(team, "gus")
    for new, status, expected in (("7 chars", 400, [True] * 3), ("8 chars!", 200, [False, False, True])):
        typed = {"user": "userpass:gus", "password": PASSWORD, "new_password": new, "repeated_password": new}
        own.submit(own.get("/account"), "change-password", status, **typed)
        assert valid(batch, lost, own) == expected


def test_revoking_ends_the_clients_that_somebody_owns_and_lists_those_with_their_name(team):
    add(team, "hal")
    for client, owner in (("tablet", "hal"), ("hal-pc", None), ("hall", None), ("hal", "admin")):
        team.call("client.add", name="e", client=client, owner=owner, ttl_s=600)
    before = valid_clients(team).keys()
    shown = json.loads(team.mount.aspen("identity", "revoke", "hal", "--dry-run", "--json"))
    assert valid_clients(team).keys() == before
    assert [one.split()[2] for one in shown["left"] if one.startswith("the client")] == ["hal-pc"]
    assert b"ended: the client tablet" in team.mount.aspen("identity", "revoke", "hal", "--spare-machines")
    assert before - valid_clients(team).keys() == {"tablet"}
    for owner, refusal in ((None, "has an owner"), ("hla", "not a known identity")):
        with pytest.raises(errors.AspenError, match=refusal):
            team.call("client.add", name="e", client="tablet", owner=owner, ttl_s=600)
    team.call("client.rotate", client="hal-pc", owner="hal", overlap_s=60, ttl_s=600)
    team.call("identity.revoke", name="hal")
    assert "hal-pc" not in valid_clients(team)


def test_revoking_by_a_token_needs_the_right_to_disable_and_never_ends_its_own_login(team):
    ivy, revoker = add(team, "ivy"), team.person({"auth/token/revoke-accessor": "update sudo"})
    for who, body, status in (
        (revoker, {"name": "ivy"}, 403),
        (team.admin, {"name": "admin"}, 403),
        (team.admin, {"name": "ivy", "dry_run": True}, 400),
    ):
        assert who.api("POST", "/api/v1/identity/revoke", body).status_code == status
    assert valid(ivy, team.admin) == [True, True]


def test_ending_a_login_names_the_child_tokens_that_end_with_it(team):
    team.write("sys/policy/maker", policy='path "auth/token/create" { capabilities = ["update"] }')
    first, own = add(team, "jo", token_policies="maker"), log_in(team, "jo")
    lost, kept = (one.api("POST", "/v1/auth/token/create", {}).json()["auth"] for one in (first, own))
    ended = " ".join(own.api("POST", "/api/v1/account/end-others", {}).json()["result"])
    assert (lost["accessor"] in ended, kept["accessor"] in ended) == (True, False)


def test_an_invitation_gives_the_roles_of_a_namesake_only_after_a_confirmation(team, browser):
    team.mount.aspen("forge", "create", "deployed", "--writer", "elsewhere")
    with pytest.raises(errors.AlreadyExists, match="a repository gives a role"):
        team.call("identity.invite", name="elsewhere")
    assert b"/invitation#" in team.mount.aspen("account", "invite", "elsewhere", "--same-person")
    assert b"password: " in team.mount.aspen("account", "add", "games", "--same-person")
    browser.sign_in(team.url, team.admin.token)
    browser.follow_administration("People")
    browser.click("#invite summary")
    browser.type("#invite [name=name]", "backup")
    browser.follow("Invite")
    assert "there is a Unix account backup" in browser.text()
    browser.click("[name=same_person]")
    browser.follow("Invite")
    assert "/invitation#userpass/backup/" in browser.evaluate("document.body.innerHTML")


def test_an_invitation_comes_with_the_login_command(team):
    text = team.admin.post("/people", {"name": "uma", "action": "invite"}).text()
    assert f"aspen login {team.url} --user uma --git" in text
    assert "--ca-fingerprint" not in text


@pytest.mark.parametrize("command", ["add", "invite"])
def test_a_group_may_have_its_at_sign_and_a_wrong_one_leaves_nobody_behind(team, command):
    team.write("identity/group", name="provided", type="external")
    words = "account", command, f"by-{command}", "--group"
    for wrong in ("a:b", "provided"):
        assert team.mount.aspen(*words, wrong, check=False) == b""
        assert not team.write("identity/lookup/entity", name=f"by-{command}")["data"]
    assert b"added to people, crew." in team.mount.aspen(*words, "@crew")


@pytest.mark.parametrize(("name", "reset"), [("quin", "invite --reset"), ("rae", "second-factor reset")])
def test_a_reset_ends_logins_only_with_its_option_and_names_what_ends_and_stays(team, name, reset):
    pki = f"pki-{name}"
    team.write(f"sys/mounts/{pki}", type="pki")
    team.write(f"{pki}/root/generate/internal", common_name="ca", key_type="ec")
    team.write(f"{pki}/roles/r", allow_any_name=True, generate_lease=True, key_type="ec", ttl="1h")
    team.write(f"sys/policy/{pki}", policy=rule("auth/token/create", "update") + rule(f"{pki}/*", "update"))
    batch = add(team, name, token_policies=pki, token_type="batch")
    team.write(f"auth/userpass/users/{name}", token_type="service")
    phone = log_in(team, name)
    child = phone.api("POST", "/v1/auth/token/create", {}).json()["auth"]
    server = Person(team.url, name, child["client_token"])
    serial = server.api("POST", f"/v1/{pki}/issue/r", {"common_name": "web"}).json()["data"]["serial_number"]
    kept = phone.api("POST", "/api/v1/account/create-token", {"name": "git", "read": ["*"]}).json()["result"]

    assert f"no login of {name} was revoked" in team.sh(f"aspen account {reset} {name} 2>&1")
    assert "would end" in team.sh(f"aspen identity sign-out -n {name}")
    assert valid(batch, phone, server) == [True] * 3
    said = team.sh(f"aspen account {reset} {name} --sign-out")
    assert valid(batch, phone, server) == [False] * 3
    assert team.read(f"{pki}/cert/{serial}")["revocation_time"]
    assert re.findall(r"ended with a login: \w+ (\S+)", said) == [child["accessor"], serial]
    assert re.findall(r"stays valid: (?:token|certificate) (\S+)", said) == [kept["accessor"]]
    assert ("stays valid: the password" in said) == (reset == "second-factor reset")


def test_the_page_ends_one_login_and_asks_whether_a_reset_ends_the_others(team, browser):
    phone, laptop = add(team, "sam"), log_in(team, "sam")
    own = phone.api("GET", "/v1/auth/token/lookup-self").json()["data"]
    address = f"/people/{own['entity_id']}"
    helpdesk = team.person({"identity/*": "read update", "auth/userpass/*": "update"})
    form = {"action": "invite-again", "login": "userpass:sam", "sign_out": "yes"}
    assert helpdesk.post(address, form).status == 403
    tablet = log_in(team, "sam")
    browser.sign_in(team.url, team.admin.token)
    browser.open(team.url + address)
    with browser.next_page():
        browser.click(f"[aria-label='End the login {own['accessor']}']")
    assert valid(phone) == [True]
    for button in ("End this login", "Back", "Make a link", "Reset and keep"):
        browser.follow(button)
    assert "No login has ended" in browser.text()
    assert valid(phone, laptop, tablet) == [False, True, True]
    for button in ("Go to sam", "Make a link", "Reset and sign out"):
        browser.follow(button)
    assert valid(laptop, tablet) == [False, False]
    secret = browser.text("#link").rpartition("/")[2]
    team.write("auth/userpass/invitation/accept", username="sam", secret=secret, password=PASSWORD)


def test_the_guest_of_the_manual_sees_only_his_work_until_his_end_date(team):
    for name in ("shop", "docs", "other"):
        team.call("forge.create", name=f"team/{name}")
        team.write(f"secret/data/{name}/db", data={"a": "b"})
    recipe = re.search(r"(?s)```sh\n(aspen account invite max .*?)```", read_page("docs/logins.md"))[1]
    said = team.sh(recipe.replace("max", "guy"))
    assert "read team/docs, push to team/shop.\nThe access of guy ends" in said
    team.write("auth/userpass/users/guy", password=PASSWORD)
    guy = log_in(team, "guy")
    for place in ("/forge/team/{}", "/secrets/secret/{}/db"):
        assert [guy.request("GET", place.format(one)).status == 200 for one in ("shop", "other")] == [
            True,
            False,
        ]

    address = f"/people/{team.read('identity/entity/name/guy')['id']}"
    page = team.admin.submit(team.admin.get(address), "set-end", until="2130-01-31")
    team.admin.submit(page, "set-end", 400, until="")
    team.mount.aspen("account", "admin", "guy")
    row = team.admin.get("/people?q=guy").text()
    assert "guy administrator userpass:guy off just now active until 2130-01-31 23:59:59 UTC" in row
    team.mount.aspen("identity", "until", "guy", "3s")
    assert wait_for(lambda: team.read("identity/entity/name/guy")["disabled"])
    assert valid(guy) == [False]
    team.admin.submit(team.admin.submit(team.admin.get(address), "remove-end"), "enable")
    assert valid(guy) == [True]


def test_the_status_names_a_client_that_will_end_with_its_owner_until_the_date_is_moved(team):
    add(team, "pat")
    team.mount.aspen("client", "add", "e", "kiosk", "--owner", "pat")
    team.mount.aspen("identity", "until", "pat", "3d")
    assert wait_for(lambda: b"so does that of the client kiosk" in team.mount.aspen("status"))
    team.mount.aspen("identity", "until", "pat", "never")
    assert wait_for(lambda: b"end_date_near" not in team.mount.aspen("status"))
