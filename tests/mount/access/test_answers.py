"""`aspen access` and `aspen audit search` on a cluster. Really trying is the judge of both."""

import base64
import json
import os
import random
import re
import shlex
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from itertools import takewhile

import pytest
from click.testing import CliRunner

from aspenfs import errors
from aspenfs.cli.aspen import aspen as aspen_command
from tests.mount.access import entrances
from tests.mount.access.entrances import REFS, acting_as, file, request, succeeds, users_socket
from tests.mount.access.sites import Person, Site
from tests.support.control.calling import REFUSED, Aspen
from tests.support.mount.bare_client import BareClient
from tests.support.secrets.people import rule
from tests.support.sizes import sized
from tests.support.waiting import wait_for

pytestmark = pytest.mark.mount
SMALL_LOG = True


@pytest.fixture(scope="module")
def shared():
    with ExitStack() as stack:
        site = Site(stack.enter_context)
        site.admin.call("topic.create_group", topic="t", group="g")
        yield site


@pytest.fixture
def site(shared):
    for node in shared.cluster.living:
        node.extend()
    return shared


def searched(site, words):
    lines = Aspen(site.cluster[3].state)(f"audit search --json {words}").splitlines()
    return [json.loads(line) for line in lines if not line.startswith("aspen: ")]


def acts(records):
    return {(one.get("act", one["operation"]), one["path"], one["result"]) for one in records}


def test_another_member_shows_what_a_person_has_done_with_git_by_every_way(site):
    ann, bob = Person(site, "ann", 5201), Person(site, "bob", 5202)
    site.admin.call("forge.set", name="app", writers=["ann"])
    ways = request(REFS + "upload-pack"), entrances.ssh("SSH key"), entrances.git_by_path
    for person, result in ((ann, "ok"), (bob, "AccessDenied")):
        for way in (*ways, file(".snapshots/s/forge/app.git/HEAD")):
            assert way(person)() == (person is ann)
        records = [one for one in searched(site, person.name) if one.get("act", "").startswith("git.")]
        assert {(one["path"], one["result"]) for one in records} == {("forge/app", result)}
        proofs = {(one["act"], one["uid"], one["token"].startswith("SHA256:")) for one in records}
        assert proofs - {("git.push", ann.uid, False)} == {
            *(("git.read", None, is_key) for is_key in (False, True)),
            *((act, person.uid, False) for act in ("git.read", "git.read_snapshot")),
        }
    [(ref, old, new)] = next(one for one in searched(site, "ann") if one.get("act") == "git.push")["details"][
        "refs"
    ]
    assert (old, new) == (None, site.node.sh(f"git -C forge/app.git rev-parse {ref}").strip())

    site.admin.call("forge.set", name="app", readers=["bob"])
    assert not request(REFS + "receive-pack")(bob)()
    assert not entrances.git_by_path(bob)()
    assert not entrances.call("forge.delete", name="app")(bob)()
    site.admin.write(f"identity/entity/id/{bob.id}", name="robert")
    site.cluster[3].catch_up()
    assert acts(searched(site, "robert")) >= {
        ("git.push", "forge/app", "NotPermitted"),
        ("git.push", "forge/app", "AccessDenied"),
        ("forge.delete", "forge/app", "NotPermitted"),
    }
    site.admin.write("identity/entity", name="bob")
    site.cluster[3].catch_up()
    assert {one["uid"] for one in searched(site, "bob")} == {0}, "root has added him, and he has done nothing"
    assert "bob also denotes the entity robert" in Aspen(site.node.state)("audit search bob")


def test_hooks_that_are_changed_as_files_are_recorded(site):
    site.node.sh("""cd cluster/hooks; text='events = ["kv.write"]\nexec.command = ["/bin/true"]'
        echo "$text" > h.toml; echo "$text" > draft; mv draft h.toml
        echo wrong > h.toml || true; rm h.toml""")
    records = [one for one in searched(site, "root") if one.get("act", "").startswith("hook.")]
    assert [one["act"] for one in records if one["result"] == "ok"] == ["hook.put", "hook.put", "hook.remove"]
    assert ("hook.put", "cluster", "InvalidArgument") in acts(records)
    assert all(one["details"] == {"name": "h"} for one in records)


def test_acts_of_administration_are_recorded_without_their_credentials(site, tmp_path):
    aspen = Aspen(site.cluster[1].state)
    ticket = site.admin.call("ticket.create", ttl_s=60)["ticket"]
    site.admin.call("ticket.revoke", ticket=ticket)
    for command in ("forge create old", "forge set old --reader anonymous", f"backup {tmp_path}/backup"):
        aspen(command)
    site.admin.call("forge.delete", name="old")
    records = [json.loads(line) for line in aspen("audit tail --trail admin -n 12").splitlines()]
    expected = "ticket.create ticket.revoke forge.create forge.set backup forge.delete"
    assert [(one["act"], one["uid"], one["result"]) for one in records] == [
        (act, 0, result) for act in expected.split() for result in ("begun", "ok")
    ]
    assert records[7]["details"]["readers"] == ["anonymous"]
    assert ticket not in json.dumps(records)
    assert len(aspen("audit tail --trail admin --path forge/old").splitlines()) == 6
    assert aspen("audit hash topics/t/publish").startswith("hmac-sha256:")
    assert "forge.delete" in aspen("audit search root --since 1h")
    pasted = "hvs." + "x" * 32
    with pytest.raises(errors.InvalidArgument, match="accessor"):
        site.cluster[3].call("audit.search", name=pasted)
    assert pasted not in aspen("audit search root --since 1h -n 0 --json")
    assert "no records" in aspen("audit search root --until 2001-01-01")
    assert "none is missing" in aspen("audit verify")
    [path] = (site.cluster[1].state / "audit/admin").iterdir()
    path.write_text(path.read_text().replace("anonymous", "colleague"))
    assert f"{path}:" in aspen("audit verify", REFUSED)


