"""The properties that the control methods of a whole node declare."""

import pytest
import trio

from aspenfs.control.command import holds
from aspenfs.features.access.core.audit.sentences import sentence
from aspenfs.features.changes.core.acts import is_relevant
from aspenfs.features.forge.service import self_service
from tests.support.daemon.unmounted_node import opened

READING_VERBS = {"check", "list", "show", "status"}
# These read, are daily use, or write audit records of their own.
UNAUDITED_FAMILIES = {
    "access",
    "audit",
    "claim",
    "events",
    "identity",
    "lease",
    "requests",
    "secrets",
    "setup",
    "state",
    "sync",
    "tracker",
}
UNAUDITED = {
    "backup": "continuous continuous.read_back done schedules",
    "changes": "record_writers",
    "export": "line",
    "forge": "fsck import_entries import_item import_refs import_stored mountpoint",
    "hook": "dead dry_run get history",
    "kv": "check_name delete_range history range retention rewind rollback txn undo watch",
    "locks": "timeout",
    "share": "add end remove",  # they record themselves, since logins call them too
    "snapshot": "diff",
    "topic": (
        "ack download extend groups heartbeat jobs join leave nack next_jobs publish read receive report_gap "
        "upload"
    ),
}


@pytest.fixture(scope="module")
def methods(tmp_path_factory):
    async def collect():
        with opened(tmp_path_factory.mktemp("node")) as node:
            return node._control_server().commands

    return trio.run(collect)


def needs_no_record(name):
    family, _, verb = name.partition(".")
    reads = name.rpartition(".")[2] in READING_VERBS
    return reads or family in UNAUDITED_FAMILIES or verb in UNAUDITED.get(family, "").split()


def test_each_method_is_audited_unless_it_is_known_to_need_no_record(methods):
    unaudited = {name for name, method in methods.items() if not method.audited}
    assert unaudited == set(filter(needs_no_record, methods)) - {"tracker.policy"}


def test_the_list_of_changes_has_each_audited_method_and_no_push(methods):
    audited = {name for name, method in methods.items() if method.audited}
    others = {"git.push", "git.merge", "pijul.push", "lfs.write", "audit.search"}
    assert {act for act in audited | others if is_relevant({"act": act})} == audited


def test_each_audited_method_has_a_sentence(methods):
    """Add a new one to `features/access/core/audit/phrases.py`."""
    record = {"operation": "update", "path": "cluster", "result": "ok"}
    audited = [name for name, method in methods.items() if method.audited]
    assert [act for act in audited if not sentence({**record, "act": act}, str)] == []


def test_a_method_has_the_same_properties_for_root_and_for_other_users(methods):
    for name, method in self_service.METHODS.items():
        assert (method.slow, method.audited) == (methods[name].slow, methods[name].audited), name


def test_no_fast_path_bypasses_a_record_or_a_takeover(methods):
    assert [name for name, one in methods.items() if one.fast_path and (one.audited or one.drained)] == []


@pytest.mark.parametrize(
    ("method", "params", "is_slow"),
    [
        ("kv.range", {"start": b"a", "end": b"b"}, True),
        ("kv.range", {"start": b"a", "end": b"a\0"}, False),
        ("secrets.request", {"operation": "list", "path": "auth/token/accessors"}, True),
        ("secrets.request", {"operation": "update", "path": "sys/leases/revoke-prefix/pki"}, True),
        ("secrets.request", {"operation": "update", "path": "secret/data/db"}, False),
        ("secrets.request", {"operation": "update", "path": "identity/grants"}, True),
        ("secrets.request", {"operation": "update", "path": "auth/unix/users/gid-50"}, True),
        ("secrets.request", {"operation": "read", "path": "pki/crl/rotate"}, True),
        ("secrets.request", {"operation": "read", "path": "secret/data/db"}, False),
        ("secrets.request", {"operation": "update", "path": 5}, False),
    ],
)
def test_the_parameters_decide_where_a_method_serves_one_value_or_many(methods, method, params, is_slow):
    assert holds(methods[method].slow, params) == is_slow
