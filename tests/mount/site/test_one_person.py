"""A human with a password, a Unix account and a single sign-on is one person, or is reported as several."""

import json
import pwd
import shlex
import subprocess

import pytest

from tests.mount.site.team import MARKUP, Person
from tests.support.control.calling import REFUSED, Aspen
from tests.support.mount.visitors import Visitor

SMALL_LOG = True
PASSWORD = "a long password"


@pytest.fixture
def aspen(team):
    return Aspen(team.mount.state)


def log_in(team, name, password=PASSWORD):
    return Visitor(team.url).request("POST", f"/v1/auth/userpass/login/{name}", json={"password": password})


def accept(team, name, link):
    fields = {"username": name, "secret": link.rpartition("/")[2], "password": PASSWORD}
    assert Visitor(team.url).request("POST", "/v1/auth/userpass/invitation/accept", json=fields).status == 200
    return Person(team.url, name, log_in(team, name).response.json()["auth"]["client_token"])


def invite(team, name, address="", **fields):
    person = accept(team, name, team.call("identity.invite", name=name, **fields)["link"])
    if address:
        assert person.api("POST", "/api/v1/account/set", {"email": address}).ok
    return person


def address_of(team, name):
    return f"/people/{team.read(f'identity/entity/name/{name}')['id']}"


def secret(team, name):
    team.write(f"secret/data/{name}", data={"value": "v"})
    return name


def reads(person, name):
    return person.api("GET", f"/v1/secret/data/{name}").ok


def account_reads(team, account, name):
    user = pwd.getpwnam(account)
    command = ["cat", team.mount.mountpoint / "secrets/secret" / name]
    ids = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    return subprocess.run(command, capture_output=True, **ids).returncode == 0


def test_the_end_of_a_share_spares_a_namesake_and_offers_to_end_its_share(team, aspen):
    games = invite(team, "games", same_person=True)
    db = secret(team, "namesake")

    def share_with_both():
        aspen(f"secrets allow games secret/{db}")
        aspen(f"secrets allow --identity games secret/{db}")

    def readers():
        return reads(games, db), account_reads(team, "games", db)

    for option, left in (("", (True, False)), ("--identity", (False, True))):
        share_with_both()
        output = aspen(f"secrets disallow {option} games secret/{db}")
        assert readers() == left
        assert f"games can still read secret/{db} with the " in output
        assert "games may not read" not in output
        [offer] = (line for line in output.splitlines() if line.startswith("if that is the same person"))
        assert "can still" not in aspen(offer.partition(": aspen ")[2])
        assert readers() == (False, False)

    share_with_both()
    page = team.admin.post(f"/secrets/secret/{db}?tab=access", {"action": "disallow", "name": "games"})
    assert readers() == (False, True)
    assert "the Unix account games can still read" in page.text("#namesake")
    assert "no longer shared" not in page.text()
    assert "no longer shared" in team.admin.submit(page, "disallow").text()
    assert readers() == (False, False)


def test_a_login_never_means_an_unlinked_account_of_its_name(team, aspen):
    news = invite(team, "news", same_person=True)
    db = secret(team, "explicit")

    def readers():
        return reads(news, db), account_reads(team, "news", db)

    assert aspen(f"secrets allow userpass:news secret/{db}").startswith("userpass:news may read")
    assert readers() == (True, False)
    aspen(f"secrets disallow userpass:news secret/{db}")
    assert readers() == (False, False)

    # This is the grant that release 0.9.0 has made of the first command.
    assert "news, as a Unix account, may read" in aspen(f"secrets allow news secret/{db}")
    assert readers() == (False, True)
    refusal = aspen(f"secrets disallow userpass:news secret/{db}", REFUSED)
    aspen(refusal.partition("run: aspen ")[2].splitlines()[0])
    assert readers() == (False, False)


def test_an_invitation_links_the_account_only_on_request_and_shows_the_rights_first(team, aspen):
    db = secret(team, "linked")
    team.write("identity/group", name="ops")
    aspen(f"secrets allow --identity @ops secret/{db}")
    assert "has a Unix account" in aspen("account invite accountless --link-account", REFUSED)
    assert "accountless" not in aspen("account list")
    output = aspen("account invite man --group ops --link-account")
    assert f"the grants on secret/data/{db}" in output.partition("man is added")[0]
    assert account_reads(team, "man", db)

    form = {"name": "irc", "action": "invite"}
    page = team.admin.post("/people", form)
    [choice] = page.all("input[@name='link_account']")
    assert "checked" not in choice.attrib
    form |= {"link_account": choice.get("value"), "group:ops": "on"}
    page = team.admin.post("/people", form)
    assert "the groups have changed" in page.text()
    assert f"secret/data/{db}" in page.text("#invite")
    assert not account_reads(team, "irc", db)
    form["link_account"] = page.all("input[@name='link_account']")[0].get("value")
    assert "/invitation#" in team.admin.post("/people", form).text("#link")
    assert account_reads(team, "irc", db)