def test_the_trail_says_who_has_granted_what_behind_sudo(site):
    aspen = f"{sys.executable.rpartition('/')[0]}/aspen --state-dir {site.node.state} secrets"
    site.node.sh(f"""echo 5290 > /proc/self/loginuid; cat secrets/secret/app
        {aspen} allow 5291 secret/prod/ --write; {aspen} disallow 5291 secret/prod/""")
    records = searched(site, "5290")
    assert ("read", "secret/data/app", "ok") in acts(records)
    allowed, taken = (one["details"] for one in records if one["path"] == "auth/unix/users/user-5291")
    assert allowed["allow"] == taken["disallow"] == ["secret/data/prod/*", "secret/metadata/prod/*"]
    assert (allowed["uid"], allowed["write"]) == (5291, True)
    assert "uid 0 (login uid 5290)" in Aspen(site.node.state)("audit search 5290")
    assert "prod/" not in Aspen(site.node.state)("audit tail -n 1000")


def test_the_trail_has_the_rules_that_a_policy_had_for_a_while(site):
    text = rule("secret/data/brief/*", "read", "list") + rule("secret/data/brief/own", "deny")
    site.admin.write("sys/policies/acl/brief", policy=text)
    site.admin.write("sys/policy/brief", rules=base64.b64encode(rule("x").encode()).decode())
    site.admin.write("sys/policy/brief", policy="#" * 20_000)
    site.admin.call(
        "secrets.request", operation="delete", path="sys/policies/acl/brief", data={"policy": "{"}
    )
    rules = [["secret/data/brief/*", "read,list"], ["secret/data/brief/own", "deny"]]
    assert [one["details"] for one in searched(site, "secret/brief/")] == [{"policy_rules": rules}]
    later = [one["details"] for one in searched(site, "sys/policy/brief")]
    assert later == [{"policy_rules": [["x", "read"]]}, {"too_long": True}]
    assert "brief" not in Aspen(site.node.state)("audit tail -n 1000")


def test_a_rename_lifts_no_deny_and_tokens_follow_their_repository(site):
    aspen, fay = Aspen(site.cluster[1].state), Person(site, "fay", 5206)
    aspen("forge create team/pay --writer fay")
    site.admin.write("sys/policy/no-pay", policy=rule("forge/team/pay", "deny"))
    with users_socket(fay) as own:
        personal = own.call("account.create-token", name="pay", read=["team/pay"]).result["token"]
    job = json.loads(aspen("forge token job --read team/pay --json"))["token"]
    fay.authorization |= {"job": f"Bearer {job}", "pay": f"Bearer {personal}"}

    def fetch(name):
        path = f"/forge/{name}.git/info/refs?service=git-upload-pack"
        return [request(path, proof=proof)(fay)() for proof in ("job", "pay")]

    assert "the policy no-pay" in aspen("forge rename team/pay team/wages", REFUSED)
    with pytest.raises(PermissionError):
        os.rename(site.node.mountpoint / "forge/team", site.node.mountpoint / "forge/crew")
    site.admin.write("sys/policy/no-pay", policy=rule("forge/team/*", "deny"))
    aspen("forge rename team/pay team/wages")
    assert fetch("team/pay") == fetch("team/wages") == [True, True]
    aspen("forge create team/pay --writer fay")
    assert (fetch("team/pay"), fetch("team/wages")) == ([False, False], [True, True])
    assert site.admin.call("account.show", of="fay")["tokens"][-1]["read"] == ["team/wages"]
    site.admin.call("forge.delete", name="team/wages")
    aspen("forge create team/wages --writer fay")
    assert fetch("team/wages") == [False, False]
    for name in ("team/pay", "team/wages"):
        site.admin.call("forge.delete", name=name)
    assert {one["path"] for one in searched(site, "forge/team/")} >= {"forge/team/pay", "forge/team/wages"}


def test_an_auditor_needs_a_policy_and_reads_only_the_paths_that_it_allows(site):
    cay, auditor = Person(site, "cay", 5203), Person(site, "auditor", 5204)
    assert file("secrets/secret/app")(cay)()
    assert not request("/v1/secret/data/gone")(cay)()
    assert "secret/data" not in Aspen(site.node.state)("audit tail -n 1000")
    client, policy = users_socket(auditor), partial(site.admin.write, "sys/policy/auditor")
    site.admin.write(f"identity/entity/id/{auditor.id}", policies="auditor")

    def paths():
        pages = client.call("audit.search", name="cay").items
        return {json.loads(text)["path"] for page in pages for text in page or ()} & {
            "secret/data/app",
            "secret/data/gone",
        }

    policy(policy=rule("sys/*", "read"))
    for method in ("audit.search", "access.show"):
        with pytest.raises(errors.AccessDenied, match="read and sudo"):
            client.call(method, name="cay")
    policy(policy=rule("sys/audit-records", "read", "sudo") + rule("secret/data/app"))
    assert paths() == {"secret/data/app"}
    assert any(client.call("audit.search", name="secret/app").items)
    with pytest.raises(errors.AccessDenied):
        client.call("audit.search", name="secret/gone")
    policy(policy=rule("sys/audit-records", "read", "sudo", "list"))
    assert paths() == {"secret/data/app", "secret/data/gone"}


