"""Handlers that import a client's own key, which it encrypts for the mount's wrapping key as Vault's clients
do.

    ciphertext = RSA-OAEP(wrapping key, a new AES key), 512 B | AES-KWP (RFC 5649)(that AES key, their key)

The wrapped key is PKCS #8 for a key pair, and raw bytes otherwise.
"""

from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap_with_padding
from cryptography.hazmat.primitives.serialization import load_der_private_key

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor, KeyGeneration
from aspenfs.features.access.core.request import JSON
from aspenfs.features.secrets.core.transit.asymmetric import RsaMaterial, ed25519_secret, to_der
from aspenfs.features.secrets.core.transit.key_management import read_new
from aspenfs.features.secrets.core.transit.keystore import KeyStore
from aspenfs.features.secrets.core.transit.keytypes import KEY_TYPES, KeyType

WRAPPING_KEY: Final = "wrapping_key"
WRAPPED_BYTES: Final = 512  # of the AES key: the size of the wrapping key
_HASHES: Final = {"SHA1": hashes.SHA1(), "SHA224": hashes.SHA224(), "SHA256": hashes.SHA256(),
                  "SHA384": hashes.SHA384(), "SHA512": hashes.SHA512()}  # fmt: skip


class KeyImportHandlers:
    def __init__(self, keys: KeyStore, work: Executor) -> None:
        self._keys = keys
        self._work = work

    async def public_key(self) -> str:
        """Returns the public wrapping key in PEM. The first call generates the key, which takes
        some seconds.
        """
        return RsaMaterial(await self._wrapping_key()).public("")

    async def create(self, name: str, data: JSON) -> None:
        if fields.boolean(data, "convergent_encryption"):
            raise errors.InvalidArgument("import cannot be used on keys with convergent encryption enabled")
        key = read_new(name, data, imported=True)
        if key.auto_rotate_period_s and not key.allow_rotation:
            raise errors.InvalidArgument("allow_rotation must be set to true if auto-rotation is enabled")
        if not await self._keys.create(key, await self._unwrap(key.key_type, data)):
            raise errors.InvalidArgument(
                "the import path cannot be used with an existing key; use import_version to rotate it"
            )

    async def add_version(self, name: str, data: JSON) -> None:
        absent = f"no key found with name {name}; to import a new key, use the import endpoint"
        stored = await self._keys.find(name)
        if stored is None:
            raise errors.InvalidArgument(absent)
        if not stored.key.imported:
            raise errors.InvalidArgument("the import_version endpoint can only be used with an imported key")
        await self._keys.rotate(name, absent, secret=await self._unwrap(stored.key.key_type, data))

    async def _wrapping_key(self) -> bytes:
        storage = self._keys.storage
        entry = await storage.get(WRAPPING_KEY)
        if entry is not None:
            return entry.value
        generate = KeyGeneration(lambda: to_der(rsa.generate_private_key(65537, 8 * WRAPPED_BYTES)))
        generated = await self._work(generate)
        try:
            await storage.commit({WRAPPING_KEY: generated}, {WRAPPING_KEY: 0})
        except errors.Conflict:
            return await self._wrapping_key()  # another node was faster
        return generated

    async def _unwrap(self, key_type: KeyType, data: JSON) -> bytes:
        """Decrypts the key in the request's `ciphertext`, and returns its secret in the stored form."""
        if data.get("public_key"):
            raise errors.InvalidArgument(
                "public_key: a public key alone cannot be imported; send the "
                "wrapped private key as ciphertext"
            )
        name = fields.text(data, "hash_function", "SHA256").upper()
        if name not in _HASHES:
            raise errors.InvalidArgument(
                f"unknown hash function: {name[:40]}; must be one of {', '.join(_HASHES)}"
            )
        ciphertext = fields.decoded(data, "ciphertext")
        if len(ciphertext) <= WRAPPED_BYTES:
            raise errors.InvalidArgument("provided ciphertext is too short")
        wrapping_key = await self._wrapping_key()
        return await self._work(lambda: secret_of(key_type, unwrap(wrapping_key, ciphertext, _HASHES[name])))


def unwrap(wrapping_key: bytes, ciphertext: bytes, algorithm: hashes.HashAlgorithm) -> bytes:
    private = load_der_private_key(wrapping_key, None, unsafe_skip_rsa_key_validation=True)
    assert isinstance(private, rsa.RSAPrivateKey)
    try:
        aes_key = private.decrypt(
            ciphertext[:WRAPPED_BYTES], padding.OAEP(padding.MGF1(algorithm), algorithm, None)
        )
        return aes_key_unwrap_with_padding(aes_key, ciphertext[WRAPPED_BYTES:])
    except ValueError, InvalidUnwrap:
        raise errors.InvalidArgument(
            "ciphertext: was not encrypted with this wrapping key and hash function"
        ) from None


def secret_of(key_type: KeyType, key: bytes) -> bytes:
    if key_type.name not in _PAIRS:
        if len(key) not in key_type.sizes:
            raise errors.InvalidArgument(f"invalid key size {len(key)} bytes for key type {key_type.name}")
        return key
    try:
        pair = load_der_private_key(key, None)
    except ValueError, TypeError:
        raise errors.InvalidArgument("error parsing asymmetric key: it is not PKCS #8 in DER") from None
    name = ""
    if isinstance(pair, Ed25519PrivateKey):
        name = "ed25519"
        key = ed25519_secret(pair.private_bytes_raw())
    elif isinstance(pair, rsa.RSAPrivateKey):
        name = f"rsa-{pair.key_size}"
        key = to_der(pair)
    elif isinstance(pair, ec.EllipticCurvePrivateKey) and pair.curve.name == f"secp{pair.key_size}r1":
        name = f"ecdsa-p{pair.key_size}"
        key = to_der(pair)
    if name != key_type.name:
        raise errors.InvalidArgument(
            f"invalid key type: expected {key_type.name}, got {name or 'another one'}"
        )
    return key


_PAIRS: Final = frozenset(name for name in KEY_TYPES if name.startswith(("rsa-", "ecdsa-", "ed25519")))