def test_offboarding_names_only_identities_whose_whole_address_is_verified(team, aspen, provider):
    invite(team, "leaver", "leaver@example.org")
    provider.sign_in("unverified", "leaver@example.org", is_verified=False)
    provider.sign_in("other-domain", "leaver@example.net")
    provider.sign_in(f"own{MARKUP}", "Leaver@example.org")
    page = team.admin.post(address_of(team, "leaver"), {"action": "preview-own"})
    assert "not even by single sign-on" not in page.text()
    assert not page.all("#leak")
    for output in (page.text(), aspen("identity revoke leaver"), aspen("identity exposed leaver")):
        assert "oidc:own" in output
        assert "oidc:unverified" not in output
        assert "oidc:other-domain" not in output
        assert "nothing to rotate" not in output


def test_a_likely_duplicate_is_linked_after_its_rights_were_shown(team, aspen, provider):
    by_password = invite(team, "twice", "twice@example.org")
    by_provider = provider.sign_in(f"twice{MARKUP}", "twice@example.org")
    login = f"oidc:twice{MARKUP}"
    own = secret(team, "of-password")
    other = secret(team, "of-provider")
    aspen(f"secrets allow twice secret/{own}")
    aspen(f"secrets allow {by_provider.name} secret/{other}")
    people = team.admin.get("/people?q=twice")
    assert "twice@example.org set by its owner" in people.text()
    assert f"twice and {login}" in people.text("#duplicates")
    preview = team.admin.submit(people, "preview-link")
    to_login, to_person = preview.texts("#moves//li")
    assert (own in to_login, other in to_person) == (True, True)
    assert "nobody has checked" in preview.text()
    assert not people.all("#leak") + preview.all("#leak")
    assert own in aspen(f"identity link twice {shlex.quote(login)} --dry-run")
    assert (reads(by_provider, own), reads(by_password, other)) == (False, False)
    assert not team.admin.submit(preview, "link").all("#duplicates")
    assert (reads(by_provider, own), reads(by_password, other)) == (True, True)


def test_a_verified_address_is_shown_to_its_owner_and_to_readers_of_identities(team, aspen, provider):
    reader = provider.sign_in("opaque", "reader@example.org")
    label = "oidc:opaque <reader@example.org>"
    db = secret(team, "named")
    aspen(f"secrets allow oidc:opaque secret/{db}")
    assert reads(reader, db)
    assert reader.get("/secrets").text("#user") == label
    assert label in aspen(f"access who secret/{db}")
    assert f"secret/data/{db}" in aspen(f"audit search {shlex.quote(label)}")
    assert json.loads(aspen("access show oidc:opaque --json"))["known_as"] == {reader.name: "oidc:opaque"}
    auditor = team.person(
        {"sys/access": "read sudo", "sys/audit-records": "read sudo list", "secret/*": "read"}
    )
    for address in (f"/secrets/secret/{db}?tab=access", f"/audit?q=secret/{db}"):
        assert label in team.admin.get(address).text()
        assert "oidc:opaque" in auditor.get(address).text()
        assert "reader@" not in auditor.get(address).text()
    access_tab = team.admin.get(f"/secrets/secret/{db}?tab=access")
    for part in ("#shares", "#names", "#reads"):
        assert label in access_tab.text(part), part
    team.write("identity/group", name="named", member_entity_ids=[reader.id])
    assert label in team.admin.get("/groups?name=named").text("#members")


def test_a_login_promises_only_a_renewal_that_moves_its_end(team, provider, tmp_path):
    def end_of(person):
        login = f"aspen login {team.url} --method token --proof-file -"
        output = team.sh(f"echo {person.token} | HOME={tmp_path} XDG_CONFIG_HOME={tmp_path} {login}")
        return next(line.strip() for line in output.splitlines() if "the token" in line)

    assert end_of(invite(team, "monthly")) == "the token expires in 31 d"
    assert "; using it renews it, for 7 h" in end_of(provider.sign_in("hourly", "hourly@example.org"))


