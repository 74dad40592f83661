"""Keys that another Vault exports: with all versions, so that old ciphertexts and signatures hold."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.request import DONE
from aspenfs.features.secrets.core.transit.backup import write_backup
from aspenfs.features.secrets.core.transit.vault_export import export_kind, read_export
from tests.features.secrets.core.transit.api import ALL, ENCRYPTING, SIGNING, Api, b64
from tests.support.secrets.engines import run


async def export(api: Api, name: str) -> tuple[Any, Any, Any]:
    key = await api.read(f"keys/{name}")
    secrets = await api.read(f"export/{export_kind(key)}/{name}")
    return key, secrets["keys"], (await api.read(f"export/hmac-key/{name}"))["keys"]


@pytest.mark.parametrize("name", ALL)
def test_an_exported_key_does_here_what_it_did_there(name: str) -> None:
    async def main() -> None:
        there, here = Api(), Api()
        await there("keys/a", type=name, exportable=True, auto_rotate_period="24h")
        text = b64("x")
        made = []
        for _ in range(3):
            made.append(
                (
                    (await there("hmac/a", input=text))["hmac"],
                    (await there("encrypt/a", plaintext=text))["ciphertext"] if name in ENCRYPTING else "",
                    (await there("sign/a", input=text))["signature"] if name in SIGNING else "",
                )
            )
            await there("keys/a/rotate")
        await there("keys/a/config", min_decryption_version=2)
        backup = write_backup(*read_export(*await export(there, "a"), 1))
        assert await here.response("restore/a", backup=backup) == DONE
        for hmac, sealed, signature in made[1:]:
            assert await here("verify/a", input=text, hmac=hmac) == {"valid": True}
            if sealed:
                assert await here("decrypt/a", ciphertext=sealed) == {"plaintext": text}
            if signature:
                assert await here("verify/a", input=text, signature=signature) == {"valid": True}
        before, after = await there.read("keys/a"), await here.read("keys/a")
        assert after.pop("restore_info")["version"] == 4
        for shown in (before, after):
            del shown["min_available_version"]
            shown.pop("key_size", None)
        assert after == before

    run(main)


def test_a_derived_key_opens_what_it_has_sealed_for_a_context() -> None:
    async def main() -> None:
        there, here = Api(), Api()
        await there("keys/a", exportable=True, derived=True, convergent_encryption=True)
        sealed = await there.encrypt("a", "x", context=b64("c"))
        await here("restore/a", backup=write_backup(*read_export(*await export(there, "a"), 1)))
        assert await here.decrypt("a", sealed, context=b64("c")) == b"x"
        assert await here.encrypt("a", "x", context=b64("c")) == sealed

    run(main)


KEY: dict[str, Any] = {"name": "a", "type": "aes256-gcm96", "latest_version": 2, "keys": {"1": 1, "2": 2}}
SECRETS = {"1": b64(bytes(32)), "2": b64(bytes(32))}


@pytest.mark.parametrize(
    ("changes", "secrets", "cause"),
    [
        ({"type": "managed_key"}, SECRETS, "unknown key type"),
        ({"name": "../a"}, SECRETS, "invalid key name"),
        ({"latest_version": 99_999_998}, SECRETS, "must contain all versions"),
        ({}, {}, "must contain all versions"),
        ({}, {"1": "x", "2": "canary"}, "version 1 is not a valid aes256-gcm96 key"),
        ({}, {**SECRETS, "2": 5}, "version 2 is not a valid aes256-gcm96 key"),
        ({"derived": True, "kdf": "hmac-sha256-counter"}, SECRETS, "counter mode"),
    ],
)
def test_an_export_that_is_none_is_refused_and_not_shown(
    changes: dict[str, Any], secrets: dict[str, Any], cause: str
) -> None:
    with pytest.raises(errors.InvalidArgument, match=cause) as caught:
        read_export({**KEY, **changes}, secrets, SECRETS, 1)
    assert "canary" not in str(caught.value)


def test_a_key_that_shows_no_times_is_as_old_as_its_import() -> None:
    _, versions = read_export({**KEY, "type": "hmac", "keys": None}, SECRETS, SECRETS, 5)
    assert [version.created_ns for version in versions.values()] == [5, 5]
