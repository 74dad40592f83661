"""Published vectors, through the engine: a key comes in by a backup, as from a Vault, and is used by name.

NIST's, those of RFCs and of OpenSSL and BoringSSL are in the package `cryptography-vectors`.
"""

import base64
import json
from collections.abc import Iterator, Mapping
from math import gcd, lcm
from pathlib import Path
from typing import Any

import cryptography_vectors
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature

from aspenfs import errors
from aspenfs.features.secrets.core.transit.symmetric import hchacha20
from tests.features.secrets.core.transit.api import Api, b64, vault_backup
from tests.support.secrets.engines import run

VECTORS = Path(cryptography_vectors.__file__).parent
Vector = Mapping[str, str]


def read_vectors(path: str) -> Iterator[Vector]:
    """Blocks of `Name = value`, each with what was said for several before: in brackets, or alone."""
    shared: dict[str, str] = {}
    for block in (VECTORS / path).read_text().split("\n\n"):
        found: dict[str, str] = {}
        for line in block.splitlines():
            name, equals, value = line.strip("[] ").partition("=")
            if line.startswith("[") and not equals:
                shared["group"] = line.strip("[]")
            elif line.startswith("["):
                shared[name.strip().lower()] = value.strip()
            elif equals and not line.startswith("#"):
                found[name.strip().lower()] = value.strip()
            elif line.strip() == "FAIL":
                found["fails"] = "yes"
        if len(found) > 2:
            yield {**shared, **found}
        else:
            shared.update(found)


def raw(text: str) -> bytes:
    """BoringSSL writes text in quotes, and bytes in hexadecimal."""
    return text[1:-1].encode() if text.startswith('"') else bytes.fromhex(text)


async def restore(api: Api, name: str, kind: int | str, secret: bytes, **more: Any) -> None:
    await api(f"restore/{name}", backup=vault_backup("", b64(secret), type=kind, **more), force=True)


async def restore_entry(api: Api, kind: int, entry: Mapping[str, Any]) -> None:
    policy = {"type": kind, "latest_version": 1, "keys": {"1": entry}}
    await api("restore/k", backup=b64(json.dumps({"policy": policy})), force=True)


AEADS = [
    ("aes128-gcm96", 8, "ciphers/AES/GCM/gcmDecrypt128.rsp", 300),
    ("aes256-gcm96", 0, "ciphers/AES/GCM/gcmDecrypt256.rsp", 300),
    ("chacha20-poly1305", 5, "ciphers/ChaCha20Poly1305/boringssl.txt", 8),
    ("aes256-gcm-siv", "aes256-gcm-siv", "ciphers/AES/GCM-SIV/openssl.txt", 20),
]


@pytest.mark.parametrize(("name", "kind", "path", "least"), AEADS)
def test_ciphers_open_published_texts_and_no_changed_ones(
    name: str, kind: int | str, path: str, least: int
) -> None:
    key_bytes = 16 if "128" in name else 32

    async def main() -> None:
        api = Api()
        count = 0
        for vector in read_vectors(path):
            key, nonce = raw(vector["key"]), raw(vector.get("iv") or vector["nonce"])
            tag = raw(vector["tag"])
            if (len(key), len(nonce), len(tag)) != (key_bytes, 12, 16) or count == 400:
                continue
            count += 1
            await restore(api, "k", kind, key)
            sealed = nonce + raw(vector.get("ct") or vector.get("ciphertext") or "") + tag
            associated = raw(vector.get("aad") or vector.get("ad") or "")
            data = {"ciphertext": "vault:v1:" + b64(sealed), "associated_data": b64(associated)}
            if "fails" in vector:
                with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
                    await api("decrypt/k", **data)
            else:
                plain = raw(vector.get("pt") or vector.get("plaintext") or vector.get("in") or "")
                assert (await api("decrypt/k", **data))["plaintext"] == b64(plain)
        assert count >= least

    run(main)


