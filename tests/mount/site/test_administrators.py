"""`aspen account admin`, and the settings of a repository for its own admins."""

import json

from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS_POLICY, FORMER_EVERYBODY_POLICY
from tests.mount.site.team import Person

SMALL_LOG = True


def added(team, name, *options):
    password = json.loads(team.mount.aspen("account", "add", name, "--json", *options))["password"]
    token = team.write(f"auth/userpass/login/{name}", password=password)["auth"]["client_token"]
    return Person(team.url, name, token)


def test_an_administrator_can_use_every_page_until_the_role_is_taken(team):
    chief = added(team, "chief", "--admin")
    team.call("forge.create", name="closed", readers=[], writers=[])
    pages = ["/people", "/audit", "/secrets/secret/a?tab=edit", "/keys/a", "/forge/closed/-/settings"]
    assert {chief.request("GET", page).status for page in pages} == {200}
    assert chief.api("POST", "/api/v1/forge/create", {"name": "team/new"}).ok
    assert team.mount.aspen("account", "admin") == b"chief\n"
    team.mount.aspen("account", "admin", "chief", "--remove")
    assert {chief.request("GET", page).status for page in pages} == {403, 404}


def test_only_its_admins_change_a_repository_and_an_older_policy_names_the_remedy(team):
    ann = added(team, "ann")
    team.call("forge.create", name="team/own", admins=["ann"])
    team.call("forge.create", name="team/other", writers=["ann"])

    def change(name):
        return ann.api("POST", "/api/v1/forge/set", {"name": name, "description": "changed"})

    assert (change("team/own").status_code, change("team/other").status_code) == (200, 403)
    team.write("sys/policy/people", policy=FORMER_EVERYBODY_POLICY)
    assert "aspen account update-policy" in change("team/own").text
    assert "aspen account update-policy" in ann.get(ann.get("/forge/team/own").link("Settings"), 403).text()
    team.mount.aspen("account", "update-policy")
    assert change("team/own").ok


def test_an_older_policy_with_the_administrators_name_gives_no_role(team):
    team.mount.aspen("forge", "create", "private", "--reader", "somebody")
    holder = added(team, "holder")
    team.write("identity/entity/name/holder", policies=["aspen-admins"])
    team.write("sys/policy/aspen-admins", policy='path "*" { capabilities = ["read"] }')
    holder.get("/forge/private", 404)
    assert b"is an administrator" not in team.mount.aspen("account", "admin", "holder", check=False)
    team.write("sys/policy/aspen-admins", policy=ADMINISTRATORS_POLICY)
    holder.get("/forge/private")