def test_the_commands_name_holders_credentials_and_rules(site):
    aspen, dee = Aspen(site.node.state), Person(site, "dee", 5205)
    host = searched(site, "dee")[0]["member"]  # where she has logged in
    site.admin.write("identity/group", name="team", member_entity_ids=[dee.id])
    site.admin.call("forge.set", name="app", readers=["@team"])
    site.admin.write("sys/auth/approle", type="approle")
    site.admin.write("auth/approle/role/ci", token_policies="work")
    site.admin.write("auth/unix/users/web", gid=5300, policies="work", hosts=host)
    for path in ("secret/app", "secret/data/app", "secrets/secret/app"):
        rights = json.loads(aspen(f"access who {path} --json"))["rights"]
        readers = {(one["name"], one["credential"]) for one in rights if one["way"] == "read secret/data/app"}
        assert readers >= {
            ("dee", "uid 5205"),
            ("dee", "login auth/userpass/users/dee"),
            ("approle:ci", "login auth/approle/role/ci"),
            ("@5300", f"gid 5300 on {host}"),
        }
        assert not dict(readers).keys() & {"nobody", "anonymous"}
    shown = json.loads(aspen("access show dee --json"))
    assert sorted(one["kind"] for one in shown["credentials"]) == [
        "login",
        "ssh-key",
        "token",
        "token",
        "token",
        "user",
    ]
    assert (shown["groups"], {one["path"] for one in shown["rights"]}) == (
        ["team"],
        {"forge/app", "topics/t", "exports/e"},
    )
    assert 'policy work: path "forge*" allows' in aspen("access who forge/app")
    assert "secret/*" in (text := aspen("access show dee"))
    assert dee.token not in text
    assert "export e has kv/open" in aspen("access check e write kv/open/key")
    for command, said in (
        ("check dee write forge/app", "not among the admins or writers"),
        ("show nobody-at-all", "unknown name"),
        ("who forge/none", "no repository"),
        ("who none/app", "no secrets engine"),
        ("who files/a", "decided by file modes"),
    ):
        assert said in aspen(f"access {command}", REFUSED)


def log_in(site, name, password):
    return site.admin.write(f"auth/userpass/login/{name}", password=password)["auth"]


def test_a_search_knows_every_spelling_and_fails_for_what_nothing_knows(site):
    aspen, admin = Aspen(site.cluster[3].state), site.admin
    admin.write("secret/data/found/it", data={"value": "v"})
    admin.write("auth/userpass/users/carl", password="right", token_policies="work")
    assert "wrote the user carl (token_policies=work)" in aspen("audit search carl")
    for name in ("carl", "my-password"):
        with pytest.raises(errors.InvalidArgument):
            log_in(site, name, "wrong")
    auth = log_in(site, "carl", "right")
    admin.call("secrets.request", operation="read", path="secret/data/found/it", token=auth["client_token"])
    entity, read = auth["entity_id"], ("read", "secret/data/found/it", "ok")
    people = "carl", "userpass:carl", entity, f"entity_{entity[:8]}"
    for name in (*people, auth["accessor"], "secret/found/it", "secret/found", "secret/"):
        assert read in acts(searched(site, name)), name
    assert {one["path"] for one in searched(site, "secret/found/")} == {read[1]}
    assert "my-password" not in aspen("audit search -n 0 --json")
    for path in ("auth/userpass/users/carl", f"identity/entity/id/{entity}"):
        admin.call("secrets.request", operation="delete", path=path, data={})
    for name in people:
        assert {read, ("update", "auth/userpass/login/carl", "ok")} <= acts(searched(site, name)), name
    assert "no records" in aspen(f"audit search {auth['accessor']} --until 2001-01-01")
    assert "was deleted" in aspen("access show carl", REFUSED)
    for name, said in {
        "my-password": "unknown name",
        "987654": "unknown name",
        "secret/typo": "no record has",
    }.items():
        assert said in aspen(f"audit search {name}", REFUSED)
    assert "my-password" not in aspen("audit search -n 0 --json")


def cells(text, head):
    """Returns the column `head` of the first table that has it."""
    lines = text.splitlines()
    at = next(at for at, line in enumerate(lines) if head in line.split())
    start, end = re.search(rf"{head} +", lines[at]).span()
    return {
        line[start:end].strip()
        for line in takewhile(lambda one: one[:6] not in ("", "aspen:"), lines[at + 1 :])
    }


