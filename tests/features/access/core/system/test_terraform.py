"""Requests of Terraform's Vault provider. `tools/stress vault` runs the provider itself."""

import pytest

from aspenfs import errors
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import Place, believing, rule  # noqa: F401 – a fixture
from tests.support.trio_loop import in_trio


@in_trio
async def test_a_field_of_vaults_login_page_is_stored_beside_the_limit():
    place = await Place().start()
    tune = {"max_lease_ttl": "10h", "listing_visibility": "unauth", "audit_non_hmac_request_keys": [""]}
    await place.write("sys/mounts/auth/any/tune", **tune)
    assert (await place.login("ann"))["lease_duration"] == 36_000
    assert (await place.read("sys/auth/any/tune"))["listing_visibility"] == "unauth"


@in_trio
async def test_a_group_may_be_named_like_a_path_and_no_template_builds_one_from_it():
    place = await Place().start()
    id_ = await place.group("/engineering/ops", (place.accessor, "ops"), policies="a,t")
    await place.write("sys/policies/acl/t", policy=rule(f"b{{{{identity.groups.ids.{id_}.name}}}}"))
    assert await place.readable(await place.login("ann", groups=["ops"]), ["a", "b/engineering/ops"]) == ["a"]
    assert (await place.write("identity/lookup/group", name="/engineering/ops"))["id"] == id_
    with pytest.raises(errors.InvalidArgument):
        await place.entity("a/b")


@in_trio
async def test_a_path_of_version_1_in_a_plain_kv_mount_names_the_type_to_use():
    place = await Place().start()
    await place.write("sys/mounts/plain", type="kv")
    with pytest.raises(errors.NotFound, match="kv-v1"):
        await place.write("plain/app", user="app")


@in_trio
async def test_a_description_among_the_settings_of_a_new_mount_gives_no_warning():
    """vault-java-driver sends it there too, and takes an answer with a body for a failure."""
    secrets = await Secrets().init()
    mount = {"type": "kv-v2", "description": "ours", "config": {"description": "ours"}}
    assert not (await secrets("update", "sys/mounts/new", mount)).warnings
    await secrets("update", "sys/mounts/other", {"type": "kv-v2", "config": {"description": "inner"}})
    assert (await secrets("read", "sys/mounts/other/tune")).data["description"] == "inner"
