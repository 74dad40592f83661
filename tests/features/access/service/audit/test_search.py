"""What a search finds in the files of a trail, and what the records of acts hold."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.control.command import Command, when_given
from aspenfs.features.access.core.audit.acts import REPEAT_NS, administering
from aspenfs.features.access.core.audit.details import details_of, rights_in
from aspenfs.features.access.core.audit.names import ACTIVITY, ADMIN
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service import rpc
from aspenfs.features.access.service.audit.directories import files
from aspenfs.features.access.service.audit.pages import AuditQuery, read_page
from aspenfs.features.forge.core.audit import record_read, recorded_push
from aspenfs.features.forge.core.ports import ROOT_USER, RefChange
from tests.features.access.service.audit.place import Place
from tests.support.secrets.memory_trail import audited
from tests.support.trio_loop import in_trio


@in_trio
async def test_each_file_has_its_own_paths_encrypted_and_no_token(tmp_path):
    hashes, place = (await audited())[0].core.opened().path_hashes, Place(tmp_path)
    hashed, trail = await hashes.load(), place.open(files_max=2)
    for number in range(500):
        trail.offer(
            AuditRecord(
                "read", hashed(("secret/é", "auth/token/lookup/x")[number % 2]), uid=70_000 + number % 3
            )
        )
    kept = [one["record"] for one in place.records() if one.get("uid") == 70_001]
    assert [file.read_text().count("encrypted_path") for file in files(tmp_path)] == [2, 2]
    with files(tmp_path)[0].open("ab") as damaged:
        damaged.write(b'70001 \xff\n["70001"]\n')
    found, before = [], 10**6
    for waiting in tmp_path.glob("*.waiting"):
        waiting.unlink()
    while before:
        page = read_page(tmp_path, AuditQuery("70001", (), "70001"), before, 7)
        found, before = [*found, *map(json.loads, page["records"])], page["before"]
    assert [one["record"] for one in found] == kept[::-1]
    paths = {hashes.decrypt(one["path"], one["encrypted_path"]) for one in found}
    assert paths == {"secret/é", "auth/token/lookup/..."}
    assert hashes.decrypt(hashed("other"), found[0]["encrypted_path"]) == ""


@in_trio
async def test_git_needs_no_room_in_the_trail_of_secrets_and_only_its_reads_are_folded():
    secrets, full = await audited()
    core, written = secrets.core, []
    core.acts.trails[ACTIVITY], full.is_full = Mock(offer=written.append), True
    admitted = await core.admit(CallerCredentials(uid=0, gid=0), "forge")
    who = ROOT_USER._replace(subject=admitted.subject)
    for passed_ns in (0, 0, REPEAT_NS):
        secrets.clock.advance_ms(passed_ns // 10**6)
        record_read("app", who)
        with recorded_push("app", who, [RefChange(b"refs/heads/a", None, b"1")]):
            pass
    assert [one.act[4:] for one in written] == ["read", "push", "push", "read", "push"]


@in_trio
async def test_a_refused_user_writes_only_short_records_and_none_among_those_of_root():
    secrets, trail = await audited()
    trails, long = secrets.core.acts.trails, {"name": "a" * 900, "readers": ["a" * 900]}
    trails |= {ACTIVITY: Mock(), ADMIN: Mock()}
    with (
        pytest.raises(errors.AccessDenied),
        administering(secrets.core.local.subject(7, 7), "forge.set", long),
    ):
        await secrets("update", "identity/entity", long, caller=CallerCredentials(uid=7, gid=7))
    assert trails[ACTIVITY].offer.call_args.args[0].details == '{"too_long":true}'
    assert (trails[ADMIN].offer.called, trail.records[-1].details) == (False, "")
    await secrets("update", "auth/unix/users/ann", {"uid": 7, "policies": "p"})
    assert trail.records[-1].details == '{"uid":7,"policies":"p"}'


@pytest.mark.parametrize(
    ("property_", "params", "is_recorded"),
    [
        (True, {}, True),
        (False, {}, False),
        (when_given("retention_ms"), {"retention_ms": 0}, True),
        (when_given("retention_ms"), {"retention_ms": None}, False),
    ],
)
def test_only_calls_that_administer_are_recorded(property_, params, is_recorded, monkeypatch):
    subject = Mock()
    monkeypatch.setattr(rpc, "by_process", lambda *_: subject)

    async def keep(call):
        assert [call.args[0].act.error for call in subject.record.call_args_list] == ["begun"] * is_recorded

    commands = rpc.audited(Mock(), {"trash.keep": Command(keep, audited=property_)})
    trio.run(commands["trash.keep"].handler, Mock(params=params))
    assert [call.args[0].act.trail for call in subject.record.call_args_list] == [ADMIN] * 2 * is_recorded


@in_trio
async def test_the_trail_of_secrets_has_each_check_of_a_credential_for_git():
    secrets, trail = await audited()
    await secrets.core.admit(CallerCredentials(secrets.root_token), "forge")
    assert trail.records[-1][:3] == ("read", (await secrets.core.opened().path_hashes.load())("forge"), "ok")


@in_trio
async def test_access_is_administered_while_the_trail_of_secrets_is_full():
    secrets, full = await audited()
    core, admin, activity = secrets.core, [], []
    await secrets("update", "sys/auth/userpass", {"type": "userpass"})
    first, own = [(await secrets("update", "auth/token/create")).auth for _ in range(2)]
    core.acts.trails |= {ADMIN: Mock(offer=admin.append), ACTIVITY: Mock(offer=activity.append)}
    full.is_full, hashed = True, await core.opened().path_hashes.load()
    with pytest.raises(errors.AccessDenied):
        await secrets("update", "identity/entity", caller=CallerCredentials(uid=7, gid=7))
    await secrets("update", "auth/token/revoke-self", token=own["client_token"])
    await core.permit(CallerCredentials(uid=0, gid=0), "update", "forge-account/keys", bool)
    acts = [
        ("update", "identity/entity/name/ann", {"disabled": True}),
        ("update", "auth/token/revoke-accessor", {"accessor": first["accessor"]}),
        ("update", "sys/leases/revoke-prefix/auth/userpass", {}),
        ("update", "sys/policies/acl/p", {"policy": 'path "*" { capabilities = ["deny"] }'}),
        ("delete", "auth/userpass/users/ann", {}),
        ("update", "sys/seal", {}),
    ]
    for act in acts:
        await secrets(*act)
    assert [one[:3] for one in admin] == [(verb, hashed(path), "ok") for verb, path, _ in acts]
    assert [one.result for one in activity] == ["AccessDenied", "ok"]


def test_details_show_no_credential_and_no_name_of_a_secret():
    given = {
        "login": {"name": "x"},
        "url": "s3://a:b@c",
        "paths": [[b"secrets/secret/db", True], [b"kv/\xff", False]],
    }
    shown = {"login": "...", "url": "...", "paths": [["secrets/...", True], ["kv/\\xff", False]]}
    assert json.loads(details_of(given)) == shown
    assert rights_in("auth/userpass/users/a", {"password": 1234, "policies": "p"}, str) == '{"policies":"p"}'
    for path in ("old/db", "identity/entity-alias", "auth/token/create"):
        assert rights_in(path, {"name": "secret"}, str) == ""


@pytest.mark.parametrize("place", ["forge", "forge-account", "identity"])
@in_trio
async def test_an_engine_needs_room_in_the_trail_wherever_it_is_mounted(place):
    secrets, full = await audited()
    await secrets("update", "secret/data/a", {"data": {"x": 1}})
    await secrets.core.opened().mounts._change(  # release 0.2.0 could mount one at identity/
        lambda table: table.update({place: replace(table.pop("secret"), path=place)})
    )
    full.is_full, path = True, f"{place}/data/a"
    with pytest.raises(errors.NoSpace):
        await secrets("read", path)
    authorizer = await secrets.core.authorizer(CallerCredentials(uid=0, gid=0))
    with pytest.raises(errors.NoSpace):
        await authorizer.check(SecretsOperation.READ, path)
