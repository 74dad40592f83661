"""sign, verify, hmac, hash and random. `openssl` judges what it knows: all but ML-DSA."""

import base64
import hashlib
import hmac
import subprocess
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from tests.features.secrets.core.transit.api import SIGNING, Api, b64
from tests.support.secrets.engines import run
from tests.support.sizes import sized

MESSAGE = b"pay 7 to alice"


def openssl(*arguments: object) -> bool:
    """Whether it succeeded."""
    done = subprocess.run(["openssl", *map(str, arguments)], capture_output=True, check=False, timeout=30)
    return done.returncode == 0


@pytest.mark.parametrize("name", SIGNING)
def test_a_signature_is_valid_for_its_message_and_key_only(name: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name)
        await api("keys/b", type=name)
        answer = await api("sign/a", input=b64(MESSAGE))
        assert answer.keys() == {"signature", "key_version"}
        signature = answer["signature"]
        assert await api("verify/a", input=b64(MESSAGE), signature=signature) == {"valid": True}
        assert await api("verify/a", input=b64(MESSAGE + b"0"), signature=signature) == {"valid": False}
        assert await api("verify/b", input=b64(MESSAGE), signature=signature) == {"valid": False}
        await api("keys/a/rotate")
        assert (await api("sign/a", input=b64(MESSAGE)))["signature"].startswith("vault:v2:")
        assert await api("verify/a", input=b64(MESSAGE), signature=signature) == {"valid": True}
        renamed = signature.replace("v1:", "v2:")
        assert await api("verify/a", input=b64(MESSAGE), signature=renamed) == {"valid": False}

    run(main)


@pytest.mark.parametrize("name", SIGNING)
@pytest.mark.parametrize("jws", [False, True])
def test_whatever_is_wrong_with_a_signature_it_is_not_valid(name: str, jws: bool) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name)
        how = {"marshaling_algorithm": "jws"} if jws else {}
        good = (await api("sign/a", input=b64(MESSAGE), **how))["signature"]
        raw = base64.urlsafe_b64decode(good[9:] + "==") if jws else base64.b64decode(good[9:])
        wrong: list[Any] = [
            "",
            "x",
            "vault:v1",
            "vault:v1:",
            "vault:v1:%",
            "vault:v9:" + good[9:],
            "vault:v0:" + good[9:],
            "vault:vx:" + good[9:],
            good[:-8],
            good + "AAAA",
            "\0",
            7,
            ["a"],
            "vault:v1:é",
            *(
                "vault:v1:" + b64(text)
                for text in (
                    b"",
                    b"\0",
                    b"0" * 64,
                    raw[:-1],
                    raw + b"\0",
                    raw[::-1],
                    bytes(len(raw)),
                    b"\x30\x80" * 40,
                )
            ),
        ]
        for signature in wrong:
            answer = await api("verify/a", input=b64(MESSAGE), signature=signature, **how)
            assert answer == {"valid": False}, signature
        assert await api("verify/a", input=b64(MESSAGE), signature=good, **how) == {"valid": True}

    run(main)


KEYS: dict[str, Api] = {}


@settings(max_examples=sized(15, long=60))
@given(st.sampled_from(["ed25519", "ecdsa-p256", "rsa-2048", "ml-dsa-44"]), st.text() | st.binary().map(b64))
def test_verify_answers_whatever_it_is_shown(name: str, text: str) -> None:
    async def main() -> None:
        if name not in KEYS:
            KEYS[name] = Api()
            await KEYS[name]("keys/a", type=name)
        for signature in (text, "vault:v1:" + text):
            answer = await KEYS[name]("verify/a", input=b64(MESSAGE), signature=signature)
            assert answer == {"valid": False}

    run(main)


