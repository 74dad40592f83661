"""The page /audit and `aspen audit search` say who has done what to whom, in one row for each act."""

import json
import re
import time
from urllib.parse import quote

import pytest

from aspenfs.features.access.service.audit.paths import RECORDS_PATH
from tests.mount.site.team import PASSWORD
from tests.support.mount.visitors import Visitor
from tests.support.secrets import totp

SMALL_LOG = True
HAS_EXPORTS = True
UNTIL = "2099-01-31T00:00:00Z"
FIRST_INVITATION = (
    "enabled the login method userpass, and wrote the policy people (forge-account/*: update; "
    'forge/*: read,update,sudo; "forge/{{identity.entity.name}}/*": create,read,update,delete,sudo), '
    "and edited the group @people (policies=people), and invited first"
)
FIRST_ADMINISTRATOR = (
    "wrote the policy aspen-admins (*: create,read,update,patch,delete,list,sudo), "
    "and edited the group @aspen-admins (policies=aspen-admins), and added first to @aspen-admins"
)


def rows(team, name="", **query):
    """Returns the page's rows as "WHO: WORDS", the oldest first."""
    page = team.admin.get("/audit", params={"q": name, **query})
    callers = [who.removesuffix(" from 127.0.0.1") for who in page.texts("li/strong")]
    return [f"{who}: {words}" for who, words in zip(callers, page.texts("li/details/summary"), strict=True)][
        ::-1
    ]


def rows_after(team, act):
    """Runs `act`, and returns the rows that it has added."""
    mark = f"mark{time.time_ns()}"
    team.write(f"secret/data/{mark}", data={"value": "v"})
    act()
    found = rows(team)
    return found[found.index(f"root: wrote secret/{mark}") + 1 :]


def printed(team, name):
    """Returns the last column of the command's table."""
    head, *lines = team.sh(f"aspen audit search {name}").splitlines()
    return [line[head.index("DETAILS") :] for line in lines]


def test_each_command_is_one_row_in_words(team, tmp_path):
    team.sh(f"ssh-keygen -q -t ed25519 -N '' -C laptop -f {tmp_path}/key")
    fingerprint = team.sh(f"ssh-keygen -l -f {tmp_path}/key").split()[1]
    acts = {
        "account invite first": FIRST_INVITATION,
        "forge create shop": "created the repository shop",
        f"account invite kim --group ops --until {UNTIL}": f"invited kim to @ops until {UNTIL}",
        "account invite gus --guest --write shop": "changed the settings of the repository shop "
        "(writers=[root, gus]), and invited gus as a guest (write=[shop])",
        "account admin first": FIRST_ADMINISTRATOR,
        "account invite kim --reset --sign-out": "revoked the password of kim, with a link for a new one, "
        "and signed out kim",
        f"account key add {tmp_path}/key.pub --of kim": f"added the SSH key {fingerprint} for kim "
        "(title=laptop)",
        "account second-factor reset kim": "reset the second factor of kim",
        "account unlock kim": "unlocked kim",
        "account invite typo": "invited typo",
        "account remove typo --yes": "removed typo, who had never signed in",
        "identity until kim never": "removed the end date of kim",
        "identity link kim unix:daemon": "linked a login to kim",
        "identity unlink unix:daemon": "unlinked a login from kim",
        "identity group ops --add first": "added first to @ops",
        "secrets allow @ops secret/a/": "shared secret/a/ with @ops",
        "secrets allow kim secret/b": "shared secret/b with kim",
        "forge set shop --reader @ops": "changed the settings of the repository shop "
        "(readers=[@ops] dropped=(readers=[*]))",
        "forge token bot": "created a token for repositories in the name of bot, valid for 32 days",
        "export create e files": "created the export e, valid for 32 days (paths=[[files, true]] client=e)",
        "client add e pc --owner kim": "added the client pc to the export e, valid for 32 days (owner=kim)",
        "client revoke pc": "revoked the client pc",
        "snapshot create s": "took the snapshot s",
        "snapshot delete s": "deleted the snapshot s",
    }
    script = "\n".join(f"aspen {command} 2>&1" for command in acts)
    assert rows_after(team, lambda: team.sh(script)) == [f"root: {words}" for words in acts.values()]

    to_kim = [words for command, words in acts.items() if re.search("kim|unlink", command)]
    assert rows(team, "kim") == [f"root: {words}" for words in to_kim]
    assert [words for words in printed(team, "kim") if "preview" not in words] == to_kim
    to_ops = ["added kim to @ops", *(words for command, words in acts.items() if "ops" in command)]
    to_ops.remove(f"invited kim to @ops until {UNTIL}")
    assert rows(team, "@ops") == [f"root: {words}" for words in to_ops]
    assert printed(team, "@ops") == to_ops
    assert rows(team, "typo") == ["root: invited typo", "root: removed typo, who had never signed in"]


