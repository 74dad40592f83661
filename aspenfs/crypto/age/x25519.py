"""X25519 recipients: age1… and AGE-SECRET-KEY-1…"""

from collections.abc import Sequence
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from aspenfs import errors
from aspenfs.crypto.age import bech32
from aspenfs.crypto.age.header import (
    WRAPPED_BYTES,
    Stanza,
    decode_base64,
    derive_key,
    encode_base64,
    malformed,
)
from aspenfs.seams import Entropy

TYPE: Final = "X25519"
RECIPIENT_PREFIX: Final = "age"
IDENTITY_PREFIX: Final = "age-secret-key-"
_INFO: Final = b"age-encryption.org/v1/X25519"
_NONCE: Final = bytes(12)


class X25519Recipient:
    def __init__(self, point: bytes) -> None:
        if len(point) != 32:
            raise errors.InvalidArgument("a recipient must be 32 bytes long")
        self._point = point

    def __str__(self) -> str:
        return bech32.encode(RECIPIENT_PREFIX, self._point)

    def wrap(self, file_key: bytes, entropy: Entropy) -> Stanza:
        ephemeral = X25519PrivateKey.from_private_bytes(entropy.random_bytes(32))
        share = ephemeral.public_key().public_bytes_raw()
        try:
            shared = ephemeral.exchange(X25519PublicKey.from_public_bytes(self._point))
        except ValueError:
            raise errors.InvalidArgument(
                "the recipient is an insecure low-order point: anybody could decrypt the file"
            ) from None
        key = derive_key(shared, share + self._point, _INFO)
        return Stanza((TYPE, encode_base64(share)), ChaCha20Poly1305(key).encrypt(_NONCE, file_key, None))


class X25519Identity:
    def __init__(self, secret: bytes) -> None:
        if len(secret) != 32:
            raise errors.InvalidArgument("the secret key must be 32 bytes long")
        self._key = X25519PrivateKey.from_private_bytes(secret)
        self._point = self._key.public_key().public_bytes_raw()

    def __repr__(self) -> str:
        return f"<Identity of {self.recipient}>"

    @property
    def recipient(self) -> X25519Recipient:
        return X25519Recipient(self._point)

    def unwrap(self, stanzas: Sequence[Stanza]) -> bytes | None:
        """Returns the file key, or None if no stanza is for this identity."""
        for arguments, body in stanzas:
            if arguments[0] == TYPE:
                if len(arguments) != 2 or len(body) != WRAPPED_BYTES:
                    raise malformed("an X25519 recipient stanza is malformed")
                key = self._wrap_key(decode_base64(arguments[1], 32))
                try:
                    return ChaCha20Poly1305(key).decrypt(_NONCE, body, None)
                except InvalidTag:
                    continue
        return None

    def _wrap_key(self, share: bytes) -> bytes:
        try:
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(share))
        except ValueError:
            raise malformed("an X25519 recipient stanza has an insecure low-order point") from None
        return derive_key(shared, share + self._point, _INFO)
