"""Handlers for `encrypt`, `decrypt`, `rewrap` and `datakey`, with Vault's fields and rules."""

import base64
from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.secrets.core.transit.batch import (
    TOO_OLD,
    BatchItems,
    BatchTask,
    ItemResult,
    failure_status,
    perform,
    pick,
    respond,
    split_versioned,
    versioned,
)
from aspenfs.features.secrets.core.transit.keys import KeyVersion, TransitKey
from aspenfs.features.secrets.core.transit.keystore import KeyStore, StoredKey
from aspenfs.seams import Entropy

ABSENT: Final = "encryption key not found"
DATA_KEY_BITS: Final = (128, 256, 512)


class EncryptionHandlers:
    def __init__(self, keys: KeyStore, entropy: Entropy, work: Executor) -> None:
        self._keys = keys
        self._entropy = entropy
        self._work = work

    async def encrypt(self, found: StoredKey, data: JSON) -> SecretsResponse:
        items = BatchItems.of(data)
        items.have_context()  # raises if only some items have one
        key = check_encrypts(found.key, "encryption")
        outcomes = await perform(
            self._keys,
            self._work,
            found,
            items,
            lambda item: read_plaintext(key, item, data),
            lambda task, versions: self._encrypt(key, task, task.version, task.data, versions),
        )
        return respond(items, outcomes, {}, failure_status(data, outcomes))

    async def decrypt(self, name: str, data: JSON) -> SecretsResponse:
        items = BatchItems.of(data)
        items.have_context()  # raises if only some items have one
        stored = await self._find(name)
        key = check_encrypts(stored.key, "decryption")

        def do(task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemResult:
            plaintext = self._decrypt(key, task, versions)
            return {"plaintext": base64.b64encode(plaintext).decode()}

        outcomes = await perform(
            self._keys, self._work, stored, items, lambda item: read_ciphertext(key, item), do
        )
        return respond(items, outcomes, {"plaintext": ""}, failure_status(data, outcomes))

    async def rewrap(self, name: str, data: JSON) -> SecretsResponse:
        items = BatchItems.of(data)
        items.have_context()  # raises if only some items have one
        stored = await self._find(name)
        key = check_encrypts(stored.key, "decryption")

        def read(item: JSON) -> BatchTask:
            return read_ciphertext(key, item)._replace(
                target=version_to_use(key, {**data, **item}, "encryption")
            )

        def do(task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemResult:
            plaintext = self._decrypt(key, task, versions)
            return self._encrypt(key, task, task.target, plaintext, versions)

        outcomes = await perform(self._keys, self._work, stored, items, read, do)
        return respond(items, outcomes, {})

    async def data_key(self, name: str, kind: str, data: JSON) -> SecretsResponse:
        if kind not in ("plaintext", "wrapped"):
            raise errors.InvalidArgument("Invalid path, must be 'plaintext' or 'wrapped'")
        bits = fields.integer(data, "bits", 256)
        if bits not in DATA_KEY_BITS:
            raise errors.InvalidArgument(f"invalid bit length: {bits}; must be 128, 256 or 512")
        stored = await self._find(name)
        key = check_encrypts(stored.key, "encryption")
        secret = self._entropy.random_bytes(bits // 8)
        task = BatchTask(
            version_to_use(key, data, "encryption"),
            secret,
            fields.decoded(data, "context", b""),
            read_associated(key, data),
        )
        versions = await self._keys.versions(stored, [task.version])
        answer = self._encrypt(key, task, task.version, secret, versions)
        if kind == "plaintext":
            answer["plaintext"] = base64.b64encode(secret).decode()
        return SecretsResponse(data=answer)

    async def _find(self, name: str) -> StoredKey:
        stored = await self._keys.find(name)
        if stored is None:
            raise errors.InvalidArgument(ABSENT)
        return stored

    def _encrypt(
        self,
        key: TransitKey,
        task: BatchTask,
        number: int,
        plaintext: bytes,
        versions: Mapping[int, KeyVersion],
    ) -> ItemResult:
        material = pick(versions, number).material(key, task.context)
        ciphertext = material.encrypt(plaintext, task.extra, self._entropy)
        text = base64.b64encode(ciphertext).decode()
        return {"ciphertext": versioned(number, text), "key_version": number}

    def _decrypt(self, key: TransitKey, task: BatchTask, versions: Mapping[int, KeyVersion]) -> bytes:
        return pick(versions, task.version).material(key, task.context).decrypt(task.data, task.extra)


def check_encrypts(key: TransitKey, what: str) -> TransitKey:
    if not key.key_type.encrypts:
        raise errors.InvalidArgument(f"message {what} not supported for key type {key.type}")
    return key


def read_plaintext(key: TransitKey, item: JSON, request: JSON) -> BatchTask:
    if item.get("plaintext") is None:
        raise errors.InvalidArgument("missing plaintext to encrypt")
    if item.get("nonce"):
        # A nonce that is used twice gives the key away, so only the engine chooses nonces.
        raise errors.InvalidArgument("nonce provided when not allowed")
    number = version_to_use(key, {**request, **item}, "encryption")
    return BatchTask(
        number,
        fields.decoded(item, "plaintext"),
        fields.decoded(item, "context", b""),
        read_associated(key, item),
    )


def read_ciphertext(key: TransitKey, item: JSON) -> BatchTask:
    text = fields.text(item, "ciphertext", "")
    if not text:
        raise errors.InvalidArgument("missing ciphertext to decrypt")
    number, encoded = split_versioned(text, "ciphertext")
    number = number or 1  # Vault's first releases counted from 0
    if number > key.latest_version:
        raise errors.InvalidArgument("invalid ciphertext: version is too new")
    if number < key.oldest_version:
        raise errors.InvalidArgument(TOO_OLD)
    try:
        ciphertext = fields.from_base64(encoded)
    except ValueError:
        raise errors.InvalidArgument("invalid ciphertext: could not decode base64") from None
    return BatchTask(number, ciphertext, fields.decoded(item, "context", b""), read_associated(key, item))


def read_associated(key: TransitKey, item: JSON) -> bytes:
    associated = fields.decoded(item, "associated_data", b"")
    if associated and not key.key_type.takes_associated_data:
        raise errors.InvalidArgument(f"associated_data: provided for non-AEAD cipher suite {key.type}")
    return associated


def version_to_use(key: TransitKey, item: JSON, what: str) -> int:
    """Returns the key version to encrypt or sign with: the item's `key_version`, by default the latest."""
    number = fields.integer(item, "key_version")
    if number == 0:
        return key.latest_version
    if number < 0:
        raise errors.InvalidArgument(f"requested version for {what} is negative")
    if number > key.latest_version:
        raise errors.InvalidArgument(f"requested version for {what} is higher than the latest key version")
    if number < key.min_encryption_version:
        raise errors.InvalidArgument(
            f"requested version for {what} is less than the minimum encryption key version"
        )
    return number