def test_a_program_joins_its_own_requests_by_a_header_and_hides_none(team):
    def send(person, path):
        headers = {"x-vault-token": person.token, "X-Aspen-Act": "one"}
        return person.request("POST", f"/v1/{path}", json={}, headers=headers).response

    ann, bob = (team.person({"identity/group/name/*": "create update"}) for _ in range(2))

    def requests():
        assert send(ann, "identity/group/name/one").ok
        assert not send(ann, "sys/seal").ok
        assert send(ann, "identity/group/name/two").ok
        assert send(bob, "identity/group/name/three").ok

    joined, other = (row.partition(": ")[2] for row in rows_after(team, requests))
    assert joined.startswith(
        "edited the group @one, and tried to seal the secrets, and edited the group @two"
    )
    assert other == "edited the group @three"


def test_a_role_that_a_policy_gives_is_found_under_the_name_of_its_holder(team):
    team.call("forge.create", name="vault")
    (team.mount.mountpoint / "forge/vault/policy.toml").write_text('admins = ["root", "games"]  # new\n')
    assert printed(team, "games") == ["wrote the policy of the repository vault (admins=[root, games])"]


def test_a_list_that_is_replaced_is_found_under_the_names_that_it_drops(team):
    team.sh("aspen forge create till --writer news; aspen topic create sales --publisher news")
    policy = team.mount.mountpoint / "forge/till/policy.toml"
    team.sh("aspen forge set till --writer root")
    policy.write_text('admins = ["root", "news"]\n')
    policy.write_text('admins = ["root"]\n')
    team.sh("aspen topic set sales --publisher root")
    *_, by_command, _, by_file, of_topic = printed(team, "news")
    assert by_command.endswith("repository till (writers=[root] dropped=(writers=[news]))")
    assert by_file.endswith("repository till (admins=[root] dropped=(admins=[news]))")
    assert of_topic.endswith("topic sales (publishers=[uid:0] dropped=(publishers=[uid:9]))")


def test_a_group_whose_members_are_replaced_is_found_under_one_that_it_drops(team):
    names = ["dee", *(f"clerk{number}" for number in range(30))]  # too many for a short record
    ids = [team.write("identity/entity", name=name)["data"]["id"] for name in names]
    team.write("identity/group/name/clerks", member_entity_ids=ids)
    team.write("identity/group/name/clerks", member_entity_ids=ids[1:])
    *_, added, dropped = printed(team, "dee")
    assert added.startswith("edited the group @clerks (member_entity_ids=[dee, clerk0, ")
    assert dropped.startswith("removed dee from @clerks")


def test_a_groups_rename_has_both_names_and_its_deletion_is_found_under_its_members(team):
    member = team.write("identity/entity", name="flo")["data"]["id"]
    group = team.write("identity/group", name="eng", member_entity_ids=[member])["data"]["id"]
    team.write(f"identity/group/id/{group}", name="engr")
    team.write("identity/group", id=group, name="makers")
    assert printed(team, "@makers")[-2:] == [
        "renamed the group @eng to @engr",
        "renamed the group @engr to @makers",
    ]
    team.admin.submit(team.admin.get("/groups?name=makers"), "delete")
    assert printed(team, "flo")[-1] == "deleted the group makers, and removed flo from it"