def test_each_name_that_a_command_prints_is_taken_by_the_reports(site):
    aspen, admin, joy = Aspen(site.node.state), site.admin, Person(site, "joy", 5230)
    admin.write("secret/data/named/it", data={"value": "v"})
    admin.write("sys/auth/named", type="jwt")
    admin.write("auth/named/role/all", role_type="jwt", user_claim="sub", bound_subject="s", policies="work")
    admin.write("auth/userpass/users/kim", password="kim", policies="work", token_bound_cidrs="127.0.0.0/8")
    admin.call("forge.create", name="named", readers=["*", "anonymous"])
    aspen("identity group namers --add joy --policies work")
    assert request("/v1/secret/data/named/it")(joy)()
    names = {"@namers", "namers", "daemon (local)", "uid 0 (login uid 5290)"}
    for user in ("@daemon", "@5231", "5232 --host n1"):
        names.add(re.search(r"(?m)^([^ ,]+).* may read", aspen(f"secrets allow {user} secret/named/"))[1])
    for path in ("secret/named/it", "forge/named"):
        names |= cells(text := aspen(f"access who {path}"), "NAME") | cells(text, "WITH")
    names |= cells(aspen("access show joy"), "CREDENTIAL") | cells(aspen("audit search secret/named/"), "WHO")
    for name in sorted(names):
        site.server.call("access.check", name=name, action="read", path="secret/named/it")
        site.server.call("audit.search", name=name, count=1)
    assert names >= {"@daemon", "gid 5231", "uid 5232 on n1", "login auth/named/role/all", "no credential"}

    for name in cells(aspen("access show joy"), "CREDENTIAL"):
        shown = json.loads(aspen(f"access show '{name}' --json"))
        assert name in [one["credential"] for one in shown["credentials"]]
    assert "secret/data/named/*" in aspen("access show @daemon")
    assert "may read" in aspen("access check @namers read secret/named/it")
    with acting_as(5231):
        (site.node.mountpoint / "secrets/secret/named/it").read_bytes()
    for name, who in (("@5231", 5231), ("@namers", "joy")):
        reads = [one for one in searched(site, name) if one["path"] == "secret/data/named/it"]
        assert {one.get("entity", one["uid"]) for one in reads} == {who}
    for name in ("@namers", "@daemon", "named:all"):
        assert "name one of them" in aspen(f"identity revoke {name}", REFUSED)
    for name in ("@typo", "@987654", "named:typo"):
        assert "unknown name" in aspen(f"audit search {name}", REFUSED)
    admin.call("forge.delete", name="named")


def test_reports_call_somebody_without_a_chosen_name_by_the_login(site):
    aspen = Aspen(site.cluster[1].state)
    site.admin.write("auth/userpass/users/lee", password="right", token_policies="work")
    auth = log_in(site, "lee", "right")
    site.admin.call("secrets.request", operation="read", path="secret/data/app", token=auth["client_token"])
    generated = f"entity_{auth['entity_id'][:8]}"
    for line in ("access who secret/app", "access show lee", "audit search lee"):
        assert generated in aspen(f"{line} --json")
        assert "userpass:lee" in (said := aspen(line))
        assert generated not in said
    for line in ("group lees --add userpass:lee", "disable lee", "enable userpass:lee"):
        assert "userpass:lee" in aspen(f"identity {line}")


def test_a_search_follows_a_repository_back_through_its_renames(site):
    aspen = Aspen(site.cluster[1].state)
    aspen("forge create one/a --reader before")
    site.admin.call("forge.delete", name="one/a")
    for line in ("create one/a --reader own", "rename one/a one/b", "create one/a --reader after"):
        aspen(f"forge {line}")
    site.node.catch_up()
    os.rename(site.node.mountpoint / "forge/one", site.node.mountpoint / "forge/two")
    records = [one for one in searched(site, "forge/two/b") if one["result"] == "ok"]
    assert [(one["act"], one["path"]) for one in records] == [
        ("forge.create", "forge/one/a"),
        ("forge.rename", "forge/one/a"),
        ("forge.rename", "forge/one/b"),
    ]
    assert records[0]["details"]["readers"] == ["own"]
    assert "after" in str(searched(site, "forge/two/"))
    for name in ("two/a", "two/b"):
        site.admin.call("forge.delete", name=name)


def test_the_records_of_a_path_have_its_grants_and_no_probes_of_allow(site):
    aspen = Aspen(site.cluster[1].state)
    site.admin.write("secret/data/pg/db", data={"value": "v"})
    for line in ("allow 5240 secret/pg/", "allow 5241 secret/pg/db", "allow 5242 secret/pg2/new"):
        aspen(f"secrets {line}")
    aspen("secrets disallow 5241 secret/pg/db")
    for path, uids in (("secret/pg/", [5240, 5241, 5241]), ("secret/pg/db", [5240, 5241, 5241])):
        assert [one["details"]["uid"] for one in searched(site, path) if "details" in one] == uids
    assert {one["operation"] for one in searched(site, "secret/pg2/")} == {"update"}
    assert "write keys/open/" in aspen("secrets allow 5243 keys/open", REFUSED)


def test_a_search_finds_the_failed_logins_of_somebody_who_has_never_logged_in(site):
    site.admin.write("auth/userpass/users/gus", password="right")
    with pytest.raises(errors.InvalidArgument):
        log_in(site, "GUS", "wrong")
    assert [one.get("reason") for one in searched(site, "gus")] == [None, "wrong password"]  # root wrote him