def test_a_version_that_the_policy_forbids_is_an_error() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="ed25519")
        signature = (await api("sign/a", input=""))["signature"]
        mac = (await api("hmac/a", input=""))["hmac"]
        await api("keys/a/rotate")
        await api("keys/a/config", min_decryption_version=2, min_encryption_version=2)
        await api.refused("verify/a", r"disallowed by policy \(too old\)", input="", signature=signature)
        await api.refused("verify/a", "version is too old", input="", hmac=mac)
        for path in ("sign/a", "hmac/a"):
            await api.refused(path, "less than the minimum encryption key version", input="", key_version=1)
            await api.refused(path, "higher than the latest", input="", key_version=3)
            await api.refused(path, "is negative", input="", key_version=-1)

    run(main)


HASHES = {"sha2-224": "sha224", "sha2-256": "sha256", "sha2-384": "sha384", "sha2-512": "sha512",
          "sha3-256": "sha3-256", "sha3-512": "sha3-512", "sha1": "sha1"}  # fmt: skip


@pytest.mark.parametrize("name", ["ecdsa-p256", "ecdsa-p384", "ecdsa-p521"])
def test_openssl_accepts_ecdsa_with_each_hash(name: str, tmp_path: Path) -> None:
    async def main() -> None:
        api = Api()
        public = (await api("keys/a", type=name))["keys"]["1"]["public_key"]
        (tmp_path / "key").write_text(public)
        (tmp_path / "message").write_bytes(MESSAGE)
        for algorithm, theirs in HASHES.items():
            signature = (await api(f"sign/a/{algorithm}", input=b64(MESSAGE)))["signature"]
            (tmp_path / "signature").write_bytes(base64.b64decode(signature[9:]))
            check = ("dgst", "-verify", tmp_path / "key", "-signature", tmp_path / "signature")
            assert openssl(*check, f"-{theirs}", tmp_path / "message"), algorithm
            assert not openssl(*check, "-sha512-256", tmp_path / "message")

    run(main)


@pytest.mark.parametrize(
    ("scheme", "salt"), [("pss", "auto"), ("pss", "hash"), ("pss", "20"), ("pkcs1v15", "")]
)
def test_openssl_accepts_rsa_and_is_accepted(scheme: str, salt: str, tmp_path: Path) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="rsa-2048", exportable=True)
        for kind, file in (("public-key", "key"), ("signing-key", "private")):
            (tmp_path / file).write_text((await api.read(f"export/{kind}/a"))["keys"]["1"])
        (tmp_path / "message").write_bytes(MESSAGE)
        how = {"signature_algorithm": scheme, "salt_length": salt or "auto"}
        for algorithm, theirs in HASHES.items():
            options: list[str] = []
            if scheme == "pss":
                length = {"auto": "auto", "hash": "digest"}.get(salt, salt)
                options = ["-sigopt", "rsa_padding_mode:pss", "-sigopt", f"rsa_pss_saltlen:{length}"]
            sign = await api("sign/a", input=b64(MESSAGE), hash_algorithm=algorithm, **how)
            (tmp_path / "signature").write_bytes(base64.b64decode(sign["signature"][9:]))
            check = ("dgst", "-verify", tmp_path / "key", "-signature", tmp_path / "signature")
            assert openssl(*check, f"-{theirs}", *options, tmp_path / "message"), algorithm

            if salt != "auto":
                made = ("dgst", "-sign", tmp_path / "private", "-out", tmp_path / "theirs", f"-{theirs}")
                assert openssl(*made, *options, tmp_path / "message")
                theirs_text = "vault:v1:" + b64((tmp_path / "theirs").read_bytes())
                answer = await api(
                    "verify/a",
                    input=b64(MESSAGE),
                    signature=theirs_text,
                    hash_algorithm=algorithm,
                    signature_algorithm=scheme,
                )
                assert answer == {"valid": True}

    run(main)


