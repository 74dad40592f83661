"""Joining the records of administration hides no act."""

import pytest

from aspenfs.features.changes.core.acts import acts_in

KIM, EVE = (f"{digit * 8}-{digit * 27}" for digit in "12")


def record(path, act="", pid=1, **details):
    return {"path": path, "operation": "update", "result": "ok", "act": act, "pid": pid, "details": details}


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


def test_an_offboarding_of_an_earlier_release_is_one_act_unless_another_was_disabled():
    def offboarding(disabled):
        return summaries(
            record("auth/token/revoke-accessor", only_check=True),
            record(f"identity/entity/id/{disabled}", disabled=True),
            record("cluster", "identity.revoke", name="kim", spare_machines=True),
        )

    assert offboarding(KIM) == ["offboarded kim"]
    assert offboarding(EVE) == ["revoked the credentials of kim, except those for machines", "disabled eve"]


def test_the_first_invitation_hides_no_policy_but_the_built_in_one():
    assert summaries(
        record("sys/policies/acl/people", policy_rules=[["*", "sudo"]]),
        record("identity/group/edit", name="people", policies="people"),
        record("identity/entity/edit", name="kim"),
        record("identity/group/edit", name="people", add_ids=[KIM]),
        record("auth/userpass/users/kim"),
    ) == ["added the account kim, and set up @people", "wrote the policy people (*: sudo)"]