def test_the_administrators_include_those_of_a_providers_group(team, aspen, provider):
    aspen("account invite first --admin")
    aspen("identity group leads --alias oidc:leads --policies aspen-admins")
    provider.sign_in("second", "second@example.org", "leads")
    team.write("identity/entity", name="third", policies="aspen-admins")
    assert aspen("account admin").split() == ["@leads", "first", "oidc:second", "third"]


def test_a_lockout_is_shown_and_ended_by_command_and_by_page(team, aspen):
    invite(team, "forgetful")
    for unlock in (
        lambda page: aspen("account unlock forgetful"),
        lambda page: team.admin.submit(page, "unlock"),
    ):
        for _ in range(5):
            log_in(team, "forgetful", "an old password")
        assert log_in(team, "forgetful").status != 200
        assert aspen("account unlock").split() == ["userpass:forgetful"]
        assert team.admin.get("/people?q=forgetful").text("td[@data-label='Status']") == "locked out"
        unlock(team.admin.get(address_of(team, "forgetful")))
        assert log_in(team, "forgetful").status == 200
        assert "locked out" not in team.admin.get(address_of(team, "forgetful")).text()
    assert "there is no login" in aspen("account unlock frogetful", REFUSED)


def test_only_somebody_without_a_trace_is_removed(team, aspen):
    invite(team, "worker")
    aspen("identity revoke worker")
    for name in ("wrnog", "listed", "assigned"):
        aspen(f"account invite {name}")
    aspen("account invite backup --same-person")
    aspen("forge create used --writer listed")
    team.call("tracker.open", name="used", kind="issue", title="t", assignees=["assigned"])
    causes = {"worker": "signed in", "backup": "Unix account", "listed": "a role", "assigned": "an issue"}
    for name, cause in causes.items():
        assert cause in aspen(f"account remove {name} --yes", REFUSED)
        assert name in aspen("account list")
    reader = team.person({"identity/*": "read list update", "sys/audit-records": "read sudo list"})
    assert reader.api("POST", "/api/v1/identity/remove", {"name": "wrnog"}).status_code == 403
    aspen("account invite wrnog --withdraw")
    assert "wrnog" in aspen("account list")
    aspen("account remove wrnog --yes")
    assert "wrnog" not in aspen("account list")

    link = team.call("identity.invite", name="wrnog")["link"]
    opened = {"username": "wrnog", "secret": link.rpartition("/")[2]}
    assert Visitor(team.url).request("POST", "/v1/auth/userpass/invitation/lookup", json=opened).status == 200
    assert "wrnog" not in team.admin.submit(team.admin.get(address_of(team, "wrnog")), "remove").text()
    assert Visitor(team.url).request("POST", "/v1/auth/userpass/invitation/lookup", json=opened).status == 400


def test_a_revocation_withdraws_approvals_and_keeps_requests_for_changes(team, aspen, tmp_path):
    reviewer = invite(team, "reviewer")
    colleague = invite(team, "colleague")
    aspen("forge create reviewed --writer reviewer --writer colleague")
    team.sh(f"""cd {tmp_path}; git init -qb main; remote={team.mount.mountpoint}/forge/reviewed.git
        commit() {{ git -c user.name=t -c user.email=t@example.org commit -q --allow-empty -m $1; }}
        commit base; git push -q $remote main
        for name in one two; do git checkout -qb $name main; commit $name; git push -q $remote $name; done""")
    for source in ("one", "two"):
        team.call("tracker.open_patch", name="reviewed", source=source, target="main")

    def review(person, number, verdict):
        person.submit(person.get(f"/forge/reviewed/-/patches/{number}"), verdict, body="seen")

    def verdicts(number):
        patch = team.call("tracker.show", name="reviewed", number=number)
        return {review["author"]: review["verdict"] for review in patch["reviews"]}

    review(reviewer, 1, "approve")
    review(colleague, 1, "approve")
    review(reviewer, 2, "request-changes")
    assert "would end: the approval of patch 1 of reviewed" in aspen("identity revoke reviewer --dry-run")
    assert len(verdicts(1)) == 2
    page = team.admin.post(address_of(team, "reviewer"), {"action": "revoke-own"})
    assert "the approval of patch 1 of reviewed" in page.text("#ended")
    assert (verdicts(1), verdicts(2)) == ({"colleague": "approve"}, {"reviewer": "request-changes"})
    assert "withdrew the approval by reviewer" in colleague.get("/forge/reviewed/-/patches/1").text()
    aspen("identity enable reviewer")
    review(
        accept(team, "reviewer", team.call("identity.invite-again", name="reviewer")["link"]), 1, "approve"
    )
    assert len(verdicts(1)) == 2


