"""encrypt, decrypt, rewrap and datakey: what each type keeps, and Vault's rules for items and batches."""

import base64
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsResponse
from aspenfs.features.access.core.storage import ENTRIES
from tests.features.secrets.core.transit.api import ENCRYPTING, SIGNING, Api, b64
from tests.support.secrets.engines import ask, run
from tests.support.sizes import sized

DERIVING = [name for name in ENCRYPTING if "gcm" in name or "poly" in name]
BOUND = [name for name in ENCRYPTING if name != "rsa-2048"]


@pytest.mark.parametrize("name", ENCRYPTING)
def test_a_text_comes_back_and_can_not_be_read_before(name: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name)
        text = b"the canary sings, and sings again"
        answer = await api("encrypt/a", plaintext=b64(text))
        assert answer["key_version"] == 1
        sealed = answer["ciphertext"]
        assert sealed.startswith("vault:v1:")
        assert b"canary" not in base64.b64decode(sealed[9:])
        assert await api.decrypt("a", sealed) == text
        assert await api.encrypt("a", text) != sealed

    run(main)


@settings(max_examples=sized(15, long=60))
@given(
    st.sampled_from([*DERIVING, "hpke-x25519"]),
    st.binary(max_size=300),
    st.binary(max_size=40),
    st.integers(min_value=0),
)
def test_any_text_comes_back_and_a_changed_bit_never_does(
    name: str, text: bytes, associated: bytes, bit: int
) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name)
        data = {"associated_data": b64(associated)}
        sealed = await api.encrypt("a", text, **data)
        assert await api.decrypt("a", sealed, **data) == text
        raw = bytearray(base64.b64decode(sealed[9:]))
        raw[bit // 8 % len(raw)] ^= 1 << bit % 8
        with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
            await api.decrypt("a", "vault:v1:" + b64(bytes(raw)), **data)

    run(main)


@pytest.mark.parametrize("name", BOUND)
def test_a_text_opens_only_with_its_associated_data(name: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name)
        sealed = await api.encrypt("a", "x", associated_data=b64("row 7"))
        assert await api.decrypt("a", sealed, associated_data=b64("row 7")) == b"x"
        for other in ({}, {"associated_data": b64("row 8")}):
            with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
                await api.decrypt("a", sealed, **other)

    run(main)


def test_rsa_takes_no_associated_data_and_no_long_text() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="rsa-2048")
        await api.refused(
            "encrypt/a", "non-AEAD cipher suite rsa-2048", plaintext="eA==", associated_data="eA=="
        )
        assert await api.decrypt("a", await api.encrypt("a", bytes(190))) == bytes(190)
        await api.refused("encrypt/a", "191 bytes, the limit for this key is 190", plaintext=b64(bytes(191)))
        await api.refused("decrypt/a", "failed to RSA decrypt", ciphertext="vault:v1:" + b64(bytes(256)))

    run(main)


def test_a_nonce_is_never_used_twice() -> None:
    async def main() -> None:
        api = Api()
        for name in DERIVING:
            await api(f"keys/{name}", type=name)
            items = [{"plaintext": b64("same")}] * 100
            results = (await api(f"encrypt/{name}", batch_input=items))["batch_results"]
            texts = [result["ciphertext"] for result in results] + [await api.encrypt(name, "same")]
            size = 24 if name.startswith("x") else 12
            assert len({base64.b64decode(text[9:])[:size] for text in texts}) == 101

    run(main)


def test_callers_can_not_choose_a_nonce() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        await api.refused("encrypt/a", "nonce provided when not allowed", plaintext="", nonce=b64(bytes(12)))

    run(main)


@pytest.mark.parametrize("name", DERIVING)
def test_a_derived_key_is_another_one_for_each_context(name: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name, derived=True)
        sealed = await api.encrypt("a", "x", context=b64("alice"))
        assert await api.decrypt("a", sealed, context=b64("alice")) == b"x"
        with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
            await api.decrypt("a", sealed, context=b64("bob"))
        for path, data in {"encrypt": {"plaintext": "eA=="}, "decrypt": {"ciphertext": sealed}}.items():
            await api.refused(f"{path}/a", "missing 'context' for key derivation", **data)
        assert await api.encrypt("a", "x", context=b64("alice")) != sealed

    run(main)


