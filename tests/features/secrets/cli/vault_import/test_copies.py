"""A later import loses nothing that was made here, and knows what the source has deleted."""

from contextlib import closing
from unittest.mock import Mock

from aspenfs.features.secrets.cli.vault_import.command import ImportRun
from aspenfs.features.secrets.cli.vault_import.copies import Copies
from aspenfs.features.secrets.cli.vault_import.importer import Importer
from tests.features.secrets.cli.vault_import.destination import outcomes
from tests.features.secrets.cli.vault_import.sources import ROLE, Source, other_node


def take(there, here, name="vault", **flags):
    """Returns whether the import is complete, and its notes on more than the engine pki/."""
    importer = Importer(there, here, **{"overwrites": False, "dry_run": False, **flags})
    with closing(Copies(name, there, here, importer)) as copies:
        (run := ImportRun(there, here, importer, Mock(), {}, copies)).run([])
    if not importer.dry_run:
        run.compare([])
    return run.is_complete, {path: one for path, one in outcomes(run).items() if path != "pki"}


def put(node, name, value, later_ms=1000):
    node.secrets.clock.advance_ms(later_ms)
    node("update", f"secret/data/{name}", {"data": {"value": value}})


def test_pruning_removes_only_unchanged_copies_that_this_source_has_deleted():
    there, here = Source(), other_node()
    for name in ("gone", "changed", "hidden/a"):
        put(there.node, name, "theirs")
    there.node("update", "transit/keys/k", {"exportable": True})
    for node in (here, there.node):
        node("update", "auth/token/roles/twin", {"orphan": True})
    assert take(there, here) == (True, {})
    put(here, "changed", "ours", 1)
    put(here, "own", "ours", 1)
    there.node("update", "transit/keys/k/config", {"deletion_allowed": True})
    deleted = (
        "secret/metadata/gone secret/metadata/changed sys/auth/people auth/token/roles/twin transit/keys/k"
    )
    for path in deleted.split():
        there.node("delete", path)
    removed = ["secret/gone", "auth/people", "auth/people/users/ann"]
    spared = dict.fromkeys(["secret/changed", "auth/token/roles/twin", "transit/k"], "deleted")
    assert take(there, here, "another", prunes=True) == (True, {})
    assert take(there, here, overwrites=True) == (False, spared | dict.fromkeys(removed, "deleted"))
    there.changed |= {"secret/metadata/hidden/": False, "secret/metadata/hidden/a": False}
    spared |= {"secret/metadata/hidden/": "failed", "secret/hidden/a": "left out"}
    for dry_run in (True, False):
        assert take(there, here, prunes=True, dry_run=dry_run)[1] == spared | dict.fromkeys(
            removed, "removed"
        )
    assert here.names("secret/metadata") == ["changed", "hidden/", "own"]
    assert (here.names("transit/keys"), bool(here.find(ROLE))) == (["k"], True)
    take(there, here, prunes=True, destroys_keys=True)
    assert not here.names("transit/keys")


def test_pruning_spares_settings_and_memberships_that_were_added_here():
    there, here = Source(), other_node()
    for name in ("plain", "tuned"):
        there.node("update", f"sys/mounts/{name}", {"type": "kv-v2"})
    take(there, here)
    here("update", "tuned/config", {"max_versions": 50})
    job = "identity/entity/name/job"
    here("update", "identity/group", {"name": "local", "member_entity_ids": [here.read(job)["id"]]})
    take(there, here)
    groups = ["identity/group/name/inner", "identity/group/name/outer"]
    for path in ("sys/mounts/plain", "sys/mounts/tuned", job, *groups):
        there.node("delete", path)
    expected = dict.fromkeys(["plain", *groups], "removed") | {"tuned": "deleted", job: "deleted"}
    expected["own"] = "differs"  # this policy has the id of a deleted group
    for dry_run in (True, False):
        assert take(there, here, prunes=True, dry_run=dry_run) == (False, expected)


def test_overwriting_keeps_local_values_and_key_material():
    there, here = Source(), other_node()
    put(there.node, "a", "first")
    there.node("update", "transit/keys/k", {"exportable": True})
    take(there, here)
    put(here, "a", "ours", 1)
    here("update", "transit/keys/k/rotate")
    assert take(there, here, overwrites=True)[1] == {"secret/a": "overwritten", "transit/k": "differs"}
    assert here.read("transit/keys/k")["latest_version"] == 2
    assert take(there, here, overwrites=True, destroys_keys=True) == (True, {"transit/k": "overwritten"})
    put(there.node, "a", "second")
    assert take(there, here) == (True, {})
    versions = here.read("secret/metadata/a")["versions"]
    values = [here("read", "secret/data/a", {"version": one})["data"]["value"] for one in versions]
    assert values == ["first", "ours", "first", "second"]
    there.node("delete", "secret/metadata/a")
    assert take(there, here, prunes=True) == (False, {"secret/a": "deleted"})


def test_an_entity_that_vault_has_generated_can_be_linked_between_two_imports():
    there, here = Source(), other_node()
    job = there.node.read("identity/entity/name/job")["id"]
    there.node("update", f"identity/entity/id/{job}", {"name": "entity_49c4b182", "metadata": {}})
    take(there, here)
    alias = f"{here.read('sys/auth')['ci/']['accessor']}:job-id"
    here("update", "identity/entity/edit", {"name": "carl", "aliases": [alias]})
    here("update", "identity/grants", {"name": "@inner", "allow": ["a"]})
    assert take(there, here, overwrites=True, prunes=True) == (True, {})
    assert here.names("identity/entity/name") == ["carl"]


def test_the_entity_of_a_pruned_user_stays_disabled():
    there, here = Source(), other_node()
    alias = f"{there.node.read('sys/auth')['people/']['accessor']}:ann"
    id_ = there.node("update", "identity/entity/edit", {"name": "ann", "aliases": [alias]})["id"]
    take(there, here)
    there.changed[f"identity/entity/id/{id_}"] = there.node.read(f"identity/entity/id/{id_}")  # as in Vault
    there.node("delete", "auth/people/users/ann")
    assert take(there, here, overwrites=True, prunes=True) == (True, {"auth/people/users/ann": "removed"})
    assert here.read("identity/entity/name/ann")["disabled"]


def test_overwriting_does_not_enable_somebody_who_is_disabled_here():
    there, here, job = Source(), other_node(), "identity/entity/name/job"
    take(there, here)
    here("update", job, {"disabled": True})
    assert take(there, here) == (False, {job: "differs"})
    there.node("update", job, {"metadata": {"team": "new"}})
    assert take(there, here, overwrites=True) == (True, {job: "overwritten"})
    assert (here.read(job)["disabled"], here.read(job)["metadata"]) == (True, {"team": "new"})
    there.node("delete", job)
    assert take(there, here, overwrites=True, prunes=True)[1][job] == "deleted"
