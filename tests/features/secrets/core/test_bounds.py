"""Full caches give the same answers, full tables refuse, and no key shows in a traceback."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.seal.keyring import Keyring
from aspenfs.features.secrets.core.transit.batch import BatchTask
from tests.support.secrets.cores import ROOT, Secrets
from tests.support.trio_loop import in_trio


@pytest.mark.parametrize(
    ("limit_name", "path", "data", "read_at"),
    [
        ("kv.versions.limits.SECRET_METADATA_BYTES_KEPT", "secret/data", {"data": {"a": 1}}, "secret/data"),
        ("pki.mount._ROLES_MAX", "pki/roles", {}, "pki/roles"),
        ("transit.keystore.KEYS_KEPT_MAX", "transit/keys", {"exportable": True}, "transit/export/hmac-key"),
        (
            "transit.keystore.VERSIONS_KEPT_MAX",
            "transit/keys",
            {"exportable": True},
            "transit/export/hmac-key",
        ),
    ],
)
@in_trio
async def test_a_row_that_left_the_cache_reads_as_before(
    monkeypatch: pytest.MonkeyPatch, limit_name: str, path: str, data: Any, read_at: Any
) -> None:
    monkeypatch.setattr(f"aspenfs.features.secrets.core.{limit_name}", 1)
    secrets, seen = await Secrets().init(), {}
    for number in range(1, 4):
        await secrets("update", f"{path}/n{number}", {**data, "ttl": number})
        seen[number] = await secrets("read", f"{read_at}/n{number}")
        secrets.clock.advance_ms(1000)
    assert {number: await secrets("read", f"{read_at}/n{number}") for number in seen} == seen


@in_trio
async def test_users_keep_their_own_rights_when_caches_and_table_are_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, limit in (
        ("policies.policy_store.POLICIES_KEPT", 1),
        ("policies.policy_store.ACLS_KEPT", 1),
        ("logins.users.USERS_MAX", 3),
    ):
        monkeypatch.setattr(f"aspenfs.features.access.core.{name}", limit)
    secrets = await Secrets().init()
    for uid in (1, 2):
        policy = f'path "secret/data/{uid}" {{ capabilities = ["create", "update"] }}'
        await secrets("update", f"sys/policies/acl/p{uid}", {"policy": policy})
        await secrets("update", f"auth/unix/users/u{uid}", {"uid": uid, "policies": [f"p{uid}"]})
    with pytest.raises(errors.InvalidArgument, match="another user: the limit is 3"):
        await secrets("update", "auth/unix/users/u3", {"uid": 3, "policies": ["p1"]})
    for uid in (1, 2, 1):
        caller = CallerCredentials(uid=uid, gid=uid)
        await secrets("update", f"secret/data/{uid}", {"data": {}}, caller=caller)
        with pytest.raises(errors.AccessDenied):
            await secrets("update", f"secret/data/{3 - uid}", {"data": {}}, caller=caller)


@in_trio
async def test_sealing_forgets_the_cached_callers() -> None:
    secrets = await Secrets().init()
    await secrets.core.authorizer(ROOT)
    await secrets("update", "sys/seal")
    with pytest.raises(errors.Sealed):
        await secrets.core.authorizer(ROOT)


@in_trio
async def test_a_batch_token_that_could_not_be_presented_is_not_made() -> None:
    secrets = await Secrets().init()
    data = {"type": "batch", "policies": ["a"], "meta": {f"k{number}": "v" * 400 for number in range(30)}}
    with pytest.raises(errors.InvalidArgument, match="would be too large"):
        await secrets("update", "auth/token/create", data, token=secrets.root_token)


def test_keys_and_plaintexts_are_not_printed() -> None:
    assert "hunter" not in repr([Keyring({1: b"hunter22" * 4}), BatchTask(1, b"hunter2")])


@in_trio
async def test_an_answer_that_json_cannot_hold_is_not_wrapped() -> None:
    secrets = await Secrets().init()
    with pytest.raises(errors.NotSupported, match="cannot be wrapped"):
        await secrets("update", "sys/wrapping/wrap", {"a": b"bytes"}, wrap_ttl_s=60)
