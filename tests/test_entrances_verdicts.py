"""The judge of `tools/stress entrances` allows what the manual documents, and nothing near it."""

import pytest

from tests.support.entrances.caller import Call
from tests.support.entrances.verdicts import Outcome, Record, judge, shrunk


def call(called, returned, place, action, *values, result=None, error=""):
    host, _, entrance = place.partition(" ")
    return Record(host, entrance, Call(action, list(values), result, called, returned, error))


WRITE = call(0, 1, "a socket", "write", "old")


@pytest.mark.parametrize(
    ("subject", "entrance"),
    [
        ("secrets", "mount"),
        ("secrets", "client"),
        ("keys", "secrets/keys"),
        ("keys", "etcd"),
        ("files", "mount"),
    ],
)
@pytest.mark.parametrize(("result", "outcome"), [(True, Outcome.ANOMALY), (False, Outcome.LINEARIZABLE)])
def test_only_one_of_two_removals_may_succeed(subject, entrance, result, outcome):
    first = call(2, 4, f"a {entrance}", "remove", result=True)
    second = call(3, 6, f"b {entrance}", "remove", result=result)
    assert judge(subject, [WRITE, first, second]) is outcome


@pytest.mark.parametrize(
    ("writer", "linked_at", "outcome"),
    [
        ("a mount", 2, Outcome.DRAFTS_NAME),
        ("b mount", 2, Outcome.ANOMALY),
        ("a socket", 2, Outcome.ANOMALY),
        ("a mount", 0, Outcome.ANOMALY),
    ],
)
def test_a_name_may_be_taken_before_it_has_a_value_only_on_the_host_of_its_draft(writer, linked_at, outcome):
    records = [
        call(2, 6, writer, "write", "draft"),
        call(linked_at, linked_at + 1, "a mount", "create", "link", result=False),
        call(4, 5, "b etcd", "read", result=None),
    ]
    assert judge("keys", records) is outcome


@pytest.mark.parametrize(
    ("writer", "root", "root_at", "read_at", "outcome"),
    [
        ("a user's mount", "a mount", 2, 3, Outcome.EMPTY_VALUE),
        ("a user's mount", "x client", 2, 3, Outcome.EMPTY_VALUE),
        ("a mount", "a mount", 2, 3, Outcome.ANOMALY),
        ("a user's mount", "b mount", 2, 3, Outcome.ANOMALY),
        ("a user's mount", "a socket", 2, 3, Outcome.ANOMALY),
        ("a user's mount", "a mount", 6, 3, Outcome.ANOMALY),
        ("a user's mount", "a mount", 2, 9, Outcome.ANOMALY),
    ],
)
def test_a_key_may_be_empty_only_while_a_user_and_root_create_it_on_one_member(
    writer, root, root_at, read_at, outcome
):
    records = [
        call(1, 5, writer, "write", "user's"),
        call(root_at, 8, root, "write", "root's"),
        call(read_at, read_at + 1, "b etcd", "read", result=""),
    ]
    assert judge("keys", records) is outcome


@pytest.mark.parametrize(
    ("remover", "outcome"), [("a mount", Outcome.LINEARIZABLE), ("b mount", Outcome.ANOMALY)]
)
def test_a_write_adds_no_version_only_if_its_own_mount_has_unlinked_the_secret(remover, outcome):
    records = [
        WRITE,
        call(2, 5, "a mount", "write", "unlinked"),
        call(3, 4, remover, "remove", result=True),
        call(6, 7, "b vault", "cas", "old", "new", result=True),
    ]
    assert judge("secrets", records) is outcome


@pytest.mark.parametrize(("error", "outcome"), [("EIO", Outcome.LINEARIZABLE), ("ESTALE", Outcome.ANOMALY)])
def test_a_failed_call_may_take_effect_later_unless_it_was_refused(error, outcome):
    records = [
        call(2, 3, "a mount", "replace", "new", error=error),
        call(4, 5, "b mount", "read", result="old"),
        call(6, 7, "b mount", "read", result="new"),
    ]
    assert judge("keys", [WRITE, *records]) is outcome


def test_a_history_that_needs_too_many_steps_is_undecided():
    records = [WRITE, *(call(2, 3, "a mount", "read", result="old") for _ in range(5))]
    assert judge("keys", records) is Outcome.LINEARIZABLE
    assert judge("keys", records, steps_max=2) is Outcome.UNDECIDED


def test_an_anomaly_is_shown_without_the_calls_that_it_does_not_need():
    needed = [WRITE, call(4, 5, "a mount", "write", "new"), call(6, 7, "b mount", "read", result="old")]
    others = [call(2, 3, "b mount", "read", result="old"), call(8, 9, "a mount", "write", "later")]
    assert shrunk("keys", needed + others) == needed
