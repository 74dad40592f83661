"""Post-quantum recipients, ML-KEM-768 with X25519: age1pq1… and AGE-SECRET-KEY-PQ-1…"""

from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey, MLKEM768PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hpke import (
    AEAD,
    KDF,
    KEM,
    MLKEM768X25519PrivateKey,
    MLKEM768X25519PublicKey,
    Suite,
)

from aspenfs import errors
from aspenfs.crypto.age import bech32
from aspenfs.crypto.age.header import WRAPPED_BYTES, Stanza, decode_base64, encode_base64, malformed
from aspenfs.seams import Entropy

TYPE: Final = "mlkem768x25519"
RECIPIENT_PREFIX: Final = "age1pq"
IDENTITY_PREFIX: Final = "age-secret-key-pq-"
_INFO: Final = b"age-encryption.org/mlkem768x25519"
_MLKEM_BYTES: Final = 1184  # the rest of a recipient is an X25519 key
_ENCAPSULATED_BYTES: Final = 1120


def _suite() -> Suite:
    return Suite(KEM.MLKEM768_X25519, KDF.HKDF_SHA256, AEAD.CHACHA20_POLY1305)


class HybridRecipient:
    def __init__(self, key: bytes) -> None:
        if len(key) != _MLKEM_BYTES + 32:
            raise errors.InvalidArgument(f"a post-quantum recipient must be {_MLKEM_BYTES + 32} bytes long")
        self._bytes = key
        try:
            self._key = MLKEM768X25519PublicKey(
                MLKEM768PublicKey.from_public_bytes(key[:_MLKEM_BYTES]),
                X25519PublicKey.from_public_bytes(key[_MLKEM_BYTES:]),
            )
        except ValueError:
            raise errors.InvalidArgument("the post-quantum recipient is not a valid public key") from None

    def __str__(self) -> str:
        return bech32.encode(RECIPIENT_PREFIX, self._bytes)

    def wrap(self, file_key: bytes, entropy: Entropy) -> Stanza:
        sealed = _suite().encrypt(file_key, self._key, _INFO)
        return Stanza((TYPE, encode_base64(sealed[:_ENCAPSULATED_BYTES])), sealed[_ENCAPSULATED_BYTES:])


class HybridIdentity:
    def __init__(self, seed: bytes) -> None:
        """Derives both private keys from a `seed` of 32 bytes, as X-Wing does."""
        if len(seed) != 32:
            raise errors.InvalidArgument("the secret key must be 32 bytes long")
        shake = hashes.Hash(hashes.SHAKE256(96))
        shake.update(seed)
        derived = shake.finalize()
        mlkem = MLKEM768PrivateKey.from_seed_bytes(derived[:64])
        x25519 = X25519PrivateKey.from_private_bytes(derived[64:])
        self._key = MLKEM768X25519PrivateKey(mlkem, x25519)
        self._x25519 = x25519
        self._public = mlkem.public_key().public_bytes_raw() + x25519.public_key().public_bytes_raw()

    def __repr__(self) -> str:
        return f"<Identity of {str(self.recipient)[:24]}…>"

    @property
    def recipient(self) -> HybridRecipient:
        return HybridRecipient(self._public)

    def unwrap(self, stanzas: Sequence[Stanza]) -> bytes | None:
        """Returns the file key, or None if no stanza is for this identity."""
        for arguments, body in stanzas:
            if arguments[0] == TYPE:
                if len(arguments) != 2 or len(body) != WRAPPED_BYTES:
                    raise malformed("a post-quantum recipient stanza is malformed")
                encapsulated = decode_base64(arguments[1], _ENCAPSULATED_BYTES)
                self._check_share(encapsulated[-32:])
                try:
                    return _suite().decrypt(encapsulated + body, self._key, _INFO)
                except InvalidTag:
                    continue
        return None

    def _check_share(self, share: bytes) -> None:
        """Rejects a low-order X25519 share as malformed. HPKE would report it like a stanza for another
        identity.
        """
        try:
            self._x25519.exchange(X25519PublicKey.from_public_bytes(share))
        except ValueError:
            raise malformed("a post-quantum recipient stanza has an insecure low-order point") from None
