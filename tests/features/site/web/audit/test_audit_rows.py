"""Each act and each route has its words on the page /audit."""

import re
from pathlib import Path

import pytest

import aspenfs
from aspenfs.features.access.core import routes
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.forge.service.accounts import CHANGE_PASSWORD
from aspenfs.features.secrets.core import plain_keys
from aspenfs.features.secrets.core.kv import engine as kv
from aspenfs.features.secrets.core.kv import unversioned
from aspenfs.features.secrets.core.pki import engine as pki
from aspenfs.features.secrets.core.ssh import engine as ssh
from aspenfs.features.secrets.core.transit import routes as transit
from aspenfs.features.site.web.audit.audit_rows import rows_of

CALLER = {"record": 1, "time": "2030-01-31T12:00:00Z", "uid": None, "token": "t", "result": "ok"}


def row(mounts=(), **record):
    [only] = rows_of([{**CALLER, "operation": "update", "path": "cluster", **record}], str, mounts)
    return only


def test_each_act_that_the_source_records_by_its_name_has_a_sentence():
    """`test_method_properties.py` has the audited methods."""
    calls = r"\b(?:Act\(\s*(?:ADMIN|ACTIVITY),|administering\(|_audited\(|act(?:: str)? ?= ?\")[^\n]*"
    acts = {CHANGE_PASSWORD.name}
    for file in Path(aspenfs.__file__).parent.rglob("*.py"):
        for call in re.findall(calls, file.read_text()):
            acts.update(re.findall(r'"([a-z]+\.[a-z._-]+)"', call))
    assert {"identity.sign-out", "identity.expire", "git.merge", "hook.put"} < acts
    assert [act for act in acts if not row(act=act).words] == []


@pytest.mark.parametrize(
    ("table", "mount"),
    [
        (routes.ROUTES, None),
        (kv.ROUTES, EngineMount("m", "kv", "")),
        (unversioned.ROUTES, EngineMount("m", "kv", "", options={"version": "1"})),
        (plain_keys.ROUTES, plain_keys.MOUNT),
        (pki.ROUTES, EngineMount("m", "pki", "")),
        (ssh.ROUTES, EngineMount("m", "ssh", "")),
        (transit.ROUTES, EngineMount("m", "transit", "")),
    ],
)
def test_each_route_has_a_sentence(table, mount):
    """Add a new one to `features/access/core/audit/phrases.py`, or to `web/audit/audit_engines.py`."""
    unworded = []
    for route in table:
        path = (f"{mount.path}/" if mount else "") + re.sub(r"\{.+?\}", "x", route.path)
        rows = [row([mount] if mount else [], operation=verb.value, path=path) for verb in route.verbs]
        unworded += [(one.records[0]["operation"], route.path) for one in rows if not one.words]
    assert unworded == []


@pytest.mark.parametrize(
    ("record", "words", "is_red"),
    [
        ({"act": "hook.pause", "details": {"name": "h", "paused": False}}, "resumed the hook h", False),
        ({"act": "topic.delete", "result": "begun"}, "began to delete the topic ...", False),
        ({"path": "identity/group/edit", "result": "AccessDenied"}, "tried to edit a group", True),
        ({"path": "auth/staff/users/kim/password"}, "set the password of staff:kim", False),
        (
            {"path": "auth/userpass/login/kim", "result": "InvalidArgument"},
            "tried to sign in by userpass",
            True,
        ),
        ({"act": "git.push", "result": "AccessDenied"}, "tried to push to", True),
        (
            {"act": "identity.remove", "result": "NotPermitted", "details": {"name": "ann"}},
            "tried to remove ann",
            True,
        ),
        (
            {"act": "git.push", "result": "AccessDenied", "token": ""},
            "was asked to sign in to push to",
            False,
        ),
    ],
)
def test_a_row_tells_the_outcome(record, words, is_red):
    assert (row(**record).words, bool(row(**record).failure)) == (words, is_red)


@pytest.mark.parametrize(
    ("results", "failure"),
    [
        (("ok", "InvalidArgument"), "partly failed"),
        (("InvalidArgument", "InvalidArgument"), "refused"),
        (("ok", "OutcomeUnknown"), "may have taken effect"),
    ],
)
def test_a_row_with_a_change_and_a_failure_has_partly_failed(results, failure):
    step = {**CALLER, "member": "a", "pid": 1, "remote": "", "act_id": "1", "operation": "update"}
    [only] = rows_of([{**step, "path": "sys/policies/acl/p", "result": one} for one in results], str, ())
    assert only.failure == failure
