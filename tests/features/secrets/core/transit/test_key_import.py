"""Keys that users bring, wrapped as Vault's clients do it."""

import functools
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.keywrap import aes_key_wrap_with_padding
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from aspenfs import errors
from aspenfs.features.access.core.request import DONE
from aspenfs.features.secrets.core.transit import key_import
from aspenfs.features.secrets.core.transit.asymmetric import to_der
from tests.features.secrets.core.transit.api import Api, b64
from tests.support.secrets.engines import ask, run

KEY = bytes(range(32))


@functools.cache
def wrapping_key() -> bytes:
    """Made once: it takes seconds."""
    return to_der(rsa.generate_private_key(65537, 4096))


async def ready() -> Api:
    api = Api()
    await api.place.storage.commit({key_import.WRAPPING_KEY: wrapping_key()})
    return api


async def wrapped(api: Api, key: bytes, algorithm: hashes.HashAlgorithm | None = None) -> str:
    algorithm = algorithm or hashes.SHA256()
    public = load_pem_public_key((await api.read("wrapping_key"))["public_key"].encode())
    assert isinstance(public, rsa.RSAPublicKey)
    aes_key = b"k" * 32
    first = public.encrypt(aes_key, padding.OAEP(padding.MGF1(algorithm), algorithm, None))
    return b64(first + aes_key_wrap_with_padding(aes_key, key))


def test_an_imported_key_is_the_one_that_was_brought() -> None:
    async def main() -> None:
        api = await ready()
        ciphertext = await wrapped(api, KEY, hashes.SHA1())
        answer = await api.response(
            "keys/a/import", ciphertext=ciphertext, hash_function="sha1", exportable=True
        )
        assert answer == DONE
        key = await api.read("keys/a")
        assert (key["imported_key"], key["imported_key_allow_rotation"]) == (True, False)
        assert (await api.read("export/encryption-key/a"))["keys"] == {"1": b64(KEY)}
        again = await wrapped(api, KEY)
        await api.refused("keys/a/import", "cannot be used with an existing key", ciphertext=again)

    run(main)


PAIRS: dict[str, Any] = {
    "ed25519": ed25519.Ed25519PrivateKey.generate,
    "ecdsa-p384": functools.partial(ec.generate_private_key, ec.SECP384R1()),
    "rsa-2048": functools.partial(rsa.generate_private_key, 65537, 2048),
}


@pytest.mark.parametrize("name", PAIRS)
def test_an_imported_pair_signs_as_before(name: str) -> None:
    async def main() -> None:
        api = await ready()
        pair = PAIRS[name]()
        await api("keys/a/import", type=name, ciphertext=await wrapped(api, to_der(pair)), exportable=True)
        shown = (await api.read("export/signing-key/a", format="der"))["keys"]["1"]
        assert shown == b64(to_der(pair))
        sign = await api("sign/a", input="")
        assert await api("verify/a", input="", signature=sign["signature"]) == {"valid": True}

    run(main)


def test_an_imported_key_rotates_by_its_owner_unless_allowed() -> None:
    async def main() -> None:
        api = await ready()
        await api("keys/a/import", ciphertext=await wrapped(api, KEY), exportable=True)
        await api.refused("keys/a/rotate", "imported key a does not allow rotation")
        await api("keys/a/import_version", ciphertext=await wrapped(api, KEY[::-1]))
        assert (await api.read("export/encryption-key/a"))["keys"] == {"1": b64(KEY), "2": b64(KEY[::-1])}
        await api("keys/b/import", ciphertext=await wrapped(api, KEY), allow_rotation=True)
        assert not (await api("keys/b/rotate"))["imported_key"]
        again = await wrapped(api, KEY)
        await api.refused("keys/b/import_version", "only be used with an imported key", ciphertext=again)
        await api.refused("keys/c/import_version", "no key found with name c", ciphertext=again)

    run(main)


def test_what_can_not_be_imported_is_refused() -> None:
    async def main() -> None:
        api = await ready()
        good = await wrapped(api, KEY)
        koblitz = await wrapped(api, to_der(ec.generate_private_key(ec.SECP256K1())))
        for data, message in (
            ({}, "missing ciphertext"),
            ({"ciphertext": "eA=="}, "provided ciphertext is too short"),
            ({"ciphertext": b64(bytes(600))}, "not encrypted with this wrapping key"),
            ({"ciphertext": good, "hash_function": "SHA512"}, "not encrypted with this wrapping key"),
            ({"ciphertext": good, "hash_function": "md5"}, "unknown hash function: MD5"),
            ({"ciphertext": good, "type": "aes128-gcm96"}, "invalid key size 32 bytes"),
            ({"ciphertext": good, "type": "rsa-2048"}, "it is not PKCS #8"),
            ({"ciphertext": koblitz, "type": "ecdsa-p256"}, "expected ecdsa-p256, got another one"),
            ({"ciphertext": good, "auto_rotate_period": "1h"}, "allow_rotation must be set"),
            ({"ciphertext": good, "derived": True, "convergent_encryption": True}, "convergent"),
            ({"public_key": "x"}, "public key alone cannot be imported"),
        ):
            await api.refused("keys/a/import", message, **data)
        with pytest.raises(errors.NotSupported):
            await ask(api.engine, "update", "wrapping_key")

    run(main)


def test_the_wrapping_key_is_made_once() -> None:
    async def main() -> None:
        made = 0

        async def work(function: object) -> bytes:
            nonlocal made
            made += 1
            return wrapping_key()

        api = Api(work=work)
        first = await api.read("wrapping_key")
        assert await Api(api.place, work=work).read("wrapping_key") == first
        assert made == 1

    run(main)
