"""Batch tokens: what is shown is the token itself, sealed, so that making one writes nothing.

For very many short tasks. They can not be renewed, counted or revoked one by one; they end with their time,
with the token that created them, or with all tokens of their path (`cutoffs.py`).
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any, Final

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.seams import Entropy
from aspenfs.secrets.auth.digests import OwnKey
from aspenfs.secrets.storage import Storage

PREFIX: Final = "hvb."
SHOWN_MAX: Final = 8 * 1024  # characters: headers of HTTP are not longer
_NONCE_BYTES: Final = 12
_KEY_ROW: Final = "batch"
_AAD: Final = b"aspenfs batch token 1"


def is_batch(shown: str) -> bool:
    return shown.startswith(PREFIX)


class Batch:
    """Seals and opens the fields of tokens, with a key of this storage."""

    def __init__(self, storage: Storage, entropy: Entropy) -> None:
        self._storage, self._entropy = storage, entropy
        self._key = OwnKey(storage, entropy, _KEY_ROW)

    def is_in_use(self) -> bool:
        """False if no batch token was ever made."""
        return self._storage.stat(_KEY_ROW) is not None

    async def seal(self, token: dict[str, Any]) -> str:
        nonce = self._entropy.random_bytes(_NONCE_BYTES)
        sealed = AESGCM(await self._key.get()).encrypt(nonce, msgpack.packb(token), _AAD)
        shown = PREFIX + urlsafe_b64encode(nonce + sealed).decode().rstrip("=")
        if len(shown) > SHOWN_MAX:
            raise errors.InvalidArgument("a batch token has room for fewer policies and less meta")
        return shown

    async def open(self, shown: str) -> dict[str, Any] | None:
        """None if nobody has sealed this here."""
        text = shown.removeprefix(PREFIX)
        if len(shown) > SHOWN_MAX or not text.isascii():
            return None
        try:
            sealed = urlsafe_b64decode(text + "=" * (-len(text) % 4))
            opened = AESGCM(await self._key.get()).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], _AAD)
        except (InvalidTag, ValueError):
            return None
        token: dict[str, Any] = msgpack.unpackb(opened)
        return token
