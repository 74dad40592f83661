"""Key material for AEAD ciphers, and the derivation of keys and nonces from a context.

The output is nonce, ciphertext and tag concatenated, as in Vault. The `vault:v1:` prefix is added in
`batch.py`.
"""

import hmac
import struct
from collections.abc import Callable
from typing import Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from aspenfs import errors
from aspenfs.features.secrets.core.transit.material import RawMaterial
from aspenfs.seams import Entropy

NONCE_KEY_BYTES: Final = 32
TAG_BYTES: Final = 16


class Aead(Protocol):
    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None, /) -> bytes: ...

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None, /) -> bytes: ...


class AeadMaterial(RawMaterial):
    """A key for an AEAD cipher. With a `nonce_key`, encryption is convergent: equal plaintexts give equal
    ciphertexts.
    """

    def __init__(self, secret: bytes, cipher: Aead, nonce_bytes: int, nonce_key: bytes = b"") -> None:
        super().__init__(secret)
        self._cipher = cipher
        self._nonce_bytes = nonce_bytes
        self._nonce_key = nonce_key

    def encrypt(self, plaintext: bytes, associated: bytes, entropy: Entropy) -> bytes:
        if self._nonce_key:
            nonce = convergent_nonce(self._nonce_key, plaintext, associated)[: self._nonce_bytes]
        else:
            nonce = entropy.random_bytes(self._nonce_bytes)
        return nonce + self._cipher.encrypt(nonce, plaintext, associated or None)

    def decrypt(self, ciphertext: bytes, associated: bytes) -> bytes:
        if len(ciphertext) < self._nonce_bytes + TAG_BYTES:
            raise errors.InvalidArgument("invalid ciphertext length")
        nonce = ciphertext[: self._nonce_bytes]
        sealed = ciphertext[self._nonce_bytes :]
        try:
            return self._cipher.decrypt(nonce, sealed, associated or None)
        except InvalidTag:
            raise errors.InvalidArgument("cipher: message authentication failed") from None


def convergent_nonce(key: bytes, plaintext: bytes, associated: bytes) -> bytes:
    """Derives a deterministic nonce from the plaintext and the associated data.

    Without associated data it equals Vault's, so both produce the same ciphertext. Associated data must be
    included, because two messages with one nonce would reveal the authentication key.
    """
    if not associated:
        return hmac.digest(key, plaintext, "sha256")
    return hmac.digest(key, hmac.digest(key, associated, "sha256") + b"associated" + plaintext, "sha256")


def derive(secret: bytes, context: bytes, size: int) -> bytes:
    """Derives the key for one context with HKDF-SHA256 (RFC 5869) without a salt, as Vault does."""
    return HKDF(SHA256(), size, None, context).derive(secret)


def derived_cipher(
    make: Callable[[bytes], Aead],
    key_bytes: int,
    nonce_bytes: int,
    secret: bytes,
    context: bytes,
    convergent: bool,
) -> AeadMaterial:
    key = derive(secret, context, key_bytes + (NONCE_KEY_BYTES if convergent else 0))
    return AeadMaterial(secret, make(key[:key_bytes]), nonce_bytes, key[key_bytes:])


class XChaCha20Poly1305:
    """ChaCha20-Poly1305 with a nonce of 24 bytes (draft-irtf-cfrg-xchacha §2.3)."""

    def __init__(self, key: bytes) -> None:
        self._key = key

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None, /) -> bytes:
        return self._inner(nonce).encrypt(bytes(4) + nonce[16:], data, associated_data)

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None, /) -> bytes:
        return self._inner(nonce).decrypt(bytes(4) + nonce[16:], data, associated_data)

    def _inner(self, nonce: bytes) -> ChaCha20Poly1305:
        return ChaCha20Poly1305(hchacha20(self._key, nonce[:16]))


def hchacha20(key: bytes, nonce: bytes) -> bytes:
    """Computes HChaCha20 (draft-irtf-cfrg-xchacha §2.2): the ChaCha20 rounds without the final addition.

    A key stream block is the result of the rounds plus the initial state, so this subtracts the initial
    state.
    """
    stream = Cipher(algorithms.ChaCha20(key, nonce), None).encryptor().update(bytes(64))
    block = struct.unpack("<16L", stream)
    begun = struct.unpack("<16L", b"expand 32-byte k" + key + nonce)
    rounds = [(after - before) & 0xFFFFFFFF for after, before in zip(block, begun, strict=True)]
    return struct.pack("<8L", *rounds[:4], *rounds[12:])