@pytest.mark.parametrize("name", DERIVING)
def test_a_convergent_key_gives_equal_ciphertexts_for_equal_texts_only(name: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name, derived=True, convergent_encryption=True)

        async def encrypt(text: str, context: str = "c", **data: str) -> str:
            return await api.encrypt("a", text, context=b64(context), **data)

        sealed = await encrypt("x")
        assert await encrypt("x") == sealed
        assert await api.decrypt("a", sealed, context=b64("c")) == b"x"
        others = [
            await encrypt("y"),
            await encrypt("x", "d"),
            await encrypt("x", associated_data=b64("1")),
            await encrypt("x", associated_data=b64("2")),
        ]
        nonces = {base64.b64decode(text[9:])[:12] for text in (sealed, *others)}
        assert len(nonces) == 5  # with one nonce for two texts GCM would show the key of its tags
        assert await api.decrypt("a", others[3], context=b64("c"), associated_data=b64("2")) == b"x"

    run(main)


def test_rewrap_goes_to_the_latest_version_without_showing_the_text() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        old = await api.encrypt("a", "x")
        await api("keys/a/rotate")
        answer = await api("rewrap/a", ciphertext=old)
        assert answer.keys() == {"ciphertext", "key_version"}
        assert answer["ciphertext"].startswith("vault:v2:")
        assert await api.decrypt("a", answer["ciphertext"]) == b"x"
        back = await api("rewrap/a", ciphertext=answer["ciphertext"], key_version=1)
        assert back["key_version"] == 1
        batch = [{"ciphertext": old, "reference": "r"}, {"ciphertext": "x"}, {}]
        response = await api.response("rewrap/a", batch_input=batch)
        assert response.status == 0
        results = results_of(response)
        assert results[0]["ciphertext"].startswith("vault:v2:")
        assert results[0]["reference"] == "r"
        assert [result.get("error") for result in results[1:]] == [
            "invalid ciphertext: no prefix",
            "missing ciphertext to decrypt",
        ]

    run(main)


def results_of(response: SecretsResponse) -> list[dict[str, Any]]:
    assert response.data is not None
    results: list[dict[str, Any]] = response.data["batch_results"]
    return results


@pytest.mark.parametrize("bits", [128, 256, 512])
def test_a_data_key_comes_with_and_without_its_plaintext(bits: int) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        answer = await api("datakey/plaintext/a", bits=bits)
        assert len(base64.b64decode(answer["plaintext"])) == bits // 8
        assert b64(await api.decrypt("a", answer["ciphertext"])) == answer["plaintext"]
        wrapped = await api("datakey/wrapped/a", bits=bits)
        assert wrapped.keys() == {"ciphertext", "key_version"}
        await api.refused("datakey/plaintext/a", "invalid bit length", bits=384)
        await api.refused("datakey/open/a", "must be 'plaintext' or 'wrapped'")

    run(main)


def test_a_batch_answers_each_item_in_its_place() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        items = [
            {"plaintext": b64("a"), "reference": "one"},
            {"plaintext": "%"},
            {"reference": "three"},
            {"plaintext": b64("d"), "key_version": 2},
            {"plaintext": ""},
        ]
        response = await api.response("encrypt/a", batch_input=items)
        results = results_of(response)
        assert response.status == 400
        assert [result["reference"] for result in results] == ["one", "", "three", "", ""]
        assert [result.get("error") for result in results] == [
            None,
            "plaintext: must be base64",
            "missing plaintext to encrypt",
            "requested version for encryption is higher than the latest key version",
            None,
        ]
        good = [{"ciphertext": results[0]["ciphertext"]}, {"ciphertext": results[4]["ciphertext"]}]
        opened = await api.response("decrypt/a", batch_input=good)
        assert opened.status == 0
        assert [result["plaintext"] for result in results_of(opened)] == [b64("a"), ""]

    run(main)


