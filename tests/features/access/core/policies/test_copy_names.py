"""Reading an editor's copy needs the right to read its original."""

import re
from pathlib import Path

import pytest

from aspenfs.features.access.core.decision import UNRESTRICTED, decide
from aspenfs.features.access.core.policies.copy_names import FORMS, originals
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy, ScopedAcl
from aspenfs.features.access.core.request import SecretsOperation
from tests.support.secrets.people import rule

READ, UPDATE = SecretsOperation.READ, SecretsOperation.UPDATE
DENIED = rule("keys/*", "read", "update") + rule("keys/a/db", "deny")
COPIES = [f"{form.lead}db{form.example}" for form in FORMS]


def acl(text, limit=None):
    return Acl([AclPolicy.parse("p", text)], limit=limit)


def reads(rights, path, is_local=False, **more):
    return decide(UNRESTRICTED._replace(acl=rights, is_local=is_local), READ, path, **more).is_allowed


def test_the_manual_lists_each_form_and_no_other():
    page = (Path(__file__).parents[5] / "docs/reference/access.md").read_text()
    table = page.partition("| name of the copy |")[2].partition("\n\n")[0]
    listed = [name.replace("?", "p").replace("1234", "1") for name in re.findall(r"`(\S*NAME\S*)`", table)]
    assert sorted(listed) == sorted(copy.replace("db", "NAME") for copy in COPIES)


@pytest.mark.parametrize("name", [*COPIES, "db0aZ9xy.bck", ".db.swo", "db.~12~", ".db.bak.swp", "#db.old#~"])
def test_a_copy_is_as_closed_as_its_original(name):
    path = f"keys/a/{name}"
    assert not reads(acl(DENIED), path)
    assert not reads(acl(DENIED), path, is_free=True)
    assert not reads(acl(rule("keys/a/db", "deny")), path, is_local=True)
    assert not reads(acl(rule("keys/*") + rule(path), limit=acl(DENIED)), path)
    assert not reads(acl(rule("keys/*") + rule("keys/a/db", "update")), path)
    assert not reads(ScopedAcl({path: ["read"]}, [acl(DENIED)]), path)
    assert acl(DENIED).capabilities(path) == ["update"]
    assert decide(UNRESTRICTED._replace(acl=acl(DENIED), is_local=False), UPDATE, path).is_allowed
    assert reads(acl(DENIED), f"keys/b/{name}")
    assert reads(acl(rule("keys/b", "deny")), path, is_local=True)
    assert not reads(acl(rule("keys/a/db")), path)


def test_a_rule_that_names_a_copy_decides_alone():
    for named in ("keys/a/db.old", "keys/+/db.old"):
        assert reads(acl(rule(named)), "keys/a/db.old")
    assert reads(acl(DENIED + rule("keys/a/db.old")), "keys/a/db.old~")
    assert not reads(acl(DENIED + rule("keys/a/db.old*")), "keys/a/db.old")
    assert not reads(acl(DENIED + rule("keys/a/db.old", "update")), "keys/a/db.old", is_local=True)


def test_other_names_are_no_copies():
    assert originals("a/.env.swp") == ["a/env", "a/.env"]
    for name in ("db2", "db.bak/x", "db.bakery", "sedvLkPlL", "~", ".bak", "db.swp"):
        assert reads(acl(DENIED), f"keys/a/{name}"), name
    assert reads(acl(rule("forge/app", "deny")), "forge/app.old", is_local=True)


def test_the_conditions_of_the_original_hold_for_its_copy():
    rights = acl(rule("s/*") + 'path "s/db" { capabilities = ["read"], min_wrapping_ttl = "1s" }')
    assert (reads(rights, "s/db~"), reads(rights, "s/db~", wrap_ttl_s=5)) == (False, True)


def test_no_range_contains_a_closed_copy():
    rights = acl(DENIED)
    nested = ".db.bak.swp", "#.db.swp#", "#db#~", "db~.old"
    without_helix = [name for name in COPIES if not name.endswith(".bck")]
    for name in (*without_helix, *nested, "db.~123~", "db.77.2031-12-01@01:02:03~"):
        for size in range(len(name) + 1):
            assert not reads(rights, f"keys/a/{name[:size]}", is_prefix=True), name[:size]
    for prefix in (
        "keys/b/",
        "keys/a/db/",
        "keys/a/db-",
        "keys/a/dbs",
        "keys/a/db.x",
        "keys/a/x.",
        "keys/a/.x",
    ):
        assert reads(rights, prefix, is_prefix=True), prefix


def test_a_refusal_names_the_original():
    found = decide(UNRESTRICTED._replace(acl=acl(DENIED)), READ, "keys/a/db~")
    assert found.rule == 'it is named as a copy of keys/a/db; policy p: path "keys/a/db" denies'
    assert "read on keys/a/db, and keys/a/db~ is named as its copy" in str(found.refusal())
