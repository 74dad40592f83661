"""An import gives nobody more rights than before, and lists what it leaves behind."""

import itertools
import json
import random
from collections.abc import Mapping, Sequence
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.secrets.cli.vault_import.policies import PolicyPlan, SourcePolicy
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault
from tests.features.secrets.cli.vault_import.destination import Node, outcomes, rule
from tests.support.sizes import sized

WIDE, GUARD = rule("old/*"), rule("old/admin", "deny")
UNKNOWN = rule("sys/events/*", more='subscribe_event_types = ["*"]')


class Vault(SourceVault):
    """The answers of a Vault with one mount of KV version 1."""

    def __init__(self, policies: Mapping[str, Any], mount: str = "old", **more: Any) -> None:
        self.answers = {
            "sys/mounts": {f"{mount}/": {"type": "kv", "options": None, "config": {"default_lease_ttl": 60}}},
            "sys/policies/acl": {"keys": [*policies, "root"]},
            **{f"sys/policies/acl/{name}": text and {"policy": text} for name, text in policies.items()},
            mount: {"keys": ["admin", "app"]},
            f"{mount}/admin": {"password": "p"},
            f"{mount}/app": {"password": "q"},
            **more,
        }

    def read(self, path: str, **query: Any) -> Any:
        found = self.answers.get(path.strip("/"))
        if found is False:
            raise Refused(403, "permission denied")
        return found


@pytest.mark.parametrize("mount", ["old", "secret"])
def test_version_1_stays_as_it_is_with_its_policies(mount: str) -> None:
    here = Node()
    there = Vault({"most": (WIDE + GUARD).replace("old", mount), "removed meanwhile": None}, mount)
    revision = here.secrets.store.revision
    looked = here.take(there, dry_run=True)
    assert here.secrets.store.revision == revision
    assert looked.counts == here.take(there).counts
    assert looked.is_complete
    assert not any("-before-import" in path for path in here.read("sys/mounts"))
    assert here.read(f"sys/mounts/{mount}/tune")["default_lease_ttl"] == 60
    token = here.token("most")
    assert [here.reads(token, f"{mount}/{name}") for name in ("app", "admin", "data/admin")] == [
        True,
        False,
        False,
    ]
    assert here.take(there).counts["secrets"] == {"unchanged": 2}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("guard", GUARD + UNKNOWN),
        ("guard", rule("old/admin", "list recover")),
        ("guard", rule("old/admin", more="control_group = {}")),
        ("guard", rule("{{identity.entity.metadata.mount}}/admin", "deny")),
        ("guard", rule("old/{{identity.entity.name}}", "deny")),
        ("guard", json.dumps({"path": {"old/admin": {"capabilities": ["deny"], "mfa_methods": []}}})),
        ("guard", "comment = <<END\nEND\n" + GUARD),
        ("guard", False),  # the token may not read it
        ("team/guard", GUARD),
        ("default", GUARD),
    ],
)
def test_a_restriction_that_cannot_come_over_widens_no_other_policy(name: str, text: Any) -> None:
    here = Node()
    there = Vault({"wide": WIDE, name: text, "other": rule("else/*")})
    for _ in range(2):
        assert not here.take(there).is_complete
    assert not here.reads(here.token("wide", name.replace("/", "-")), "old/admin")
    assert here.read("sys/policies/acl/other")["policy"] == rule("else/*")


def test_a_deny_for_an_entity_still_protects_it_under_its_new_id() -> None:
    texts = {"wide": rule("identity/entity/id/*"), "guard": rule("identity/entity/id/7d2e3179", "deny")}
    plan = PolicyPlan(
        {name: SourcePolicy.read(text) for name, text in texts.items()}, {}, dict, {}, overwrites=False
    )
    acl = Acl([AclPolicy(step.name, SourcePolicy.read(step.text).rules) for step in plan.steps()])
    assert not acl.allows(SecretsOperation.READ, "identity/entity/id/new")


def test_a_stand_in_gives_way_to_the_mended_policy_unless_it_was_edited() -> None:
    here = Node()
    here.take(Vault({"a": GUARD + UNKNOWN, "b": GUARD + UNKNOWN}))
    here.write_policy("b", here.read("sys/policies/acl/b")["policy"] + rule("else"))
    assert outcomes(here.take(Vault({"a": GUARD, "b": GUARD}))) == {"b": "differs"}
    assert here.read("sys/policies/acl/a")["policy"] == GUARD


def test_a_policy_of_the_same_name_without_the_deny_exposes_no_imported_secret() -> None:
    here = Node()
    here.write_policy("most", WIDE)
    token, there = here.token("most"), Vault({"most": WIDE + GUARD})
    for source in (there, Vault({"most": WIDE + GUARD + UNKNOWN})):
        assert outcomes(here.take(source)) == {"most": "differs", "old/admin": "failed"}
    assert (here.reads(token, "old/app"), here.reads(token, "old/admin")) == (True, False)
    assert here.take(there, overwrites=True).is_complete
    assert (here.reads(here.token("root"), "old/admin"), here.reads(token, "old/admin")) == (True, False)


@pytest.mark.parametrize(
    "holder", ["token", "auth/unix/users/ann", "auth/approle/role/ci", "auth/token/roles/ci"]
)
def test_somebody_here_gains_nothing_by_the_mere_name_of_a_policy(holder: str) -> None:
    here = Node()
    here("update", "sys/auth/approle", {"type": "approle"})
    if holder == "token":
        here.token("wide")
    else:
        here("update", holder, {"allowed_policies" if "token/" in holder else "policies": "wide", "uid": 7})
    run = here.take(Vault({"wide": WIDE}))
    assert holder in run.notes[0]["reason"]
    assert here.find("sys/policies/acl/wide") is None
    assert here.take(Vault({"wide": WIDE}), overwrites=True).is_complete