def test_xchacha20_is_that_of_its_draft() -> None:
    """draft-irtf-cfrg-xchacha-03, §2.2.1 and appendix A.3.1."""
    key = bytes(range(32))
    nonce = bytes.fromhex("000000090000004a0000000031415927")
    expected = "82413b4227b27bfed30e42508a877d73a0f9e4d58a74a853c12ec41326d3ecdc"
    assert hchacha20(key, nonce).hex() == expected
    sealed = bytes(range(0x40, 0x58)) + bytes.fromhex(
        "bd6d179d3e83d43b9576579493c0e939572a1700252bfaccbed2902c21396cbb731c7f1b0b4aa6440bf3a82f4eda7e39"
        "ae64c6708c54c216cb96b72e1213b4522f8c9ba40db5d945b11b69b982c1bb9e3f3fac2bc369488f76b2383565d3fff9"
        "21f9664c97637da9768812f615c68b13b52ec0875924c1c7987947deafd8780acf49"
    )

    async def main() -> None:
        api = Api()
        await restore(api, "k", 11, bytes(range(0x80, 0xA0)))
        assert (await api.read("keys/k"))["type"] == "xchacha20-poly1305"
        associated = b64(bytes.fromhex("50515253c0c1c2c3c4c5c6c7"))
        text = await api.decrypt("k", "vault:v1:" + b64(sealed), associated_data=associated)
        assert text == (
            b"Ladies and Gentlemen of the class of '99: If I could offer you only one tip for the future, "
            b"sunscreen would be it."
        )

    run(main)


def test_data_of_a_real_vault_opens_with_its_key() -> None:
    """Made with Vault 1.7 and 1.8: https://www.bossylobster.com/2021/07/vault-import.html and
    https://www.bossylobster.com/2021/10/decrypt-vault-ciphertext-context.html"""

    async def main() -> None:
        api = Api()
        plain = "MoUxGpXXLY1GpicsJG4FFCSp/t6HzVVlddS+CIbEJyE="
        await api("restore", backup=vault_backup("acme-co-provided", plain))
        sealed = "vault:v1:aMEvW33l8iXqoDcvXl8KTtkaJEVcB8yeSsQ69mOltw=="
        assert await api.decrypt("acme-co-provided", sealed) == b"FOO"

        derived = "rph2pwTQCx+TD/lk+7o9igzQw5A7FU3+S+Z24Cf9Duk="
        await api("restore/derived", backup=vault_backup("a", derived, derived=True, kdf=1))
        sealed = "vault:v1:1pEqzFnkQEa5RA35ynhOd0Ye907S9PvWIq5dRPDP3Q=="
        assert await api.decrypt("derived", sealed, context="eyJiYXIiOiJiYXoifQ==") == b"FOO"

    run(main)


CURVES = {"P-256": (1, ec.SECP256R1()), "P-384": (6, ec.SECP384R1()), "P-521": (7, ec.SECP521R1())}
HASHES = {"SHA-1": "sha1", "SHA-224": "sha2-224", "SHA-256": "sha2-256", "SHA-384": "sha2-384",
          "SHA-512": "sha2-512"}  # fmt: skip


def test_ecdsa_accepts_the_signatures_of_nist() -> None:
    """FIPS 186-3, SigGen: three signatures of each curve and hash."""

    async def main() -> None:
        api = Api()
        seen: dict[str, int] = {}
        for vector in read_vectors("asymmetric/ECDSA/FIPS_186-3/SigGen.txt"):
            curve, _, hash_name = vector["group"].partition(",")
            if curve not in CURVES or seen.get(vector["group"], 0) == 3:
                continue
            seen[vector["group"]] = seen.get(vector["group"], 0) + 1
            kind, _ = CURVES[curve]
            numbers = {
                f"ec_{name}": int(vector[field], 16) for name, field in (("d", "d"), ("x", "qx"), ("y", "qy"))
            }
            await restore_entry(api, kind, numbers)
            signature = encode_dss_signature(int(vector["r"], 16), int(vector["s"], 16))
            message = bytes.fromhex(vector["msg"])
            for text, valid in ((message, True), (message + b"\0", False)):
                answer = await api(
                    f"verify/k/{HASHES[hash_name]}", input=b64(text), signature="vault:v1:" + b64(signature)
                )
                assert answer == {"valid": valid}
        assert len(seen) == 15

    run(main)


