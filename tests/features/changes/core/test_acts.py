"""Joining the records of administration hides no act."""

import pytest

from aspenfs.features.access.core.audit.steps import joined_acts
from aspenfs.features.access.core.audit.summary import summary
from aspenfs.features.changes.core.acts import acts_in

KIM, EVE = (f"{digit * 8}-{digit * 27}" for digit in "12")
NAMES = {KIM: "kim", EVE: "eve"}
CALLER = {"member": "a", "uid": None, "pid": None, "remote": "10.0.0.1", "token": "t"}
CHOSEN = {"act_id": "1"}
CALL = {"act_id": "1", "call_id": "2"}


def record(path, act="", **details):
    return {**CALLER, "path": path, "operation": "update", "result": "ok", "act": act, "details": details}


def dated(records):
    return [{"time": f"2030-01-31T12:00:0{n}.000000Z", **one} for n, one in enumerate(records)]


def summaries(*records):
    return [act.summary for act in acts_in(dated(records), NAMES.get, is_unfolded=False)]


def rows(*records):
    return [act.words for act in joined_acts(dated(records), NAMES.get)]


JOIN = record("identity/group/edit", name="ops", add_ids=[KIM])
POLICY = record("sys/policies/acl/p", policy_rules=[["*", "sudo"]])
INVITATION = record("cluster", "identity.invite", name="userpass:kim", is_new=True, groups=["ops"])


def test_records_without_an_id_are_shown_singly():
    assert rows(JOIN, INVITATION) == ["added kim to @ops", "invited kim to @ops"]


@pytest.mark.parametrize(
    "other",
    [
        {"token": "u"},
        {"entity_id": EVE},
        {"uid": 1},
        {"pid": 2},
        {"remote": "10.0.0.2"},
        {"member": "b"},
        {"time": "2030-01-31T12:06:00.000000Z"},
    ],
)
def test_an_id_joins_only_the_recent_records_of_one_caller(other):
    assert len(rows(JOIN | CHOSEN, POLICY | CHOSEN)) == 1
    assert len(rows(JOIN | CHOSEN, POLICY | CHOSEN | other)) == 2


def test_a_chosen_id_hides_nothing_behind_an_act_of_the_daemon():
    refused = record("sys/seal") | {"result": "AccessDenied"}
    records = [
        JOIN | CALL,
        POLICY | CHOSEN,
        refused | CHOSEN,
        record("secret/data/a") | CHOSEN,
        INVITATION | CALL,
    ]
    row, secret = joined_acts(dated(records), NAMES.get)
    assert row.words == "wrote the policy p (*: sudo), and tried to seal the secrets, and invited kim to @ops"
    assert (row.headline["path"], secret.headline["path"]) == ("sys/seal", "secret/data/a")


def test_the_steps_of_a_call_are_named_unless_that_call_has_succeeded():
    failed = INVITATION | CALL | {"result": "NoQuorum"}
    other = INVITATION | CALL | {"call_id": "3"}
    assert rows(JOIN | CALL, failed) == ["added kim to @ops, and tried to invite kim to @ops"]
    assert rows(JOIN | CALL, other) == ["added kim to @ops, and invited kim to @ops"]


def test_a_step_that_gives_a_right_is_named_unless_its_act_names_that():
    export = record("exports/e", "export.create", name="e") | CALL
    token = record("auth/token/create-orphan", accessor="a") | CALL
    assert rows(export | {"result": "begun"}, token, POLICY | CALL, export) == [
        "wrote the policy p (*: sudo), and created the export e"
    ]


def test_a_change_of_a_share_is_told_once():
    grant = record("identity/grants", name="eve", allow=["exports/team"]) | CALL
    share = record("cluster", "share.add", who=["eve"]) | CALL
    share["details"]["path"] = "files/team"
    assert rows(grant, share) == ["shared files/team with eve"]


def test_each_named_act_keeps_its_line_for_scripts():
    deletion = record("forge/a", "forge.delete", name="a") | CHOSEN
    assert summaries(deletion, JOIN | CHOSEN) == ["deleted the repository a", "added kim to @ops"]


def test_a_dry_run_is_no_act():
    check = record("auth/token/revoke-accessor", only_check=True)
    assert summaries(check | CHOSEN, record("cluster", "identity.preview") | CHOSEN) == []


def test_an_erasure_does_not_mention_that_it_was_no_dry_run():
    erasure = record("kv", "kv.forget", name="app/conf", dry_run=False)
    assert summaries(erasure) == ["erased the earlier values of the key app/conf"]


def test_released_acts_keep_the_words_that_scripts_match():
    restore = record("cluster", "snapshot.restore", name="s1", dry_run=False)
    restore["details"]["path"] = "files/a"
    assert summaries(restore) == ["restored files/a from the snapshot s1 (dry_run=false)"]
    assert summaries(record("identity", "identity.expire", name="kim")) == ["suspended kim at the end date"]


def test_an_end_date_is_no_act_of_root():
    expiry = record("cluster", "identity.expire", name="kim") | {"uid": 0, "token": "", "remote": ""}
    assert summary(dated([expiry])[0], {}, "root").who == "expiry"


def test_a_name_cannot_pass_for_further_words():
    assert summaries(record("identity/group/edit", name="a and b", add_ids=KIM)) == [
        'added kim to "@a and b"'
    ]
