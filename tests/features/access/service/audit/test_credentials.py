"""The trail tells which token an act concerns, and stores no credential."""

import json
from unittest.mock import AsyncMock, Mock

import pytest

from aspenfs import errors
from aspenfs.cluster.peers import tickets
from aspenfs.features.access.core.audit.acts import administering
from aspenfs.features.access.core.audit.names import ADMIN
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.core.seal.cluster_unseal import KIND, ClusterUnseal
from aspenfs.features.access.service.audit.pages import AuditQuery, read_page
from aspenfs.features.access.service.audit.search import AuditSearch
from aspenfs.features.access.service.inquiry import report_commands
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.hooks.service import forward
from tests.features.access.service.audit.place import Place
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.secrets.memory_trail import audited
from tests.support.trio_loop import in_trio


def flooded(place):
    trail = place.open()
    for _ in range(1001):
        trail.offer(AuditRecord("read", "a", "AccessDenied"))
    return trail


def after_flood(place):
    return [one for one in place.records() if "result" in one][1000:]


@pytest.mark.parametrize("way", ["revoke", "revoke-orphan", "revoke-accessor"])
@in_trio
async def test_an_accessor_finds_the_creation_and_the_revocation_of_its_token(tmp_path, way):
    secrets, _ = await audited()
    secrets.core.audit = Place(tmp_path).open()
    auth = (await secrets("update", "auth/token/create")).auth
    named = {"accessor": auth["accessor"]}
    await secrets("update", f"auth/token/{way}", named if "acc" in way else {"token": auth["client_token"]})
    found = read_page(tmp_path, AuditQuery(auth["accessor"]), 99, 99)["records"]
    assert [json.loads(one)["details"] for one in found] == [named] * 2


@in_trio
async def test_a_flood_of_refusals_hides_no_read_by_a_batch_token_or_a_wrapping_token(tmp_path):
    (secrets, _), place = await audited(), Place(tmp_path)
    wanted = {"type": "batch", "policies": ["default"], "display_name": "ci"}
    batch = (await secrets("update", "auth/token/create", wanted)).auth["client_token"]
    wrapped = (await secrets("read", "sys/mounts", wrap_ttl_s=60)).wrap_info
    secrets.core.audit = flooded(place)
    await secrets("read", "auth/token/lookup-self", token=batch)
    await secrets("update", "sys/wrapping/unwrap", token=wrapped["token"])
    read, unwrap = [one for one in place.records() if one.get("result") == "ok"]
    assert (read["holder"], read["left_out"]) == ("batch token token-ci", 1)
    assert unwrap["details"] == {"accessor": wrapped["accessor"]}


@in_trio
async def test_a_flood_hides_no_act_that_key_shares_complete(tmp_path):
    secrets, place = Secrets(), Place(tmp_path)
    secrets.core.audit = flooded(place)

    async def send(path, **data):
        return (await secrets("update", f"sys/{path}", data, caller=CallerCredentials(remote="::1"))).data

    async def submit(path, keys, **data):
        return [await send(path, key=key, **data) for key in keys][-1]

    keys = (await send("init", secret_shares=2, secret_threshold=2))["keys"]
    await secrets.core.close()
    await submit("unseal", keys * 2)  # an unsealed node checks no share, so anybody can repeat that
    await submit("generate-root/update", keys, nonce=(await send("generate-root/attempt"))["nonce"])
    begun = await send("rekey/init", secret_shares=2, secret_threshold=2, require_verification=True)
    new = await submit("rekey/update", keys, nonce=begun["nonce"])
    await submit("rekey/verify", new["keys"], nonce=new["verification_nonce"])
    acts = "init", "unseal", "generate-root/update", "rekey/update", "rekey/verify"
    assert [one["details"] for one in after_flood(place)] == [{"act": f"sys/{act}"} for act in acts]


@in_trio
async def test_a_member_records_that_a_forwarded_share_has_unsealed_it(tmp_path):
    first, place, handlers = Secrets(), Place(tmp_path), {}
    made = await first("update", "sys/init", {"secret_shares": 2, "secret_threshold": 2})

    def members(seal):
        return ClusterUnseal(seal, Mock(handle=handlers.__setitem__), lambda: {1: "n1"})

    AccessCore(
        store=first.store,
        keys=KeysHere(),
        clock=first.clock,
        entropy=first.core.entropy,
        host=str,
        members=members,
        audit=flooded(place),
    )
    for key in made.data["keys"] * 2:
        await handlers[KIND](1, {"key": bytes.fromhex(key)})
    assert [one["details"] for one in after_flood(place)] == [{"act": "sys/unseal", "member": "n1"}]


@pytest.mark.parametrize(
    ("result", "caller", "is_kept"),
    [
        ("OutcomeUnknown", {"token": "accessor"}, True),
        ("Cancelled", {"uid": 1000}, True),
        ("status 400", {"token": "accessor"}, True),  # the other items of a batch were decrypted
        ("ok", {"client": "export-web"}, True),  # the node has renewed a certificate for its clients
        ("Cancelled", {}, False),
        ("AccessDenied", {"token": "accessor"}, False),
    ],
)
def test_a_flood_hides_no_request_of_a_known_caller_that_may_have_worked(tmp_path, result, caller, is_kept):
    flooded(place := Place(tmp_path)).offer(AuditRecord("update", "a", result, **caller))
    assert len(after_flood(place)) == is_kept


@in_trio
async def test_a_search_records_only_a_name_that_it_has_found(tmp_path):
    (secrets, _), written = await audited(), []
    secrets.core.audit, secrets.core.acts.trails[ADMIN] = Place(tmp_path).open(), Mock(offer=written.append)
    await secrets("update", "auth/token/create", {"id": "a-chosen-token"})

    async def search(name):
        call = Mock(uid=0, gid=0, pid=1, params={"name": name}, item=AsyncMock())
        reports = {"search": AuditSearch(secrets.core, None, dict).handle}
        await report_commands(secrets.core, reports)["search"].handler(call)

    await search("root")
    with pytest.raises(errors.NotFound):
        await search("a-password")
    with pytest.raises(errors.InvalidArgument, match="accessor"):
        await search("a-chosen-token")
    assert [json.loads(one.details)["name"] for one in written] == ["root", "...", "..."]


@in_trio
async def test_a_credential_in_place_of_a_name_is_not_recorded():
    core, written = (await audited())[0].core, []
    core.acts.trails[ADMIN] = Mock(offer=written.append)
    own = tickets.TEXT_PREFIX, credentials.PREFIX, forward.TEXT_PREFIX
    for prefix in (*own, "hvs.", "hvb.", "AGE-SECRET-KEY-", "whsec_", "eyJhbGc.eyJzdWI."):
        with administering(core.local.subject(0, 0), "export.delete", {"name": prefix + "Qx7" * 11}):
            pass
    assert {(one.path, one.details) for one in written} == {("exports/...", '{"name":"..."}')}
