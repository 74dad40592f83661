"""Joining the records of administration hides no act."""

import pytest

from aspenfs.features.changes.core.acts import acts_in

KIM, EVE = "1" * 36, "2" * 36


def record(path, act="", pid=1, **details):
    return {"path": path, "operation": "update", "act": act, "pid": pid, "details": details}


def summaries(*records):
    dated = [{**one, "time": f"2030-01-31T12:00:0{n}.000000Z"} for n, one in enumerate(records)]
    return [act.summary for act in acts_in(dated, {KIM: "kim", EVE: "eve"}.get, is_unfolded=False)]


@pytest.mark.parametrize(
    ("step", "summary"),
    [
        ({"add_ids": [KIM]}, "added the account kim to @ops"),
        ({"add_ids": [EVE]}, "added eve to @ops"),
        ({"add_ids": [KIM], "pid": 2}, "added kim to @ops"),
        ({"add_ids": [KIM], "policies": "wide"}, "added kim to @ops (policies=wide)"),
    ],
)
def test_only_a_newcomers_own_steps_are_joined(step, summary):
    assert summary in summaries(
        record("identity/entity/edit", name="kim"),
        record("identity/group/edit", name="people", add_ids=[KIM]),
        record("identity/group/edit", name="ops", **step),
        record("auth/userpass/users/kim"),
    )


def test_a_dry_run_on_an_older_member_is_no_act():
    assert summaries(record("auth/token/revoke-accessor"), record("cluster", "identity.preview")) == []


def test_an_erasure_does_not_mention_that_it_was_no_dry_run():
    erasure = record("kv", "kv.forget", name="app/conf", dry_run=False)
    assert summaries(erasure) == ["erased the earlier values of the key app/conf"]


def test_released_acts_keep_the_words_that_scripts_match():
    restore = record("cluster", "snapshot.restore", name="s1", dry_run=False)
    restore["details"]["path"] = "files/a"
    assert summaries(restore) == ["restored files/a from the snapshot s1 (dry_run=false)"]
    assert summaries(record("identity", "identity.expire", name="kim")) == ["suspended kim at the end date"]


def test_a_name_cannot_pass_for_further_words():
    assert summaries(record("identity/group/edit", name="a and b", add_ids=KIM)) == [
        'added kim to "@a and b"'
    ]
