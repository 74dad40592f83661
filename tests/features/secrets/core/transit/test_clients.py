"""Clients of Vault on transit, unmodified, by HTTP: hvac and SOPS; and what policies allow them."""

import subprocess
import sys
from pathlib import Path

import hvac
import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.web import vault
from tests.features.secrets.core.transit.api import b64
from tests.support.secrets.cores import Secrets
from tests.support.waiting import DEADLINE_S
from tests.support.web.serving import served


def test_hvac_does_with_transit_what_it_can() -> None:
    secrets = trio.run(Secrets().init)
    with served(lambda: vault.routes(secrets.core)) as server:
        client = hvac.Client(url=f"http://127.0.0.1:{server.port}", token=secrets.root_token)
        use_keys(client.secrets.transit)
        use_signatures(client.secrets.transit)
        use_backups(client.secrets.transit)


def use_keys(client: hvac.api.secrets_engines.Transit) -> None:
    text = b64("hi")

    created = client.create_key("k", exportable=True, allow_plaintext_backup=True, auto_rotate_period="1h")
    assert created["data"]["auto_rotate_period"] == 3600
    assert client.read_key("k")["data"]["name"] == "k"
    assert client.list_keys()["data"] == {"keys": ["k"]}

    sealed = client.encrypt_data("k", plaintext=text)["data"]["ciphertext"]
    assert client.decrypt_data("k", ciphertext=sealed)["data"]["plaintext"] == text
    assert client.rotate_key("k")["data"]["latest_version"] == 2
    assert client.rewrap_data("k", ciphertext=sealed)["data"]["ciphertext"].startswith("vault:v2:")
    batch = client.encrypt_data("k", batch_input=[{"plaintext": text}, {"plaintext": text}])
    opened = client.decrypt_data("k", batch_input=batch["data"]["batch_results"])
    assert [item["plaintext"] for item in opened["data"]["batch_results"]] == [text, text]
    assert client.generate_data_key("k", "wrapped", bits=512)["data"]["ciphertext"]

    assert len(client.export_key("k", "hmac-key")["data"]["keys"]) == 2
    assert client.export_key("k", "encryption-key", version="latest")["data"]["keys"].keys() == {"2"}
    assert client.generate_random_bytes(n_bytes=8, output_format="hex")["data"]["random_bytes"]
    assert len(client.hash_data(text, algorithm="sha2-512")["data"]["sum"]) == 128


def use_signatures(client: hvac.api.secrets_engines.Transit) -> None:
    text = b64("hi")
    mac = client.generate_hmac("k", text, algorithm="sha2-512")["data"]["hmac"]
    assert client.verify_signed_data("k", text, hmac=mac, hash_algorithm="sha2-512")["data"] == {
        "valid": True
    }
    assert client.verify_signed_data("k", text, hmac=mac)["data"] == {"valid": False}

    client.create_key("s", key_type="rsa-2048")
    how = {"hash_algorithm": "sha2-384", "signature_algorithm": "pss", "salt_length": "hash"}
    signature = client.sign_data("s", text, **how)["data"]["signature"]
    assert client.verify_signed_data("s", text, signature=signature, **how)["data"] == {"valid": True}
    assert client.verify_signed_data("s", b64("ho"), signature=signature, **how)["data"] == {"valid": False}


def use_backups(client: hvac.api.secrets_engines.Transit) -> None:
    client.create_key("closed")
    with pytest.raises(hvac.exceptions.InternalServerError, match="exporting is disallowed on the policy"):
        client.backup_key("closed")
    backup = client.backup_key("k")["data"]["backup"]
    client.restore_key(backup, name="copy")
    with pytest.raises(hvac.exceptions.InternalServerError, match="already exists"):
        client.restore_key(backup)
    client.restore_key(backup, force=True)
    client.update_key_configuration("k", min_encryption_version=2, deletion_allowed=True)
    client.update_key_configuration("k", min_decryption_version=2)
    assert client.trim_key("k", min_version=2)["data"]["min_available_version"] == 2
    with pytest.raises(hvac.exceptions.InvalidRequest, match="deletion is not allowed"):
        client.delete_key("s")
    client.delete_key("k")
    with pytest.raises(hvac.exceptions.InvalidPath):
        client.read_key("k")
    assert client.list_keys()["data"] == {"keys": ["closed", "copy", "s"]}


def test_sops_keeps_its_data_keys_in_transit(tmp_path: Path) -> None:
    """Its client is Vault's own, in Go."""
    secrets = trio.run(Secrets().init)
    clear = "db:\n    password: canary\n"
    (tmp_path / "clear.yaml").write_text(clear)
    with served(lambda: vault.routes(secrets.core)) as server:
        address = f"http://127.0.0.1:{server.port}"
        environment = {"VAULT_TOKEN": secrets.root_token, "HOME": str(tmp_path)}

        def sops(*arguments: object) -> str:
            command = [str(Path(sys.prefix) / "bin" / "sops"), *map(str, arguments)]
            return subprocess.run(
                command, env=environment, capture_output=True, text=True, check=True, timeout=DEADLINE_S
            ).stdout

        key = f"{address}/v1/transit/keys/sops"
        sealed = sops("encrypt", "--hc-vault-transit", key, tmp_path / "clear.yaml")
        assert "canary" not in sealed
        (tmp_path / "sealed.yaml").write_text(sealed)
        assert sops("decrypt", tmp_path / "sealed.yaml") == clear
        trio.run(secrets, "update", "transit/keys/sops/config", {"deletion_allowed": True})
        trio.run(secrets, "delete", "transit/keys/sops")
        with pytest.raises(subprocess.CalledProcessError):
            sops("decrypt", tmp_path / "sealed.yaml")


def test_policies_tell_encrypting_from_decrypting_and_from_making_keys() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "transit/keys/a")
        token = await secrets.token('path "transit/encrypt/*" { capabilities = ["update"] }')
        sealed = await secrets("update", "transit/encrypt/a", {"plaintext": ""}, token=token)
        assert sealed.data is not None
        for path, data in {"decrypt/a": sealed.data, "encrypt/b": {"plaintext": ""}, "keys/b": {}}.items():
            with pytest.raises(errors.AccessDenied):
                await secrets("update", f"transit/{path}", dict(data), token=token)
        opened = await secrets("update", "transit/decrypt/a", dict(sealed.data))
        assert opened.data == {"plaintext": ""}

    trio.run(main)