def test_people_without_an_identity_can_be_disabled_and_no_guess_gives_a_right(site):
    aspen, token = Aspen(site.cluster[1].state), site.admin.token("erik")
    site.admin.write("auth/userpass/users/dora", password="right")
    for name in ("erik", "userpass:dora", "5207"):
        assert "is disabled" in aspen(f"identity disable {name}")
        assert json.loads(aspen(f"access show {name} --json"))["disabled"]
    with pytest.raises(errors.InvalidArgument, match="disabled"):
        log_in(site, "dora", "right")
    with pytest.raises(errors.AccessDenied, match="disabled"):
        site.admin.call("secrets.request", operation="read", path="auth/token/lookup-self", token=token)
    assert "valid again" in aspen("identity enable erik")
    assert "do you mean" in aspen("identity group admins --add dora", REFUSED)
    assert "unknown name" in aspen("identity disable typo", REFUSED)
    assert json.loads(aspen("identity show typo --json", REFUSED))["error"] == "Refused"


def test_revoke_ends_all_that_a_person_holds_and_nothing_of_others(site):
    aspen, admin = Aspen(site.cluster[1].state), site.admin
    hal, ida = Person(site, "hal", 5208), Person(site, "ida", 5209)
    admin.write("pki/root/generate/internal", common_name="CA", key_type="ec", ttl="10h")
    admin.write("pki/roles/any", allow_any_name=True, key_type="ec", ttl="1h")
    admin.write(
        "sys/policy/issue", policy=rule("pki/issue/*", "update") + rule("auth/token/create", "update")
    )
    admin.call("forge.set", name="app", readers=["hal", "ida"])
    serials = {}
    for one in (hal, ida):
        admin.write(f"identity/entity/id/{one.id}", policies="work,issue")
        send = partial(admin.call, "secrets.request", operation="update", token=one.token)
        serials[one] = send(path="pki/issue/any", data={"common_name": one.name})["data"]["serial_number"]
        admin.write(f"auth/userpass/users/{one.name}", token_type="batch")
        one.authorization["batch"] = f"Bearer {log_in(site, one.name, str(one.uid))['client_token']}"

    def served(person):
        ways = {proof: request(REFS + "upload-pack", proof=proof) for proof in person.authorization}
        ways |= {proof: entrances.ssh(proof) for proof in person.keys}
        ways["session"] = request("/account", proof="session")
        found = {proof for proof, way in ways.items() if way(person)()}
        status = admin.call("secrets.request", operation="read", path=f"pki/cert/{serials[person]}")["data"]
        return found | (set() if status["revocation_time"] else {"certificate"})

    assert len(everything := served(hal)) == 9
    aspen("identity disable hal")
    answer = json.loads(aspen("identity revoke hal --json"))
    assert "valid again" not in aspen("identity enable hal")
    assert (served(hal), served(ida)) == (set(), everything)
    for word in ("password", "(personal)", "SSH key", serials[hal], "batch tokens", "SSH certificates"):
        assert word in str(answer["ended"])
    assert "Unix account 5208" in str(answer["left"])
    admin.write("auth/userpass/users/hal/password", password="new")
    hal.authorization["batch"] = f"Bearer {log_in(site, 'hal', 'new')['client_token']}"
    assert served(hal) == {"batch"}
    assert "identity.revoke" in aspen("audit search root")
    assert "accessors" in aspen("identity revoke root", REFUSED)


def test_revoke_ends_the_secret_ids_and_tokens_of_a_role_and_of_a_client(site):
    aspen, admin = Aspen(site.cluster[1].state), site.admin
    admin.write("sys/auth/jobs", type="approle")
    admin.write("auth/jobs/role/build", role_id="build")
    secret_id = admin.write("auth/jobs/role/build/secret-id")["data"]["secret_id"]
    accessor = admin.write("auth/jobs/login", role_id="build", secret_id=secret_id)["auth"]["accessor"]
    said = aspen("identity revoke jobs:build")
    assert f"ended: token {accessor}" in said
    assert "ended: secret ID" in said
    with pytest.raises(errors.InvalidArgument):
        admin.write("auth/jobs/login", role_id="build", secret_id=secret_id)
    admin.call("client.add", name="e", client="laptop", ttl_s=60)
    assert "(token-client-laptop)" in aspen("identity revoke laptop")


def test_who_names_a_providers_group_whose_members_have_not_logged_in(site):
    site.admin.write("sys/auth/sso", type="jwt")
    Aspen(site.node.state)("identity group engineers --alias sso:engineering --policies work")
    assert "provider's group sso:engineering" in str(who(site, "secret/app")["notes"])
    assert "provider's group" not in str(who(site, "transit/encrypt/k")["notes"])


def test_allow_and_the_status_name_a_uid_that_has_another_name(site):
    rule_path, aspen = "auth/unix/users/user-ghost", Aspen(site.node.state)
    answer = site.admin.write(rule_path, allow="secret/data/app", uid=2, account="ghost")
    said = "uid 2 is bin, so the grant user-ghost does not hold there"
    assert sorted(answer["warnings"]) == [f"on n{number}, {said}" for number in (1, 2, 3)]
    assert "may not read" in aspen("access check bin read secret/app", REFUSED)
    assert wait_for(lambda: said in str(site.node.call("status")["warnings"]))
    aspen(f"secrets delete {rule_path}")


