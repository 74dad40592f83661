"""KV version 1 through the core: its paths and policies; and the fields of both versions."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END
from aspenfs.features.secrets.core.kv import engine
from tests.support.secrets.cores import Secrets
from tests.support.secrets.memory_trail import audited
from tests.support.trio_loop import in_trio

VERSION_1 = {"type": "kv", "options": {"version": "1"}}


async def mounted(**more: Any) -> Secrets:
    secrets = await Secrets().init()
    await secrets("update", "sys/mounts/old", {**VERSION_1, **more})
    return secrets


@in_trio
async def test_a_secret_has_one_value_and_leaves_no_row_behind() -> None:
    secrets = await mounted()

    def rows() -> int:
        return len(secrets.store.range(ENTRIES, ENTRIES_END))

    before = rows()
    for value in ({"a": 1}, {"data": {"b": None}, "options": 7, "path": "x"}):
        written = await secrets("update", "old/data/db", value)
        assert (written.data, list(written.warnings)) == (None, [])
        assert (await secrets("read", "old/data/db")).data == value
        assert rows() == before + 2
    assert [(await secrets("list", path)).data for path in ("old", "old/data/")] == [
        {"keys": ["data/"]},
        {"keys": ["db"]},
    ]
    for _ in range(2):
        await secrets("delete", "old/data/db")
    assert rows() == before


@pytest.mark.parametrize(
    ("operation", "path", "data", "error"),
    [
        ("read", "old", {}, errors.NotFound),
        ("read", "old/b", {}, errors.NotFound),
        ("list", "old/a", {}, errors.NotFound),
        ("update", "old/a", {}, errors.InvalidArgument),
        ("update", "old/a", {"body": b"no JSON"}, errors.InvalidArgument),
        ("patch", "old/a", {"a": 2}, errors.NotSupported),
        ("read", "old/a", {"read_snapshot_id": "1"}, errors.InvalidArgument),
        ("update", "sys/mounts/new", {"type": "kv", "options": {"version": "3"}}, errors.InvalidArgument),
        ("update", "sys/mounts/new", {**VERSION_1, "type": "kv-v2"}, errors.InvalidArgument),
        ("update", "sys/mounts/secret/tune", {"options": {"version": "1"}}, errors.InvalidArgument),
    ],
)
@in_trio
async def test_a_refused_request_changes_nothing(operation: str, path: str, data: Any, error: Any) -> None:
    secrets = await mounted()
    await secrets("update", "old/a", {"a": 1})
    revision = secrets.store.revision
    with pytest.raises(error):
        await secrets(operation, path, data)
    assert secrets.store.revision == revision


@in_trio
async def test_the_lease_duration_is_the_secrets_ttl_or_that_of_the_mount() -> None:
    secrets = await mounted(config={"default_lease_ttl": "2h"})
    for data, seconds in (
        ({"ttl": "1h"}, 3600),
        ({"lease": 90}, 90),
        ({"ttl": "soon"}, 7200),
        ({"a": 1}, 7200),
    ):
        await secrets("update", "old/a", data)
        lease = (await secrets("read", "old/a")).lease
        assert lease is not None
        assert (lease.duration_s, lease.id) == (seconds, "")


@in_trio
async def test_policies_name_the_secret_itself_and_see_its_fields() -> None:
    secrets = await mounted()
    await secrets("update", "old/admin", {"a": 1})
    token = await secrets.token("""
        path "old/*" { capabilities = ["create", "read"], denied_parameters = {"root" = []} }
        path "old/admin" { capabilities = ["deny"] }""")
    await secrets("update", "old/new", {"a": 1}, token=token)
    assert (await secrets("read", "old/new", token=token)).data == {"a": 1}
    for request in (("read", "old/admin"), ("update", "old/new", {"a": 2}), ("update", "old/b", {"root": 1})):
        with pytest.raises(errors.AccessDenied):
            await secrets(*request, token=token)
    with pytest.raises(errors.NotFound):
        await secrets("read", "old/data/admin", token=token)


@in_trio
async def test_a_mount_becomes_version_2_with_its_secrets() -> None:
    secrets = await mounted()
    await secrets("update", "old/a", {"n": 1})
    await secrets("update", "sys/mounts/old/tune", {"options": {"version": "2"}})
    await secrets("update", "old/data/a", {"data": {"n": 2}})
    assert ((await secrets("read", "old/data/a", {"version": 1})).data or {})["data"] == {"n": 1}


@in_trio
async def test_no_field_of_a_secret_enters_the_audit_trail() -> None:
    secrets, trail = await audited()
    await secrets("update", "sys/mounts/old", VERSION_1)
    await secrets("update", "old/pin", {"version": 4711})
    trail.take()
    await secrets("read", "old/pin")
    assert trail.take() == [("read", "ok", 1)]


# --- version 2 ---

# The fields of writes in the OpenAPI document of Vault 2.0.1.
SETTINGS = "cas_required delete_version_after max_versions"
VAULTS_FIELDS = {
    "config": SETTINGS,
    "data/{path*}": "data options version",
    "metadata/{path*}": f"{SETTINGS} custom_metadata exclude_deleted",
    **{f"{kind}/{{path*}}": "versions" for kind in ("delete", "undelete", "destroy")},
}


@in_trio
async def test_each_route_knows_vaults_fields_and_warns_of_others() -> None:
    secrets = await Secrets().init()
    needed = {"data": {"1": {}}, "versions": [9], "metadata": {}}
    for route in engine.ROUTES:
        for operation, fields in route.verbs.items():
            if operation in (SecretsOperation.UPDATE, SecretsOperation.PATCH):
                assert all(name in fields for name in VAULTS_FIELDS.get(route.path, "").split())
            await secrets("update", "secret/data/a/a", {"data": {"a": 1}})
            await secrets("update", "secret/data/a", {"data": {"a": 1}})
            data = {name: value for name, value in needed.items() if name in fields}
            answer = await secrets(
                operation, f"secret/{route.path}".replace("{path*}", "a"), {**data, "odd": 1}
            )
            assert "odd" in answer.warnings[0]


@pytest.mark.parametrize(
    ("operation", "path", "data", "text"),
    [
        ("update", "data/a", {"data": {}, "version": 3}, "version: is not supported"),
        ("list", "metadata", {"exclude_deleted": "true"}, "exclude_deleted: is not supported"),
        ("patch", "data/a", {"data": {"a": 2}}, "check-and-set parameter required"),
    ],
)
@in_trio
async def test_a_field_or_setting_is_not_passed_over(operation: str, path: str, data: Any, text: str) -> None:
    secrets = await Secrets().init()
    await secrets("update", "secret/data/a", {"data": {"a": 1}})
    await secrets("update", "secret/config", {"cas_required": True})
    with pytest.raises(errors.InvalidArgument, match=text):
        await secrets(operation, f"secret/{path}", data)
