"""Backups: a key with all its versions goes to another mount, and comes from a Vault."""

import base64
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.request import DONE
from aspenfs.features.secrets.core.transit.keys import VERSION_MAX
from tests.features.secrets.core.transit.api import ALL, ENCRYPTING, SIGNING, Api, b64, vault_backup
from tests.support.secrets.engines import ask, run
from tests.support.sizes import sized

OPEN = {"exportable": True, "allow_plaintext_backup": True}


async def backup_of(api: Api, name: str) -> str:
    return str((await api.read(f"backup/{name}"))["backup"])


@pytest.mark.parametrize("name", ALL)
def test_a_restored_key_does_what_the_former_one_did(name: str) -> None:
    async def main() -> None:
        former, later = Api(), Api()
        await former("keys/a", type=name, auto_rotate_period="24h", **OPEN)
        await former("keys/a/rotate")
        text = b64("x")
        made = {
            version: {
                "hmac": (await former("hmac/a", input=text, key_version=version))["hmac"],
                "seal": (await former("encrypt/a", plaintext=text, key_version=version))["ciphertext"]
                if name in ENCRYPTING
                else "",
                "sign": (await former("sign/a", input=text, key_version=version))["signature"]
                if name in SIGNING
                else "",
            }
            for version in (1, 2)
        }
        assert await later.response("restore/b", backup=await backup_of(former, "a")) == DONE
        for texts in made.values():
            assert await later("verify/b", input=text, hmac=texts["hmac"]) == {"valid": True}
            if texts["sign"]:
                assert await later("verify/b", input=text, signature=texts["sign"]) == {"valid": True}
            if texts["seal"]:
                assert await later("decrypt/b", ciphertext=texts["seal"]) == {"plaintext": text}
        before, after = await former.read("keys/a"), await later.read("keys/b")
        assert after.pop("restore_info") == {"time": "2023-11-14T22:13:20Z", "version": 2}
        assert before.pop("backup_info") == {"time": "2023-11-14T22:13:20Z", "version": 2}
        before.pop("key_size", None)
        after.pop("key_size", None)
        assert after == {**before, "name": "b"}

    run(main)


def test_versions_below_the_minimum_are_in_a_backup_and_trimmed_ones_are_not() -> None:
    async def main() -> None:
        former, later = Api(), Api()
        await former("keys/a", **OPEN)
        texts = [await former.encrypt("a", "1")]
        for number in (2, 3, 4):
            await former("keys/a/rotate")
            texts.append(await former.encrypt("a", str(number)))
        await former("keys/a/config", min_decryption_version=3, min_encryption_version=3)
        await former("keys/a/trim", min_available_version=2)
        await later("restore", backup=await backup_of(former, "a"))
        with pytest.raises(errors.InvalidArgument, match="too old"):
            await later.decrypt("a", texts[1])
        await later("keys/a/config", min_decryption_version=2)
        assert [await later.decrypt("a", text) for text in texts[1:]] == [b"2", b"3", b"4"]
        with pytest.raises(errors.InvalidArgument, match="min available version"):
            await later("keys/a/config", min_decryption_version=1)

    run(main)


def test_the_form_of_a_backup_is_that_of_vault() -> None:
    async def main() -> None:
        api = Api()
        for name in ("rsa-2048", "ecdsa-p256", "ed25519", "aes256-gcm96"):
            await api(f"keys/{name}", type=name, **OPEN)
            whole = json.loads(base64.b64decode(await backup_of(api, name)))
            policy, archive = whole["policy"], whole["archived_keys"]["keys"]
            assert policy["type"] == {"rsa-2048": 3, "ecdsa-p256": 1, "ed25519": 2, "aes256-gcm96": 0}[name]
            assert archive == [{}, policy["keys"]["1"]]  # versions count from 1
            entry = policy["keys"]["1"]
            assert len(base64.b64decode(entry["hmac_key"])) == 32
            if name == "rsa-2048":
                key = entry["rsa_key"]
                assert key["N"] == key["Primes"][0] * key["Primes"][1]
                assert key["N"].bit_length() == 2048
            elif name == "ecdsa-p256":
                assert {"ec_d", "ec_x", "ec_y"} <= entry.keys()
            else:
                assert len(base64.b64decode(entry["key"])) == (64 if name == "ed25519" else 32)

    run(main)