def test_what_the_pages_did_to_a_person_is_found_under_their_name(team):
    admin = team.admin
    address, fields = admin.get("/people").form("invite")
    unchecked = {
        name: text for name, text in fields.items() if not name.startswith(("guest", "group", "link"))
    }
    assert admin.post(address, unchecked | {"name": "cy"}).status == 200
    team.sh("aspen topic create cy; aspen identity group cy --policies none")  # namesakes
    address = f"/people/{team.read('identity/entity/name/cy')['id']}"
    admin.submit(admin.get(address), "set-end", until="2099-01-30")
    admin.submit(admin.submit(admin.get(address), "preview-own"), "revoke-own")
    invited, dated, offboarded = rows(team, "cy")
    assert invited.startswith("admin: invited cy")
    assert dated.startswith("admin: set the end date of cy to 2099-01-3")
    assert offboarded == "admin: offboarded cy"
    assert rows(team, "cy", views="on")[-2:] == ["admin: previewed the offboarding of cy", offboarded]
    assert printed(team, "cy")[-2:] == ["previewed the offboarding of cy", "offboarded cy"]
    stored = [json.loads(line) for line in team.sh("aspen audit search cy --json").splitlines()]
    assert [record["entity"] for record in stored if record.get("act") == "identity.revoke"] == ["admin"]


@pytest.fixture
def person(team):
    name = f"user{time.time_ns()}"
    team.sh(f"echo '{PASSWORD}' | aspen account add {name} --password-file - 2>&1")
    return name


def test_a_search_for_a_person_gives_away_no_path_that_the_auditor_may_not_see(team, person):
    team.write(f"auth/userpass/users/{person}/password", password="another long password")
    change = json.loads(team.sh(f"aspen audit search auth/userpass/users/{person}/password --json"))
    for rights, sees_paths in (("read sudo", False), ("read list sudo", True)):
        page = team.person({RECORDS_PATH: rights}).get("/audit", params={"q": person})
        assert (change["time"] in page.text()) == sees_paths


def test_a_clone_with_a_password_has_no_refusal(team, person, tmp_path):
    team.sh("aspen forge create cloned")
    url = team.url.replace("//", f"//{person}:{quote(PASSWORD)}@")
    assert rows_after(team, lambda: team.sh(f"git clone -q {url}/forge/cloned.git {tmp_path}/c 2>&1")) == [
        f"{person}: signed in by userpass",
        f"{person}: cloned, fetched or browsed forge/cloned",
    ]


def test_a_sign_in_with_a_second_factor_is_one_row_and_a_wrong_password_is_red(team, person):
    begun = team.write("auth/userpass/second-factor/enroll", username=person, password=PASSWORD)["data"]
    answer = {
        "mfa_request_id": begun["mfa_request_id"],
        "mfa_payload": {"totp": [totp.code(begun["key"])]},
    }
    code = team.write("auth/userpass/second-factor/confirm", **answer)["data"]["recovery_codes"][0]
    visitor = Visitor(team.url)

    def sign_in():
        page = visitor.submit(
            visitor.get("/sign-in"), "Sign in", 401, username=person, password="a wrong one"
        )
        page = visitor.submit(page, "Sign in", username=person, password=PASSWORD)
        visitor.submit(page, "Sign in", one_time_password=code)

    refused, signed_in = rows_after(team, sign_in)
    assert re.fullmatch(rf"{person}: tried to sign in by userpass \(.*password.*\) refused", refused)
    assert signed_in.startswith(f"{person}: signed in with a second factor (a recovery code was used")
    page = team.admin.get("/audit", params={"q": person})
    assert page.texts("span[@class='badge bad']") == ["refused"]