def test_openssl_accepts_ed25519(tmp_path: Path) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="ed25519")
        pem = (await api.read("export/public-key/a", format="pem"))["keys"]["1"]
        (tmp_path / "key").write_text(pem)
        (tmp_path / "message").write_bytes(MESSAGE)
        signature = (await api("sign/a", input=b64(MESSAGE)))["signature"]
        check = (
            "pkeyutl",
            "-verify",
            "-pubin",
            "-inkey",
            tmp_path / "key",
            "-rawin",
            "-in",
            tmp_path / "message",
            "-sigfile",
            tmp_path / "signature",
        )
        (tmp_path / "signature").write_bytes(base64.b64decode(signature[9:]))
        assert openssl(*check)
        (tmp_path / "signature").write_bytes(bytes(64))
        assert not openssl(*check)

    run(main)


@pytest.mark.parametrize("name", ["rsa-2048", "ecdsa-p256", "ecdsa-p521", "ed25519"])
def test_openssl_reads_each_form_of_an_exported_key(name: str, tmp_path: Path) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name, exportable=True)
        shown = []
        for form in ("", "pem", "der"):
            if name == "ed25519" and not form:
                continue
            text = (await api.read("export/signing-key/a", format=form))["keys"]["1"]
            file = tmp_path / f"key-{form}"
            file.write_bytes(base64.b64decode(text) if form == "der" else text.encode())
            out = tmp_path / f"out-{form}"
            inform = ["-inform", "DER"] if form == "der" else []
            assert openssl("pkey", "-in", file, *inform, "-pubout", "-out", out)
            shown.append(out.read_text())
        assert {*shown} == {(await api.read("export/public-key/a", format="pem"))["keys"]["1"]}
        if name != "ed25519":
            with pytest.raises(errors.InvalidArgument, match="format: 'raw' is not valid for this type"):
                await api.read("export/signing-key/a", format="raw")

    run(main)


def test_a_hash_can_come_instead_of_its_message() -> None:
    async def main() -> None:
        api = Api()
        digest = b64(hashlib.sha512(MESSAGE).digest())
        for name in ("ecdsa-p256", "rsa-2048"):
            await api(f"keys/{name}", type=name)
            sign = await api(f"sign/{name}/sha2-512", input=digest, prehashed=True)
            answer = await api(f"verify/{name}/sha2-512", input=b64(MESSAGE), signature=sign["signature"])
            assert answer == {"valid": True}
        await api.refused(
            "sign/rsa-2048", "a sha2-256 hash must have 32 bytes, not 64", input=digest, prehashed=True
        )
        await api.refused(
            "sign/ecdsa-p256", "3 bytes is not the length of any", input=b64("abc"), prehashed=True
        )

    run(main)


def test_rsa_signs_what_others_have_encoded() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="rsa-2048")
        how = {"hash_algorithm": "none", "signature_algorithm": "pkcs1v15", "prehashed": True}
        prefix = bytes.fromhex("3031300d060960864801650304020105000420")  # of SHA-256, RFC 8017 §9.2
        encoded = b64(prefix + hashlib.sha256(MESSAGE).digest())
        signature = (await api("sign/a", input=encoded, **how))["signature"]
        assert await api("verify/a", input=encoded, signature=signature, **how) == {"valid": True}
        plain = await api("verify/a", input=b64(MESSAGE), signature=signature, signature_algorithm="pkcs1v15")
        assert plain == {"valid": True}
        await api.refused("sign/a", "hash_algorithm=none requires", input=encoded, hash_algorithm="none")
        await api.refused("sign/a", "too large to sign without a hash", input=b64(bytes(246)), **how)

    run(main)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"hash_algorithm": "md5"}, "invalid hash algorithm 'md5'"),
        ({"signature_algorithm": "dsa"}, "unsupported rsa signature algorithm dsa"),
        ({"marshaling_algorithm": "xml"}, "invalid marshaling type 'xml'"),
        ({"salt_length": "long"}, "salt_length: 'long' is not a whole number"),
        ({"salt_length": -2}, "salt length is invalid: -2"),
        ({"salt_length": 223}, "requested salt length 223 is invalid: the limit is 222"),
        ({"input": "%"}, "input: must be base64"),
        ({"input": {"a": 1}}, "input: must be base64"),
        ({"signature_context": "eA=="}, "signature_context is not supported for keys of type rsa-2048"),
        (
            {"signature_context": b64(bytes(256))},
            "signature_context is too large: 256 bytes, the limit is 255",
        ),
    ],
)
def test_a_request_that_is_wrong_is_an_error_for_both(data: dict[str, object], message: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="rsa-2048")
        await api.refused("sign/a", message, **{"input": "eA==", **data})
        await api.refused("verify/a", message, **{"input": "eA==", "signature": "vault:v1:eA==", **data})

    run(main)