def who(site, path):
    return json.loads(Aspen(site.node.state)(f"access who {path} --json"))


def test_who_shows_a_user_whom_only_other_members_admit(site):
    site.admin.call("forge.create", name="elsewhere", readers=["5310"])
    site.admin.write("sys/policy/not-here", policy=rule("forge/*", "deny"))
    others = sorted({"n1", "n2", "n3"} - {here := f"n{site.node.number}"})
    site.admin.write("auth/unix/users/guest", uid=5310, policies="not-here", hosts=here)
    rights = who(site, "forge/elsewhere")["rights"]
    assert {one["credential"] for one in rights if one["name"] == "5310"} == {
        f"uid 5310 on {', '.join(others)}"
    }


def test_who_shows_accounts_without_rights_of_their_own_as_one(site):
    site.admin.call("forge.create", name="common", readers=["*", "bin"])
    site.admin.write("sys/policy/not-common", policy=rule("forge/common", "deny"))
    site.admin.write("auth/unix/users/outcast", uid=5311, policies="not-common")
    answer = who(site, "forge/common")
    site.admin.call("forge.delete", name="common")
    names = {one["name"] for one in answer["rights"]}
    assert {"any other local user", "bin", "daemon", "nobody", "5311"} - names == {"daemon", "nobody", "5311"}
    assert any("excludes" in note and "5311" in note for note in answer["notes"])


def test_an_absolute_path_in_the_mount_stands_for_its_resource(site, tmp_path):
    (link := tmp_path / "link").symlink_to(site.node.mountpoint)
    for path, resource in {
        "secrets/secret/app": "secrets/secret/app",
        "secrets/secret": "secrets/secret/*",
        "kv/%empty/100%25": "kv//100%",
        "forge/app.git/HEAD": "forge/app",
        "topics/t/publish": "topics/t",
    }.items():
        assert who(site, link / path)["path"] == resource
    for path, said in {
        "files/a": "decided by file modes",
        "kv/open": "name one",
        "secrets/secret/app.d/value": "as the API does",
    }.items():
        assert said in Aspen(site.node.state)(f"access who {link / path}", REFUSED)


# --- `check` against really trying ---


def written(path):
    def probe(person):
        with acting_as(person.uid):
            return succeeds((person.site.node.mountpoint / path).write_bytes, b"v\n")

    return lambda person: partial(probe, person)


def either(*ways):
    return lambda person: lambda: any(way(person)() for way in ways)


def mounted(person):
    site = person.site

    def attach():
        BareClient(site.loop, site.address, site.export._replace(token=person.token)).close()

    return partial(succeeds, attach)


TRIES = [
    *(("read", f"secret/{name}", "user", file(f"secrets/secret/{name}")) for name in ("app", "a/b")),
    *(("read", f"secret/{name}", "token", request(f"/v1/secret/data/{name}")) for name in ("app", "a/b")),
    ("write", "secret/a/b", "token", request("/v1/secret/data/a/b", {"data": {"value": "v"}})),
    ("write", "secret/a/b", "user", written("secrets/secret/a/b")),
    ("list", "secret/a", "token", request("/v1/secret/metadata/a?list=true")),
    ("read", "kv/some/key", "user", either(file("kv/some/key"), file("secrets/keys/some/key"))),
    ("write", "kv/some/key", "user", either(written("kv/some/key"), written("secrets/keys/some/key"))),
    ("read", "kv/open/key", "user", file("kv/open/key")),
    ("read", "kv/some/key", "token", request("/v1/keys/some/key")),
    ("read", "forge/app", "user", file("forge/app.git/HEAD")),
    ("write", "forge/app", "user", entrances.git_by_path),
    ("admin", "forge/app", "token", request("/api/v1/forge/set", {"name": "app", "description": "d"})),
    ("read", "forge/app", "token", request(REFS + "upload-pack")),
    ("read", "forge/app", "personal", request(REFS + "upload-pack", proof="personal token")),
    ("read", "forge/app", "ssh-key", entrances.ssh("SSH key")),
    ("propose", "forge/app", "token", request(REFS + "receive-pack")),
    ("write", "topics/t", "user", written("topics/t/publish")),
    ("write", "topics/t", "token", request("/api/v1/topics/t/publish", {"messages": [{"payload": "m"}]})),
    ("read", "topics/t", "token", request("/api/v1/topics/t/groups/g/receive", {"wait_ms": 0})),
    ("read", "exports/e", "token", mounted),
]
LABELS = {"user": "uid ", "token": "(userpass-", "personal": "(personal)", "ssh-key": "SSH key"}
# The seeds below were chosen for their draws from exactly these.
RULE_PATHS = (
    "secret/*",
    "forge*",
    "topics/*",
    "keys/*",
    "events/*",
    "exports/*",
    "identity/*",
    "sys/metrics",
    "sys/access",
    "sys/audit-records",
    "secret/data/app",
    "secret/+/a/*",
    "forge/app",
    "topics/t/publish",
    "keys/some/*",
    "exports/e",
)
CAPABILITIES = ["deny"], ["read"], ["read", "list"], ["update"], *[["read", "update", "list", "sudo"]] * 3