@pytest.mark.parametrize("scheme", ["15", "PSS"])
def test_rsa_judges_signatures_as_nist_does(scheme: str) -> None:
    """FIPS 186-3, SigVer: good ones, and changed messages, signatures, keys and paddings."""

    async def main() -> None:
        api = Api()
        outcomes = []
        former = None
        for vector in read_vectors(f"asymmetric/RSA/FIPS_186-2/SigVer{scheme}_186-3.rsp"):
            if vector.get("mod") != "2048":
                continue
            e, p, q = (int(vector[name], 16) for name in ("e", "p", "q"))
            order = lcm(p - 1, q - 1)
            if gcd(e, order) != 1:
                continue
            if (e, p, q) != former:
                # The exponent was changed for some of them, so that their private one does not fit.
                key = {"N": p * q, "E": e, "D": pow(e, -1, order), "Primes": [p, q]}
                await restore_entry(api, 3, {"rsa_key": key})
                former = e, p, q
            answer = await api(
                "verify/k",
                input=b64(bytes.fromhex(vector["msg"])),
                signature="vault:v1:" + b64(bytes.fromhex(vector["s"])),
                hash_algorithm=HASHES[vector["shaalg"].replace("SHA", "SHA-")],
                signature_algorithm="pkcs1v15" if scheme == "15" else "pss",
            )
            assert answer == {"valid": vector["result"].startswith("P")}, vector["result"]
            outcomes.append(answer["valid"])
        assert outcomes.count(True) >= 5
        assert outcomes.count(False) >= 20

    run(main)


def test_ed25519_signs_as_its_authors_do() -> None:
    """The first 64 lines of sign.input, from https://ed25519.cr.yp.to/software.html"""

    async def main() -> None:
        api = Api()
        lines = (VECTORS / "asymmetric/Ed25519/sign.input").read_text().splitlines()[:64]
        for line in lines:
            secret, _, message, signed = (bytes.fromhex(part) for part in line.split(":")[:4])
            await restore(api, "k", 2, secret)
            answer = await api("sign/k", input=b64(message))
            assert answer["signature"] == "vault:v1:" + b64(signed[:64])

    run(main)


@pytest.mark.parametrize("level", ["44", "65", "87"])
def test_mldsa_accepts_known_answers(level: str) -> None:
    """FIPS 204: the public key that comes from a seed, and signatures with a context."""

    async def main() -> None:
        api = Api()
        name = f"ml-dsa-{level}"
        vectors = list(read_mldsa(f"asymmetric/MLDSA/kat_MLDSA_{level}_det_pure.rsp"))
        assert vectors
        for vector in vectors[:5]:
            await restore(api, "k", name, bytes.fromhex(vector["xi"])[:32])
            pem = (await api.read("export/public-key/k", format="der"))["keys"]["1"]
            assert base64.b64decode(pem).endswith(bytes.fromhex(vector["pk"]))
            message, signed = bytes.fromhex(vector["msg"]), bytes.fromhex(vector["sm"])
            signature = "vault:v1:" + b64(signed[: len(signed) - len(message)])
            context = b64(bytes.fromhex(vector["ctx"]))
            for given, valid in ((context, True), ("", False)):
                answer = await api(
                    "verify/k", input=b64(message), signature=signature, signature_context=given
                )
                assert answer == {"valid": valid}

    run(main)


def read_mldsa(path: str) -> Iterator[Vector]:
    vector: dict[str, str] = {}
    for line in (VECTORS / path).read_text().splitlines():
        name, equals, value = line.partition("=")
        if name.strip() == "count" and vector:
            yield vector
            vector = {}
        if equals:
            vector[name.strip()] = value.strip()
    yield vector


def test_hmac_is_that_of_rfc_4231() -> None:
    """Those with keys of 32 bytes and more, which Vault asks for."""

    async def main() -> None:
        api = Api()
        count = 0
        for size in ("224", "256", "384", "512"):
            for vector in read_vectors(f"HMAC/rfc-4231-sha{size}.txt"):
                key = bytes.fromhex(vector["key"])
                if len(key) < 32:
                    continue
                count += 1
                await restore(api, "k", 10, key, key_size=len(key))
                answer = await api(f"hmac/k/sha2-{size}", input=b64(bytes.fromhex(vector["msg"])))
                assert answer == {"hmac": "vault:v1:" + b64(bytes.fromhex(vector["md"]))}
        assert count == 8

    run(main)


def test_the_hybrid_box_has_the_keys_of_its_draft() -> None:
    """draft-ietf-hpke-pq, MLKEM768-X25519: the public key that comes from a seed."""
    vectors = json.loads((VECTORS / "HPKE/hpke-pq-test-vectors.json").read_text())
    hybrid = [vector for vector in vectors if vector["kem_id"] == 0x647A]
    assert hybrid

    async def main() -> None:
        api = Api()
        for vector in hybrid:
            await restore(api, "k", "hpke-mlkem768-x25519", bytes.fromhex(vector["skRm"]))
            shown = (await api.read("keys/k"))["keys"]["1"]["public_key"]
            assert shown == b64(bytes.fromhex(vector["pkRm"]))

    run(main)