def test_a_signature_for_a_json_web_token_has_its_form() -> None:
    """RFC 7515, appendix A.3: two numbers of 32 bytes, in base64 for URLs without padding."""

    async def main() -> None:
        api = Api()
        for name, size in (("ecdsa-p256", 64), ("ecdsa-p384", 96), ("ecdsa-p521", 132)):
            await api(f"keys/{name}", type=name)
            for _ in range(20):  # a number may begin with zeros
                sign = await api(f"sign/{name}", input=b64(MESSAGE), marshaling_algorithm="jws")
                text = sign["signature"][9:]
                assert not set("+/=") & set(text)
                assert len(base64.urlsafe_b64decode(text + "==")) == size
                check = {"input": b64(MESSAGE), "signature": sign["signature"]}
                assert await api(f"verify/{name}", **check, marshaling_algorithm="jws") == {"valid": True}
                assert await api(f"verify/{name}", **check) == {"valid": False}

    run(main)


def test_a_derived_key_signs_with_another_one_for_each_context() -> None:
    async def main() -> None:
        api = Api()
        key = await api("keys/a", type="ed25519", derived=True)
        assert key["keys"]["1"]["public_key"] == ""
        context = b64("alice")
        sign = await api("sign/a", input=b64(MESSAGE), context=context)
        shown = await api.read("keys/a", context=context)
        assert sign["public_key"] == shown["keys"]["1"]["public_key"] != ""
        check = {"input": b64(MESSAGE), "signature": sign["signature"]}
        assert await api("verify/a", **check, context=context) == {"valid": True}
        assert await api("verify/a", **check, context=b64("bob")) == {"valid": False}
        await api.refused("verify/a", "missing 'context'", **check)
        with pytest.raises(errors.InvalidArgument, match="the public key of a derived key"):
            await api.read("export/public-key/a")

    run(main)


def test_hmac_depends_on_key_message_hash_and_version() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", exportable=True)
        await api("keys/a/rotate")
        keys = (await api.read("export/hmac-key/a"))["keys"]
        seen = set()
        for version in ("1", "2"):
            for algorithm, theirs in {**HASHES, "sha3-256": "sha3_256", "sha3-512": "sha3_512"}.items():
                for message in (b"", MESSAGE):
                    request = {"input": b64(message), "key_version": version}
                    text = (await api(f"hmac/a/{algorithm}", **request))["hmac"]
                    digest = hmac.digest(base64.b64decode(keys[version]), message, theirs)
                    assert text == f"vault:v{version}:{b64(digest)}"
                    seen.add(text)
                    check = {"input": b64(message), "hmac": text}
                    assert await api(f"verify/a/{algorithm}", **check) == {"valid": True}
                    check["input"] = b64(message + b".")
                    assert await api(f"verify/a/{algorithm}", **check) == {"valid": False}
        assert len(seen) == 2 * len(HASHES) * 2
        for wrong in ("", "x", "vault:v1:", "vault:v3:eA==", "vault:v1:eA==", "vault:v1:%"):
            assert await api("verify/a", input=b64(MESSAGE), hmac=wrong) == {"valid": False}
        await api.refused("hmac/a", "missing input for HMAC")
        await api.refused("hmac/a/md5", "unsupported algorithm 'md5'", input="")

    run(main)