def test_a_backup_is_refused_with_the_status_of_vault() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        refusals = []
        for settings_ in ({}, {"exportable": True}):
            await api("keys/a/config", **settings_)
            refusals.append(await ask(api.engine, "read", "backup/a"))
        refusals.append(await ask(api.engine, "read", "backup/b"))
        assert [(answer.status, *answer.errors) for answer in refusals] == [
            (500, "exporting is disallowed on the policy"),
            (500, "plaintext backup is disallowed on the policy"),
            (500, 'key "b" not found'),
        ]

    run(main)


def test_an_existing_key_is_replaced_only_by_force_and_leaves_nothing() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", **OPEN)
        sealed, backup = await api.encrypt("a", "x"), await backup_of(api, "a")
        for _ in range(3):
            await api("keys/a/rotate")
        rows = api.rows()
        answer = await api.response("restore", backup=backup)
        assert (answer.status, answer.errors) == (500, ('key "a" already exists',))
        assert api.rows() == rows
        await api("restore", backup=backup, force=True)
        assert (await api.read("keys/a"))["latest_version"] == 1
        assert await api.decrypt("a", sealed) == b"x"
        assert [path.split("/")[0] for path, _ in api.rows()] == ["keys", "versions"]

    run(main)


@pytest.mark.parametrize(
    "case",
    json.loads((Path(__file__).parent / "openbao-2.7.2.json").read_text()),
    ids=lambda case: "-".join([case["type"], *case["settings"]]),
)
def test_a_key_of_openbao_does_here_what_it_did_there(case: dict[str, Any]) -> None:
    """Backups that OpenBao 2.7.2 wrote, and what it made of "hello" with each version of their keys."""

    async def main() -> None:
        api = Api()
        text, made = b64("hello"), case["made"]
        context = {"context": b64("tenant 7")} if case["settings"].get("derived") else {}
        await api("restore/a", backup=b64(json.dumps(case["backup"])))
        key = await api.read("keys/a")
        assert (key["type"], key["latest_version"]) == (case["type"], len(made))
        for texts in made:
            assert await api("verify/a", input=text, hmac=texts["hmac"]) == {"valid": True}
            if "signature" in texts:
                check = {"input": text, "signature": texts["signature"], **context}
                assert await api("verify/a", **check) == {"valid": True}
            if "ciphertext" in texts:
                assert await api("decrypt/a", ciphertext=texts["ciphertext"], **context) == {
                    "plaintext": text
                }
        if "convergent_encryption" in case["settings"]:
            assert await api.encrypt("a", "hello", **context) == made[-1]["ciphertext"]
        await api("keys/a/rotate")

    run(main)


def test_versions_that_a_backup_does_not_have_are_never_looked_for() -> None:
    async def main() -> None:
        api = Api()
        entry = {"key": b64(bytes(32)), "hmac_key": b64(bytes(32))}
        latest = VERSION_MAX
        policy = {"name": "a", "type": 0, "latest_version": latest, "keys": {str(latest): entry}, **OPEN}
        backup = b64(json.dumps({"policy": policy}))
        await api.refused("restore", f"version {latest - 1} is missing", backup=backup)
        policy["min_decryption_version"] = latest
        await api("restore", backup=b64(json.dumps({"policy": policy})))
        key = await api.read("keys/a")
        assert (key["min_available_version"], key["keys"].keys()) == (latest, {str(latest)})
        assert await backup_of(api, "a")
        await api.refused("keys/a/config", "min available version", min_decryption_version=1)
        await api.refused("keys/a/rotate", f"has reached the limit of {latest} versions")
        await api("keys/a/config", deletion_allowed=True)
        await ask(api.engine, "delete", "keys/a")
        assert api.rows() == []

    run(main)