def shuffle_rights(site, people, chance):
    def some(items, share=0.4):
        return [item for item in items if chance.random() < share]

    admin, names = site.admin, [*(one.name for one in people), "@crew"]
    for policy in "pqr":
        rules = (rule(path, *chance.choice(CAPABILITIES)) for path in ["other", *some(RULE_PATHS)])
        admin.write(f"sys/policy/{policy}", policy="".join(rules))
    admin.write(
        "identity/group/name/crew", policies=some("pqr"), member_entity_ids=[one.id for one in some(people)]
    )
    for one in people:
        admin.write(
            f"identity/entity/id/{one.id}", policies=some("pqr", 0.6), disabled=chance.random() < 0.15
        )
    roles = {role: some(names, 0.25) for role in ("contributors", "writers", "admins")}
    admin.call("forge.set", name="app", readers=some([*names, "anonymous"], 0.25), **roles)
    admin.call("topic.configure", topic="t", publishers=some(f"uid:{one.uid}" for one in people))
    for path, modes in (("kv/some", (0o755, 0o711, 0o700)), ("kv/some/key", (0o600, 0o644, 0o666, 0o200))):
        os.chown(site.node.mountpoint / path, chance.choice(people).uid, 0)
        os.chmod(site.node.mountpoint / path, chance.choice(modes))
    site.node.catch_up()


@pytest.mark.timeout(850)  # a release check gives its forty rounds a part of a core
def test_check_agrees_with_really_trying_for_random_people_and_paths(site, monkeypatch):
    people, outcomes = [Person(site, f"p{uid}", uid) for uid in range(5210, 5213)], set()
    site.admin.write("secret/data/a/b", data={"value": "v"})
    site.node.sh("mkdir kv/some; echo v > kv/some/key")
    wrong = []
    for seed in sized((0, 1, 2, 29), long=range(40)):  # 29 has a disabled person and a public repository
        for node in site.cluster.living:
            node.extend()
        shuffle_rights(site, people, chance := random.Random(seed))
        for action, path, kind, way in TRIES:
            person = chance.choice(people)
            answer = site.server.call("access.check", name=person.name, action=action, path=path)
            rows = [one for one in answer["decisions"] if LABELS[kind] in one["credential"]]
            with ExitStack() as connections:
                monkeypatch.setattr(site, "keep", connections.enter_context)
                is_served = way(person)()
            if not rows or is_served != any(one["allowed"] for one in rows):
                wrong.append((seed, action, path, kind, is_served, [one["rule"] for one in rows]))
            outcomes.add((path.partition("/")[0], is_served))
    assert not wrong, "\n".join(map(str, wrong))
    assert len(outcomes) == 10, "each kind of resource was both served and refused"


# --- random commands, whose words must agree with the reports and with really trying ---

SECRETS = "secret/r/a", "secret/r/sub/b"
GRANTED = (*SECRETS, "secret/r/", "secret/r/sub/")
REPOSITORIES = "r/x", "r/y", "s/x"