def test_the_status_of_a_batch_that_failed_in_part_can_be_chosen() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        good, bad = {"plaintext": "eA=="}, {"plaintext": "%"}
        for items, code, status in (
            ([good, bad], 200, 200),
            ([good, bad], 207, 207),
            ([good, bad], 99, 400),
            ([bad, bad], 200, 400),
            ([good, good], 207, 0),
        ):
            response = await api.response("encrypt/a", batch_input=items, partial_failure_response_code=code)
            assert response.status == status

    run(main)


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        ([], "missing batch input to process"),
        ({"plaintext": "eA=="}, "batch_input: must be a list"),
        ("[]", "batch_input: must be a list"),
        ([{"plaintext": "eA=="}, 7], "batch_input: item 1 must be an object"),
        (
            [{"plaintext": "eA==", "context": "eA=="}, {"plaintext": "eA=="}],
            "either in all the request blocks",
        ),
        ([{"plaintext": "eA=="}] * 100_001, "100001, the limit is 100000"),
    ],
)
def test_a_batch_that_is_none_is_refused_as_a_whole(batch: object, message: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        await api.refused("encrypt/a", message, batch_input=batch)

    run(main)


def test_encrypting_makes_the_key_where_that_is_allowed() -> None:
    async def main() -> None:
        api = Api()
        assert not await api.engine.exists("encrypt/a")
        assert await api.decrypt("a", await api.encrypt("a", "x")) == b"x"
        assert await api.engine.exists("encrypt/a")
        context = b64("c")
        sealed = await api.encrypt(
            "b", "x", context=context, type="chacha20-poly1305", convergent_encryption=True
        )
        key = await api.read("keys/b")
        assert (key["derived"], key["convergent_encryption"], key["type"]) == (
            True,
            True,
            "chacha20-poly1305",
        )
        assert await api.encrypt("b", "x", context=context) == sealed
        await api.refused("encrypt/c", "key type rsa-2048 not supported", plaintext="eA==", type="rsa-2048")
        await api.refused("encrypt/c", "requires derivation", plaintext="eA==", convergent_encryption=True)
        assert await api("config/keys", disable_upsert=True) == {"disable_upsert": True}
        assert await api.read("config/keys") == {"disable_upsert": True}
        await api.refused("encrypt/c", "encryption key not found", plaintext="eA==")
        await api("config/keys", disable_upsert=False)
        await api.encrypt("c", "x")

    run(main)


def test_who_may_only_update_makes_no_key_by_encrypting() -> None:
    async def main() -> None:
        api = Api()
        with pytest.raises(errors.InvalidArgument, match="encryption key not found"):
            await ask(api.engine, "update", "encrypt/a", {"plaintext": "eA=="})
        assert api.rows() == []

    run(main)


@pytest.mark.parametrize("name", ["ed25519", "hmac"])
def test_keys_that_do_not_encrypt_say_so(name: str) -> None:
    async def main() -> None:
        api = Api()
        assert name not in ENCRYPTING
        assert name in (*SIGNING, "hmac")
        await api("keys/a", type=name)
        message = f"message encryption not supported for key type {name}"
        await api.refused("encrypt/a", message, plaintext="eA==")
        await api.refused("datakey/wrapped/a", message)
        await api.refused("decrypt/a", "message decryption not supported", ciphertext="vault:v1:eA==")

    run(main)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "missing ciphertext to decrypt"),
        ("v1:eA==", "no prefix"),
        ("vault:v1", "wrong number of fields"),
        ("vault:v:eA==", "version number could not be decoded"),
        ("vault:v-1:eA==", "version number could not be decoded"),
        ("vault:v¹:eA==", "version number could not be decoded"),
        ("vault:v" + "9" * 5000 + ":eA==", "version number could not be decoded"),
        ("vault:v2:eA==", "version is too new"),
        ("vault:v1:e", "could not decode base64"),
        ("vault:v1:é", "could not decode base64"),
        ("vault:v1:eA==", "invalid ciphertext length"),
        ("vault:v1:", "invalid ciphertext length"),
        ("vault:v1:" + b64(bytes(28)), "message authentication failed"),
        (["vault:v1:eA=="], "ciphertext: .* is not a text"),
        ({"a": 1}, "ciphertext: .* is not a text"),
    ],
)
def test_what_is_no_ciphertext_of_the_key_is_refused_with_the_cause(text: object, message: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        await api.refused("decrypt/a", message, ciphertext=text)

    run(main)


def test_pasted_text_works_as_the_clean_one() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a")
        sealed = await api.encrypt("a", "x" * 100)
        folded = "\ufeff  " + sealed[:40] + "\r\n" + sealed[40:] + "\r\n"
        assert await api.decrypt("a", folded) == b"x" * 100
        assert await api.decrypt("a", sealed.replace("v1:", "v0:")) == b"x" * 100  # of Vault's first releases

    run(main)


def test_neither_texts_nor_keys_are_stored_in_clear() -> None:
    async def main() -> None:
        api = Api()
        secrets = [b"the canary"]
        for name in ENCRYPTING[:5]:
            await api(f"keys/{name}", type=name, exportable=True)
            await api.encrypt(name, secrets[0])
            keys = (await api.read(f"export/encryption-key/{name}"))["keys"]
            secrets.append(base64.b64decode(keys["1"]))
        rows = b"".join(record.value for _, record in api.place.store.range(ENTRIES, b"s/f"))
        assert len(rows) > 1_000
        assert not [secret for secret in secrets if secret in rows]

    run(main)