def change(path: str, value: Any) -> Callable[[dict[str, Any]], None]:
    def apply(whole: dict[str, Any]) -> None:
        *parents, last = path.split(".")
        for name in parents:
            whole = whole[name]
        whole[last] = value

    return apply


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("policy", [], "no key policy"),
        ("archived_keys", 7, "no key policy"),
        ("policy.type", 12, "type 12 is not supported"),
        ("policy.type", {"a": 1}, "type .* is not supported"),
        ("policy.type", True, "backup: "),
        ("policy.name", "../a", "invalid key name"),
        ("policy.latest_version", 2, "version 2, the latest one, is missing"),
        ("policy.latest_version", 10**30, "latest_version: .* is not a whole number"),
        ("policy.latest_version", 10**9, "is not a valid version"),
        ("policy.latest_version", "x", "latest_version: 'x' is not a whole number"),
        ("policy.min_decryption_version", 5, "minimum versions are inconsistent"),
        ("policy.min_available_version", -1, "minimum versions are inconsistent"),
        ("policy.keys", [], "keys must be an object|is missing"),
        ("policy.keys.1.key", "eA==", "version 1 is not a valid aes256-gcm96 key"),
        ("policy.keys.1.key", 7, "version 1 is not a valid aes256-gcm96 key"),
        ("policy.keys.1.time", "yesterday", "version 1 is not a valid aes256-gcm96 key"),
        ("policy.keys.1.convergent_version", 1, "version 1 is not a valid aes256-gcm96 key"),
        ("policy.derived", True, "HMAC in counter mode, which is not supported"),
        ("policy.convergent_encryption", True, "requires derivation"),
    ],
)
def test_a_damaged_backup_is_refused_with_its_place(path: str, value: Any, message: str) -> None:
    async def main() -> None:
        api = Api()
        whole = json.loads(base64.b64decode(vault_backup("a", b64(bytes(32)))))
        change(path, value)(whole)
        await api.refused("restore", message, backup=b64(json.dumps(whole)))

    run(main)


def test_a_pair_of_keys_that_does_not_fit_is_refused() -> None:
    async def main() -> None:
        api = Api()
        for name, entry in {
            "rsa-2048": ("rsa_key", "D"),
            "rsa-2048 ": ("rsa_key", "N"),
            "ecdsa-p256": ("ec_d", ""),
            "ed25519": ("key", ""),
        }.items():
            name = name.strip()
            await api(f"keys/{name}", type=name, **OPEN)
            whole = json.loads(base64.b64decode(await backup_of(api, name)))
            key = whole["policy"]["keys"]["1"]
            if entry[1]:
                key[entry[0]][entry[1]] += 2
            else:
                key[entry[0]] = 0 if name == "ecdsa-p256" else b64(bytes(64))
            await api.refused(
                "restore/b", f"version 1 is not a valid {name} key|is missing", backup=b64(json.dumps(whole))
            )

    run(main)


@pytest.mark.parametrize(
    "text", ["%", b64("{"), b64("[" * 100_000), b64("null"), b64("9" * 10_000), b64(b"\xff")]
)
def test_what_is_no_backup_is_refused(text: str) -> None:
    run(lambda: Api().refused("restore", "backup: ", backup=text))


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.floats(allow_nan=False),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=5,
)
FIELDS = ["policy", "archived_keys", "policy.keys", "policy.keys.1", "policy.type", "policy.name",
          "policy.latest_version", "policy.min_available_version", "policy.archive_min_version",
          "policy.auto_rotate_period", "policy.kdf", "policy.keys.1.key", "policy.keys.1.hmac_key",
          "policy.keys.1.time", "policy.keys.1.creation_time", "policy.keys.1.rsa_key",
          "policy.keys.1.ec_d"]  # fmt: skip


@settings(max_examples=sized(50, long=200))
@given(st.sampled_from(FIELDS), JSON, st.integers(0, 11))
def test_whatever_stands_in_a_field_of_a_backup_has_an_answer(path: str, value: Any, kind: int) -> None:
    async def main() -> None:
        api = Api()
        whole = json.loads(base64.b64decode(vault_backup("a", b64(bytes(32)), type=kind)))
        change(path, value)(whole)
        try:
            await api("restore/a", backup=b64(json.dumps(whole)))
        except errors.InvalidArgument:
            assert api.rows() == []
        else:
            await api.read("keys/a")

    run(main)


def test_versions_below_a_gap_count_as_trimmed_unless_they_are_needed() -> None:
    async def main() -> None:
        api, entry = Api(), {"key": b64(bytes(32)), "time": "2021-07-08T18:21:51Z"}
        policy = {"keys": dict.fromkeys("134", entry), "latest_version": 4}
        await api.refused("restore", "version 2 is missing", backup=vault_backup("k", "", **policy))
        await api("restore", backup=vault_backup("k", "", min_decryption_version=3, **policy))
        assert (await api.read("keys/k"))["min_available_version"] == 3

    run(main)


def test_an_rsa_key_that_is_shorter_than_its_type_is_refused() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/k", type="rsa-2048", **OPEN)
        whole = json.loads(base64.b64decode(await backup_of(api, "k")))
        whole["policy"]["type"] = 4  # rsa-4096
        await api.refused("restore/longer", "rsa-4096", backup=b64(json.dumps(whole)))

    run(main)