class Administration:
    """Runs commands at one member, tries at a second, and searches at the third."""

    def __init__(self, site, seed):
        self.site, self.chance, self.aspen = site, random.Random(seed), Aspen(site.cluster[1].state)
        self.person, self.repository, self.outcomes = Person(site, f"s{seed}", 5400 + seed), "r/x", set()
        site.admin.write("sys/policy/seeded", policy=rule("forge/*"))
        site.admin.write(f"identity/entity/id/{self.person.id}", policies="seeded")
        site.admin.call("forge.create", name="r/x", readers=[self.person.name])
        self.login = self.person.name
        self.may = self.tried()

    def spelling(self):
        one = self.person
        return self.chance.choice(
            (one.name, one.id, f"userpass:{self.login}", f"unix:{one.uid}", f"'uid {one.uid}'")
        )

    def ways(self):
        for path in SECRETS:
            yield "read", path, "uid ", file(f"secrets/{path}")
            yield "write", path, "uid ", written(f"secrets/{path}")
        refs = f"/forge/{self.repository}.git/info/refs?service=git-upload-pack"
        yield "read", f"forge/{self.repository}", "(userpass-", request(refs)

    def tried(self):
        """Returns what is served, after checking that `access check` and `audit search` say the same."""
        found, since = {}, datetime.now(UTC).isoformat()
        for action, path, label, way in self.ways():
            is_served = found[action, path if path in SECRETS else "forge"] = way(self.person)()
            name = self.spelling().strip("'")
            rows = self.site.server.call("access.check", name=name, action=action, path=path)["decisions"]
            assert is_served == any(one["allowed"] for one in rows if label in one["credential"]), (
                action,
                path,
            )
            self.outcomes.add((action, path.partition("/")[0], is_served))
        for path in SECRETS:
            for name in (self.spelling(), path):
                reads = acts(searched(self.site, f"{name} --since {since}"))
                assert (("read", path.replace("/", "/data/", 1), "ok") in reads) == found["read", path], name
        return found

    def run(self, line):
        """Returns what a command has printed, or None if it is refused. Then it must have changed nothing."""
        print("aspen", line)
        done = CliRunner().invoke(aspen_command, ["--state-dir", str(self.aspen.state), *shlex.split(line)])
        print(done.output)
        assert done.exit_code in (0, REFUSED)
        if not done.exit_code and line.startswith("forge rename"):
            self.repository = line.split()[-1]
        self.before, self.may = self.may, self.tried()
        self.outcomes.add((*line.split()[:2], not done.exit_code))
        assert not done.exit_code or self.may == self.before
        return None if done.exit_code else done.stdout

    def grant(self):
        verb, path = self.chance.choice(("allow", "allow", "allow", "disallow")), self.chance.choice(GRANTED)
        user = self.chance.choice((str(self.person.uid), self.person.name, f"@{self.person.uid}"))
        said = self.run(f"secrets {verb} {user} {path}{self.chance.choice(('', ' --write'))}")
        assert verb == "disallow" or self.may.items() >= {one for one in self.before.items() if one[1]}
        lines = re.findall(r"may (read but not write|read|write|not read) ([^(\n]+)", said or "")
        rights = {one: right for right, paths in lines for one in paths.strip().split(", ")}
        assert said is None or path in rights
        for secret in SECRETS if user[0] != "@" else ():  # a group's lines leave out its users' own rules
            fitting = (one for one in rights if one == secret or (one[-1] == "/" and secret.startswith(one)))
            if right := rights.get(max(fitting, key=len, default="")):
                assert self.may["read", secret] == (right != "not read")
                assert self.may["write", secret] == (right == "write")

    def suspend(self):
        verb = self.chance.choice(("disable", "enable", "enable"))
        assert f"{self.person.name} is {verb}d" in self.run(f"identity {verb} {self.spelling()}")
        assert verb == "enable" or not any(self.may.values())

    def rename_person(self):
        self.person.name += "x"
        self.run(f"secrets write identity/entity/id/{self.person.id} name={self.person.name}")
        assert self.may == self.before

    def deny(self):
        denied = self.chance.choice((self.repository, self.repository[0] + "/*", "none"))
        self.site.admin.write("sys/policy/seeded", policy=rule("forge/*") + rule(f"forge/{denied}", "deny"))
        self.may = self.tried()

    def rename_repository(self):
        name = self.chance.choice([one for one in REPOSITORIES if one != self.repository])
        self.run(f"forge rename {self.repository} {name}")
        assert self.may["read", "forge"] <= self.before["read", "forge"]

    def revoke(self):
        assert "ended: token" in self.run(f"identity revoke {self.spelling()}")
        self.run(f"identity enable {self.spelling()}")
        assert not self.may["read", "forge"]
        self.site.admin.write(f"auth/userpass/users/{self.login}/password", password="new")
        self.person.authorization["token"] = f"Bearer {log_in(self.site, self.login, 'new')['client_token']}"
        self.may = self.tried()


@pytest.mark.timeout(850)  # a release check gives its twelve rounds a part of a core
def test_random_commands_do_what_they_print_and_what_the_reports_say(site, monkeypatch):
    outcomes = set()
    for path in SECRETS:
        site.admin.write(path.replace("/", "/data/", 1), data={"value": "v"})
    for seed in sized((2,), long=range(12)):
        for node in site.cluster.living:
            node.extend()
        with ExitStack() as connections:
            monkeypatch.setattr(site, "keep", connections.enter_context)
            admin = Administration(site, seed)
            steps = [admin.grant] * 8 + [admin.suspend, admin.deny, admin.rename_repository] * 2
            steps += [admin.rename_person, admin.revoke]
            steps += [site.cluster[1 + seed % 3].restart] * sized(0, long=1)
            admin.chance.shuffle(steps)
            for step in steps:
                step()
        site.admin.call("forge.delete", name=admin.repository)
        outcomes |= admin.outcomes
    both = [
        ("forge", "rename"),
        ("read", "secret"),
        ("write", "secret"),
        ("read", "forge"),
    ]
    assert outcomes >= {(*one, result) for one in both for result in (False, True)}
    assert ("secrets", "allow", False) not in outcomes, "a grant only adds, so none is refused"


def test_a_sealed_member_still_records_and_a_lost_one_is_named(site):
    eve, aspen = Person(site, "eve", 5220), Aspen(site.node.state)
    site.admin.call("forge.set", name="app", writers=["eve"])
    site.server.write("sys/seal")
    assert entrances.git_by_path(eve)()
    assert "this node is sealed" in aspen("access check eve write forge/app")
    assert "sealed" in aspen("access who secret/app", REFUSED)
    assert "records may be missing" in aspen("audit search eve")
    assert "cannot check the deny rules" in aspen("forge rename app other", REFUSED)
    assert {one["name"] for one in who(site, "kv/open/key")["rights"] if "policy" in one["rule"]} <= {"root"}
    assert "may be missing (the member is sealed)" in Aspen(site.cluster[3].state)("access who secret/app")
    site.cluster[3].kill()
    said = aspen("audit search eve", REFUSED)
    assert "git.push" in said
    assert "some members are missing" in said
    site.node.insist("member", "remove", "n3")
    site.cluster.wait_for(lambda: not site.node.call("audit.search", name="eve")["missing"])
    assert site.node.call("audit.search", name="eve")["removed"] == ["n3"]
