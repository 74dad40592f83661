"""Auth methods, roles and identities come over, can be imported again, and give nobody more rights."""

import pytest

from tests.features.secrets.cli.vault_import.destination import outcomes, rule
from tests.features.secrets.cli.vault_import.sources import ROLE, Source, other_node


def test_everything_comes_with_its_ids_mapped_and_a_second_run_changes_nothing():
    there, here = Source(), other_node()
    revision, looked = here.secrets.store.revision, here.take(there, dry_run=True)
    assert here.secrets.store.revision == revision
    first = here.take(there)
    assert first.is_complete, first.notes
    assert first.counts == looked.counts
    assert (first.counts["roles"], first.counts["identities"]) == ({"imported": 4}, {"imported": 3})
    assert {ROLE, "auth/people/users/ann"} <= {left["path"] for left in first.left_behind}
    accessor, inner = here.read("sys/auth")["ci/"]["accessor"], here.read("identity/group/name/inner")
    assert accessor != there.accessor
    job = here.read("identity/entity/name/job")
    assert (job["aliases"][0]["mount_accessor"], len(job["group_ids"])) == (accessor, 2)
    assert all(key in here.read("sys/policies/acl/own")["policy"] for key in (accessor, inner["id"]))
    assert accessor in here.read("ssh/roles/dev")["allowed_users"]
    assert here.read(f"{ROLE}/role-id") == {"role_id": "job-id"}
    assert here.read("sys/auth/ci/tune")["max_lease_ttl"] == 3600
    revision = here.secrets.store.revision
    assert here.take(there).is_complete
    assert here.secrets.store.revision == revision

    here("update", ROLE, {"token_num_uses": 5})
    assert outcomes(here.take(there))[ROLE] == "differs"
    assert outcomes(here.take(there, overwrites=True))[ROLE] == "overwritten"
    assert here.read(ROLE)["token_num_uses"] == 0


@pytest.mark.parametrize(
    ("changed", "path", "data", "cause"),
    [
        ({}, "sys/policies/acl/wide", {"policy": rule("*")}, "grant the policy wide"),
        ({}, "identity/group", {"name": "inner", "policies": "mine"}, "inner restricts logins"),
        ({}, "auth/unix/users/job", {"uid": 1000}, "job restricts logins"),
        ({}, "sys/auth/ci", {"type": "userpass"}, "the type userpass here"),
        ({"identity/group/id": False}, "", {}, "cannot be read"),
        ({"identity/mfa/login-enforcement": {"keys": ["all"]}}, "", {}, "second factor"),
        ({ROLE: {"bound_to_the_moon": True}}, "", {}, "bound_to_the_moon"),
    ],
)
def test_no_role_comes_that_would_give_more_rights_here(changed, path, data, cause):
    here = other_node()
    if path:
        here("update", path, data)
    assert cause in str(here.take(Source(**changed)).notes)
    assert here.find(ROLE) is None


def test_an_existing_user_does_not_become_the_sources_person_of_that_name():
    there, here = Source(), other_node()
    accessor = there.node.read("sys/auth")["people/"]["accessor"]
    ann = there.node("update", "identity/entity", {"name": "ann", "policies": "wide"})["id"]
    there.node(
        "update", "identity/entity-alias", {"name": "a", "canonical_id": ann, "mount_accessor": accessor}
    )
    here("update", "sys/auth/people", {"type": "userpass"})
    here("update", "auth/people/users/a", {"password": "mine"})
    assert outcomes(here.take(there))["identity/entity/name/ann"] == "differs"
    assert here.find("identity/entity/name/ann") is None


def test_the_comparison_names_other_fields_and_whatever_differs_afterwards():
    tuned = {"sys/mounts/auth/ci/tune": {"passthrough_request_headers": ["X-Team"]}}
    there, here = Source(**tuned), other_node()
    there.node("update", "transit/keys/k", {"exportable": True})
    there.node("update", "transit/keys/k/rotate")
    there.node("update", "transit/keys/k/config", {"min_decryption_version": 2})
    (run := here.take(there)).compare([])
    assert (run.is_complete, run.compared["only_here"]) == (True, []), run.notes
    left = {one["path"]: one["reason"] for one in run.left_behind}
    assert left["auth/ci"] == "these fields of the auth method: passthrough_request_headers"
    assert "versions below 2" in left["transit/k"]
    assert str(left).count("these fields") == 1, left

    there.node("delete", "auth/people/users/ann")
    there.node("update", "secret/data/late", {"data": {"a": "b"}})
    here("update", ROLE, {"token_num_uses": 5})
    run.compare([])
    assert {path for path, outcome in outcomes(run).items() if outcome == "differs"} == {ROLE, "secret/late"}
    assert (run.is_complete, run.compared["only_here"]) == (False, ["auth/people/users/ann"])


@pytest.mark.parametrize("path", ["secret/data/app", "old/app"])
def test_the_comparison_reads_the_values_and_tells_a_number_from_a_flag(path):
    there, here = Source(), other_node()
    there.node("update", "sys/mounts/old", {"type": "kv-v1"})
    for value in (1, "deleted", True):
        there.node("update", "secret/data/app", {"data": {"on": value}})
    there.node("update", "secret/delete/app", {"versions": [2]})
    there.node("update", "old/app", {"data": {"on": 1}})
    (run := here.take(there)).compare([])
    assert run.is_complete, run.notes
    there.changed[path] = {"data": {"on": True}}
    run.compare([])
    assert outcomes(run)[path.replace("data/", "")] == "differs"