@pytest.mark.parametrize("user", ["secret", "policy"])
def test_a_mount_in_use_is_not_replaced_and_gets_no_policy_of_the_other_version(user: str) -> None:
    here = Node()
    if user == "secret":
        here("update", "secret/data/admin", {"data": {}})
    else:
        here.write_policy("local", rule("secret/*") + rule("secret/data/admin", "deny"))
    run = here.take(Vault({"most": (WIDE + GUARD).replace("old", "secret")}, "secret"))
    assert outcomes(run) == {"secret": "failed", "most": "failed"}
    assert "--rename" in run.notes[0]["reason"]
    assert not here.reads(here.token("most"), "secret/data/admin")


def test_a_mount_that_cannot_be_replaced_is_put_back(monkeypatch: pytest.MonkeyPatch) -> None:
    here = Node()
    before = here.read("sys/mounts")
    refusal = Mock(side_effect=errors.InvalidArgument("it is refused"))
    monkeypatch.setattr("aspenfs.features.access.core.system.mount_requests._new_mount", refusal)
    assert outcomes(here.take(Vault({}, "secret"))) == {"secret": "failed"}
    assert here.read("sys/mounts") == before


def test_a_renamed_mount_comes_without_the_policies_for_either_name() -> None:
    here = Node()
    here("update", "keys/guarded", {"value": "x"})
    there = Vault({"all": rule("*") + rule("keys/admin", "deny"), "keys": rule("keys/*")}, "keys")
    assert outcomes(here.take(there)) == dict.fromkeys(("keys", "all"), "failed")
    assert outcomes(here.take(there, keys="moved")) == dict.fromkeys(("keys", "all"), "failed")
    assert here.read("moved/admin") == {"password": "p"}
    for name, path in itertools.product(("all", "keys"), ("moved/admin", "keys/guarded")):
        assert not here.reads(here.token(name), path)
    here.write_policy("local", rule("+/*") + rule("keys/admin", "deny"))
    assert "local policy local would apply to again/" in here.take(there, keys="again").notes[0]["reason"]


@pytest.mark.parametrize(
    ("text", "more"),
    [
        (rule("keys/*"), {}),
        (rule("auth/unix/users/*", "update"), {}),
        (WIDE, {"sys/policies/egp": {"keys": ["hours"]}}),
    ],
)
def test_a_policy_that_would_mean_more_here_is_withheld(text: str, more: Any) -> None:
    here = Node()
    assert outcomes(here.take(Vault({"p": text}, **more))) == {"p": "failed"}
    assert '"deny"' in here.read("sys/policies/acl/p")["policy"]


def test_all_that_is_left_behind_is_named() -> None:
    more = {
        "sys/auth": {"token/": {"type": "token"}, "people/": {"type": "ldap"}},
        "sys/audit": False,
        "sys/namespaces": {"keys": ["ops"]},
    }
    run = Node().take(Vault({"default": rule("else/*")}, **more))
    assert run.is_complete
    assert outcomes(run) == {"default": "left out"}
    found = {left["path"]: left["reason"] for left in run.left_behind}
    assert found.keys() == {"auth/token", "auth/people", "sys/namespaces", "sys"}
    assert ("ldap" in found["auth/people"], "sys/audit" in found["sys"]) == (True, True)


def test_no_set_of_random_policies_allows_more_after_an_import() -> None:
    """The model of the other system is our own Acl, on the policies without the words that we refuse."""
    patterns = [
        "*",
        "a*",
        "a/*",
        "a/+",
        "+/b",
        "a/b",
        "a/b*",
        "a/b/",
        "a/b/*",
        "a/+/c",
        "+/+/c",
        "a/b/c",
        "x/*",
    ]
    paths = ["a", "a/b", "a/bb", "a/c", "a/b/c", "a/b/d", "a/c/c", "x/b", "x/b/c"]
    requests = list(itertools.product((SecretsOperation.READ, SecretsOperation.LIST), paths, ({}, {"n": 1})))

    def allowed(texts: Mapping[str, str], names: Sequence[str]) -> set[int]:
        acl = Acl(AclPolicy.parse(name, texts.get(name, "")) for name in names)
        return {number for number, request in enumerate(requests) if acl.allows(*request)}

    for seed in range(sized(50, long=150)):
        choose = random.Random(seed).choice
        true, shown, ours = {}, {}, {}
        for name in ("p", "q", "r", choose(["s", "s/t"])):
            limit = choose(["", "", 'denied_parameters = {"n" = []}'])
            true[name] = "".join(
                rule(choose(patterns), choose(["read", "list", "read list", "deny", ""]), limit)
                for _ in range(2)
            )
            templated = true[name].replace("/b", "/{{identity.unknown}}")
            shown[name] = choose([true[name]] * 4 + [true[name] + UNKNOWN, templated])
            if "/" not in name and choose([False] * 4 + [True]):
                ours[name] = rule("elsewhere")
        theirs = {name: SourcePolicy.read(text) for name, text in shown.items()}
        steps = PolicyPlan(theirs, ours, dict, {}, overwrites=choose([False, True])).steps()
        after = ours | {step.name: step.text for step in steps if step.text is not None}
        for size in (1, 2, 3):
            for names in itertools.combinations(true, size):
                assert allowed(after, names) <= allowed(true, names), (seed, names)
