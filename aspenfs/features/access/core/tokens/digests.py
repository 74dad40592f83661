"""Keyed digests of tokens, role IDs and secret IDs. Rows are named by them, so a row's name is no
credential.
"""

import hmac
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.seams import Entropy

_KEY_BYTES: Final = 32


class StoredRandomKey:
    """A random key in one row of an engine's storage. It is created on first use, and then cached."""

    def __init__(self, storage: EngineStorage, entropy: Entropy, row: str) -> None:
        self._storage = storage
        self._entropy = entropy
        self._row = row
        self._key = b""

    async def get(self) -> bytes:
        return self._key or await self._load()

    async def _load(self) -> bytes:
        entry = await self._storage.get(self._row)
        if entry is None:
            with suppress(errors.Conflict):  # another node was faster
                await self._storage.commit(
                    {self._row: self._entropy.random_bytes(_KEY_BYTES)}, {self._row: 0}
                )
            return await self._load()
        self._key = entry.value
        return self._key


class CredentialDigests:
    """Hashes credentials by HMAC-SHA256, with a key kept in `storage`."""

    def __init__(self, storage: EngineStorage, entropy: Entropy) -> None:
        self._key = StoredRandomKey(storage, entropy, "key")
        self._keyed: hmac.HMAC | None = None  # copying it costs less than a new HMAC

    async def of(self, shown: str) -> str:
        """Returns the digest of a credential in hexadecimal."""
        if self._keyed is None:
            self._keyed = hmac.new(await self._key.get(), digestmod="sha256")
        digest = self._keyed.copy()
        digest.update(shown.encode())
        return digest.hexdigest()
