"""Requests that are refused: each names its cause and changes nothing."""

from typing import Any

import pytest

from aspenfs import errors, limits
from aspenfs.features.access.core.policies.policy_store import POLICY_BYTES_MAX
from aspenfs.features.access.core.storage import PATH_BYTES_MAX
from aspenfs.features.access.core.tokens.token_rows import TOKEN_CHARACTERS
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

ROLE = "auth/approle/role/r"
CA = {"common_name": "Root", "key_type": "ec"}
HUGE_KEY = f"-----BEGIN PRIVATE KEY-----\n{'A' * 20_000}\n-----END PRIVATE KEY-----\n"
UNSUPPORTED = [
    "read sys/unseal", "read sys/openers/a", "patch sys/mounts/secret", "read sys/audit-hash/file",
    "read sys/leases/renew", "read sys/wrapping/unwrap", "read auth/token/revoke", f"patch {ROLE}",
    f"delete {ROLE}/role-id", f"read {ROLE}/secret-id", "read secret/destroy/a", "delete secret/config",
    "patch keys/a", "read sys/rekey/update",
]  # fmt: skip
ABSENT = [
    "update sys/leases/none", "update sys/wrapping/none", "read auth/token/none",
    "read auth/token/roles/none", "list auth/unix/none", "read auth/approle/none", f"read {ROLE}/none",
    "read auth/approle/role/none", "read auth/approle/role/none/role-id", f"update {ROLE}/secret-id/none",
    "read secret/a", "read secret/subkeys/none", "patch secret/metadata/none", "read keys/none", "list keys",
    "list pki/certs",
]  # fmt: skip
INVALID = [
    ("sys/policies/acl/root", {"policy": 'path "a" { capabilities = ["read"] }'}, "cannot update 'root'"),
    ("sys/policies/acl/a/b", {"policy": 'path "a" { capabilities = ["read"] }'}, "invalid policy name"),
    ("sys/policies/acl/a", {"policy": 'path "a" { allowed_parameters "b" {} }'}, "unexpected b after"),
    ("sys/mounts/none/tune", {}, "none/"),
    ("sys/mounts/new", {"type": "kv", "options": "version=2"}, "options: must be an object"),
    ("sys/remount", {"from": "none", "to": "new"}, "no matching mount"),
    ("sys/remount", {"from": "keys", "to": "new"}, "no matching mount"),
    ("sys/remount", {"from": "secret", "to": "transit/below"}, "path in use"),
    ("sys/remount", {"from": "secret", "to": "auth/new"}, "into or out of auth/"),
    ("sys/remount", {"from": "secret", "to": "a//b"}, "invalid mount path"),
    ("sys/remount", {"from": "secret", "to": "../a"}, "invalid mount path"),
    ("sys/remount", {"from": "secret", "to": "/"}, "invalid mount path"),
    ("sys/mounts/1/2/3/4/5/6/7/8/9", {"type": "kv"}, "invalid mount path"),
    ("sys/generate-root/attempt", {"otp": "short"}, "characters, not 5"),
    ("sys/generate-root/attempt", {"otp": "ä" * TOKEN_CHARACTERS}, "ASCII"),
    ("sys/leases/revoke", {}, "missing lease_id"),
    ("auth/token/revoke", {}, "missing token"),
    ("auth/token/revoke-accessor", {}, "missing accessor"),
    ("auth/token/revoke-orphan", {"token": "none"}, "not found"),
    ("auth/token/renew", {"token": "none"}, "not found"),
    ("auth/token/roles/a", {"token_type": "other"}, "token_type"),
    ("auth/token/roles/a", {"path_suffix": "a..b"}, "path_suffix"),
    ("auth/approle/login", {}, "missing role_id"),
    (ROLE, {"token_type": "other"}, "token_type"),
    (f"{ROLE}/token-ttl", {}, "missing token_ttl"),
    (f"{ROLE}/custom-secret-id", {}, "missing secret_id"),
    ("secret/config", {"max_versions": -1}, "must not be negative"),
    ("keys", {"value": "x"}, "name must not be empty"),
    ("transit/restore/a/b", {"backup": "x"}, "cannot be paths"),
    ("pki/root/generate/internal", {**CA, "permitted_uri_domains": "ä"}, "permitted_uri_domains"),
    ("pki/root/generate/internal", {**CA, "uri_sans": "spiffe://ä"}, "alternative name"),
    ("pki/keys/import", {"pem_bundle": HUGE_KEY}, "too large"),
]
CASES = [
    *((line, {}, errors.NotSupported, "unsupported operation") for line in UNSUPPORTED),
    *((line, {}, errors.NotFound, None) for line in ABSENT),
    *((f"update {path}", data, errors.InvalidArgument, cause) for path, data, cause in INVALID),
    ("delete sys/policies/acl/default", {}, errors.InvalidArgument, "cannot delete"),
    ("read transit/export/hmac-key/k", {"format": "xml"}, errors.InvalidArgument, "invalid format"),
    ("read transit/export/encryption-key/k", {}, errors.InvalidArgument, "encryption not supported"),
    ("update auth/token/revoke-self", {}, errors.AccessDenied, "needs a token"),
    (
        "update sys/policies/acl/a",
        {"policy": "#" * (POLICY_BYTES_MAX + 1)},
        errors.TooLarge,
        "policy is too large",
    ),
    ("update keys/a", {"value": "x" * (limits.VALUE_BYTES_MAX + 1)}, errors.TooLarge, "the limit is"),
    (f"read secret/data/{'a' * PATH_BYTES_MAX}", {}, errors.NameTooLong, "the path is too long"),
]


@pytest.mark.parametrize(("line", "data", "error", "cause"), CASES, ids=[case[0][:50] for case in CASES])
def test_a_refused_request_changes_nothing(line: str, data: Any, error: type[Exception], cause: str) -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        await secrets("update", ROLE)
        await secrets("update", "transit/keys/k", {"type": "ed25519", "exportable": True})
        operation, path = line.split()
        revision = secrets.store.revision
        with pytest.raises(error, match=cause):
            await secrets(operation, path, data)
        assert secrets.store.revision == revision

    run(main)