def test_batches_of_signatures_keep_their_order_and_errors() -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type="ed25519")
        items = [{"input": b64("a"), "reference": "1"}, {"input": "%"}, {}, {"input": b64("d")}]
        response = await api.response("sign/a", batch_input=items)
        assert response.data is not None
        signed = response.data["batch_results"]
        assert response.status == 0
        assert [result.get("error") for result in signed] == [
            None,
            "input: must be base64",
            "missing input",
            None,
        ]
        assert signed[0]["reference"] == "1"
        checks = [
            {"input": b64("a"), "signature": signed[0]["signature"]},
            {"input": b64("a"), "signature": signed[3]["signature"]},
            {"input": b64("d"), "signature": signed[3]["signature"], "reference": "x"},
        ]
        results = (await api("verify/a", batch_input=checks))["batch_results"]
        assert [result["valid"] for result in results] == [True, False, True]
        assert results[2]["reference"] == "x"
        macs = (await api("hmac/a", batch_input=[{"input": b64("a")}, {"input": b64("b")}]))["batch_results"]
        checks = [{"input": b64("a"), "hmac": mac["hmac"]} for mac in macs]
        results = (await api("verify/a", batch_input=checks))["batch_results"]
        assert [result["valid"] for result in results] == [True, False]
        mixed = [{"input": "", "hmac": "x"}, {"input": "", "signature": "x"}]
        await api.refused("verify/a", "must all provide 'signature' or all provide 'hmac'", batch_input=mixed)
        await api("keys/slow", type="rsa-2048")
        many = [{"input": ""}] * 30_001
        await api.refused("sign/slow", "30001, the limit for rsa-2048 is 30000", batch_input=many)
        await api.refused("verify/a", "neither a 'signature' nor an 'hmac'", input="")
        await api.refused("verify/a", "provide one of", input="", signature="", hmac="")

    run(main)


@pytest.mark.parametrize("name", ["aes256-gcm96", "hmac", "hpke-x25519"])
def test_keys_that_do_not_sign_say_so(name: str) -> None:
    async def main() -> None:
        api = Api()
        await api("keys/a", type=name)
        await api.refused("sign/a", f"key type {name} does not support signing", input="")
        await api.refused("verify/a", "does not support verification", input="", signature="x")

    run(main)


def test_hash_is_that_of_the_standard() -> None:
    async def main() -> None:
        api = Api()
        assert await api("hash", input=b64("abc")) == {"sum": hashlib.sha256(b"abc").hexdigest()}
        expected = b64(hashlib.sha3_384(b"abc").digest())
        assert await api("hash/sha3-384", input=b64("abc"), format="base64") == {"sum": expected}
        await api.refused("hash", "input missing")
        await api.refused("hash", "unsupported encoding format octal", input="", format="octal")
        await api.refused("hash/crc32", "unsupported algorithm 'crc32'", input="")

    run(main)


def test_random_gives_as_many_bytes_as_asked_for() -> None:
    async def main() -> None:
        api = Api()
        for path, size in (("random", 32), ("random/16", 16), ("random/platform", 32), ("random/all/8", 8)):
            assert len(base64.b64decode((await api(path))["random_bytes"])) == size
        assert len((await api("random", bytes=5, format="hex"))["random_bytes"]) == 10
        with pytest.raises(errors.InvalidArgument, match="entropy source"):
            await api("random", source="dice")
        with pytest.raises(errors.InvalidArgument, match="urlalgorithm"):
            await api("hash", input="", urlalgorithm="sha2-512")
        assert (await api("random"))["random_bytes"] != (await api("random"))["random_bytes"]
        for path, message in {
            "random/0": "cannot be less than 1",
            "random/131073": "should be less than 131072",
            "random/moon/8": "unsupported entropy source 'moon'",
            "random/many": "bytes: 'many' is not a whole number",
        }.items():
            await api.refused(path, message)

    run(main)