def test_an_approval_does_not_return_when_its_closed_patch_is_reopened(team, aspen, tmp_path):
    reviewer = invite(team, "robbed")
    aspen("forge create reopened --writer robbed")
    team.sh(f"""cd {tmp_path}; git init -qb main; remote={team.mount.mountpoint}/forge/reopened.git
        commit() {{ git -c user.name=t -c user.email=t@example.org commit -q --allow-empty -m $1; }}
        commit base; git checkout -qb one; commit one; git push -q $remote main one""")
    team.call("tracker.open_patch", name="reopened", source="one", target="main")
    reviewer.submit(reviewer.get("/forge/reopened/-/patches/1"), "approve", body="seen")
    aspen("patch close reopened 1")
    output = aspen("identity revoke robbed")
    aspen("patch reopen reopened 1")
    assert not team.call("tracker.show", name="reopened", number=1)["reviews"]
    assert "the approval of closed patch 1 of reopened" in output


def test_the_end_of_a_share_names_a_single_sign_on_that_still_reads(team, aspen, provider):
    invite(team, "double", "double@example.org")
    signed_on = provider.sign_in(f"double{MARKUP}", "double@example.org")
    provider.sign_in("stranger", "double@example.net")
    db = secret(team, "doubled")
    for name in ("double", signed_on.name, "oidc:stranger"):
        aspen(f"secrets allow {name} secret/{db}")
    page = team.admin.post(f"/secrets/secret/{db}?tab=access", {"action": "disallow", "name": "double"})
    assert "no longer shared" not in page.text()
    assert f"oidc:double{MARKUP} can still read secret/{db}" in page.text("#duplicate")
    assert "stranger" not in page.text("#duplicate")
    assert not page.all("#leak")

    aspen(f"secrets allow double secret/{db}")
    output = aspen(f"secrets disallow double secret/{db}")
    assert reads(signed_on, db)
    [offer] = (line for line in output.splitlines() if line.startswith("if that is the same person"))
    aspen(offer.partition(": aspen ")[2])
    assert not reads(signed_on, db)
    aspen(f"secrets allow double secret/{db}")
    assert "can still" not in aspen(f"secrets disallow double secret/{db}")


def test_offboarding_says_that_it_cannot_rule_out_an_unlinked_single_sign_on(team, aspen, provider):
    invite(team, "addressless")
    provider.sign_in("of-addressless", "addressless@example.org")
    page = team.admin.post(address_of(team, "addressless"), {"action": "preview-own"})
    assert "not even by single sign-on" not in page.text()
    warning = "single sign-on at oidc, which is not linked"
    assert warning in page.text("#left")
    assert warning in aspen("identity revoke addressless")
    aspen("identity link addressless oidc:of-addressless")
    assert warning not in aspen("identity revoke addressless")


def test_the_administrators_include_those_by_the_policies_of_a_login(team, aspen):
    invite(team, "tokened")
    team.write("auth/userpass/users/tokened", token_policies="aspen-admins")
    team.write("auth/userpass/users/unused", password=PASSWORD, token_policies="aspen-admins")
    assert {"tokened", "auth/userpass/users/unused"} <= set(aspen("account admin").split())
    assert "administrator" in team.admin.get("/people?q=tokened").text("#people")
    assert "auth/userpass/users/tokened" in aspen("account admin tokened --remove", REFUSED)


def test_the_administrators_include_token_roles_and_rules_for_unix_accounts(team, aspen):
    roles = {
        "named": {"allowed_policies": "aspen-admins"},
        "matched": {"allowed_policies_glob": "aspen-*"},
        "not-excluded": {"disallowed_policies": "other"},
        "excluded": {"allowed_policies_glob": "*", "disallowed_policies_glob": "aspen-*"},
        "inheriting": {"orphan": True},
    }
    for name, settings in roles.items():
        team.write(f"auth/token/roles/{name}", **settings)
    invite(team, "ruled")
    aspen("identity link ruled unix:5612")
    team.write("auth/unix/users/operator", uid=5612, policies="aspen-admins")
    listed = set(aspen("account admin").split())
    giving = [name for name in roles if f"auth/token/roles/{name}" in listed]
    assert giving == ["named", "matched", "not-excluded"]
    assert "auth/unix/users/operator" in listed
    assert "auth/unix/users/operator" in aspen("account admin ruled --remove", REFUSED)
