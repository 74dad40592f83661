"""The trail tells which token an act concerns, and stores no credential."""

import json
from unittest.mock import AsyncMock, Mock

import pytest

from aspenfs import errors
from aspenfs.access.core.audit.acts import ADMIN, administering
from aspenfs.access.core.audit.records import AuditRecord
from aspenfs.access.service.audit.search import AuditQuery, AuditSearch, read_page
from aspenfs.cluster.peers import tickets
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.hooks.service import forward
from tests.access.service.audit.place import Place
from tests.support.forge.hosted import in_trio
from tests.support.secrets.memory_trail import audited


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
    trail = secrets.core.audit = place.open()
    for _ in range(1001):
        trail.offer(AuditRecord("read", "a", "AccessDenied"))
    await secrets("read", "auth/token/lookup-self", token=batch)
    await secrets("update", "sys/wrapping/unwrap", token=wrapped["token"])
    read, unwrap = [one for one in place.records() if one.get("result") == "ok"]
    assert (read["holder"], read["left_out"]) == ("batch token token-ci", 1)
    assert unwrap["details"] == {"accessor": wrapped["accessor"]}


@in_trio
async def test_a_search_records_only_a_name_that_it_has_found(tmp_path):
    (secrets, _), written = await audited(), []
    secrets.core.audit, secrets.core.acts.trails[ADMIN] = Place(tmp_path).open(), Mock(offer=written.append)
    await secrets("update", "auth/token/create", {"id": "a-chosen-token"})

    async def search(name):
        call = Mock(uid=0, gid=0, pid=1, params={"name": name}, item=AsyncMock())
        await AuditSearch(secrets.core, None, dict).handle(call)

    await search("root")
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
