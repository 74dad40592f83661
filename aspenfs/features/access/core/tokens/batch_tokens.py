"""Batch tokens: the token string is the encrypted token itself, so creating one writes nothing.

They suit very many short tasks. They cannot be renewed, limited in uses or revoked individually. They end
when they expire, when their parent ends, or when all tokens of their path are revoked (`cutoffs.py`).
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any, Final

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.features.access.core.storage import EngineStorage, StorageStat
from aspenfs.features.access.core.tokens.digests import StoredRandomKey
from aspenfs.seams import Entropy

PREFIX: Final = "hvb."
SHOWN_MAX: Final = 8 * 1024  # characters: headers of HTTP are not longer
_NONCE_BYTES: Final = 12
KEY_ROW: Final = "batch"
_AAD: Final = b"aspenfs batch token 1"


def is_batch(shown: str) -> bool:
    return shown.startswith(PREFIX)


class BatchTokenCipher:
    """Encrypts a token's fields into a batch token and decrypts them, with a key kept in `storage`."""

    def __init__(self, storage: EngineStorage, entropy: Entropy) -> None:
        self._storage = storage
        self._entropy = entropy
        self._key = StoredRandomKey(storage, entropy, KEY_ROW)
        self._row: StorageStat | None = None  # as it was before `_key` was loaded

    async def _cipher(self) -> AESGCM:
        """Returns the cipher of the stored key. A replacement of the root key deletes that key."""
        row = self._storage.stat(KEY_ROW)
        if row is None or row != self._row:
            self._row, self._key = row, StoredRandomKey(self._storage, self._entropy, KEY_ROW)
        return AESGCM(await self._key.get())

    def is_in_use(self) -> bool:
        """Whether the key exists. If not, no batch token is valid."""
        return self._storage.stat(KEY_ROW) is not None

    async def seal(self, token: dict[str, Any]) -> str:
        nonce = self._entropy.random_bytes(_NONCE_BYTES)
        sealed = (await self._cipher()).encrypt(nonce, msgpack.packb(token), _AAD)
        shown = PREFIX + urlsafe_b64encode(nonce + sealed, padded=False).decode()
        if len(shown) > SHOWN_MAX:
            raise errors.InvalidArgument(
                f"the batch token would be too large (limit {SHOWN_MAX} characters): "
                "use fewer policies or less metadata"
            )
        return shown

    async def open(self, shown: str) -> dict[str, Any] | None:
        """Decrypts a batch token into its fields. Returns None if it is malformed or was not made with this
        key.
        """
        text = shown.removeprefix(PREFIX)
        if len(shown) > SHOWN_MAX or not text.isascii():
            return None
        try:
            sealed = urlsafe_b64decode(text)
            opened = (await self._cipher()).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], _AAD)
        except InvalidTag, ValueError:
            return None
        token: dict[str, Any] = msgpack.unpackb(opened)
        return token
