"""Handlers for `sign`, `verify` and `hmac`, with Vault's fields and rules.

Any bad signature, even a malformed one, gives `valid: false`. An error means that the request is invalid, or
that the key's policy forbids the version.
"""

import base64
import hmac
from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.transit.batch import (
    TOO_OLD,
    BatchItems,
    BatchTask,
    ItemResult,
    perform,
    pick,
    respond,
    split_versioned,
    versioned,
)
from aspenfs.features.secrets.core.transit.encryption import ABSENT, version_to_use
from aspenfs.features.secrets.core.transit.keys import KeyVersion, TransitKey
from aspenfs.features.secrets.core.transit.keystore import KeyStore, StoredKey
from aspenfs.features.secrets.core.transit.material import HASHES, SALT_AS_HASH, SALT_AUTO, SigningOptions

DEFAULT_HASH: Final = "sha2-256"
CONTEXT_BYTES_MAX: Final = 255
_WRONG: Final = {"valid": False}


class SignatureHandlers:
    def __init__(self, keys: KeyStore, work: Executor) -> None:
        self._keys = keys
        self._work = work

    async def sign(self, name: str, algorithm: str, data: JSON) -> SecretsResponse:
        how = read_signing(data, algorithm)
        items = BatchItems.of(data)
        stored = await self._find(name, "signing key not found")
        key = check_signs(stored.key, how, "signing")

        def read(item: JSON) -> BatchTask:
            number = version_to_use(key, {**data, **item}, "signing")
            return BatchTask(number, read_input(item, items.one), fields.decoded(item, "context", b""))

        def do(task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemResult:
            material = pick(versions, task.version).material(key, task.context)
            text = show_signature(material.sign(task.data, how), how)
            answer: ItemResult = {"signature": versioned(task.version, text), "key_version": task.version}
            if key.derived:
                answer["public_key" if items.one else "publickey"] = material.public("")
            return answer

        outcomes = await perform(self._keys, self._work, stored, items, read, do)
        return respond(items, outcomes, {"key_version": 0})

    async def verify(self, name: str, algorithm: str, data: JSON) -> SecretsResponse:
        """Verifies signatures or HMACs, depending on which field the items have."""
        items = BatchItems.of(data)
        if _compared(items) == "hmac":
            return await self._verify_hmac(name, algorithm, data, items)
        how = read_signing(data, algorithm)
        stored = await self._find(name, "signature verification key not found")
        key = check_signs(stored.key, how, "verification")

        def read(item: JSON) -> BatchTask | ItemResult:
            message = read_input(item, items.one)
            context = fields.decoded(item, "context", b"")
            number, text = _split(item, "signature")
            signature = read_signature(text, how)
            if signature is None or not 0 < number <= key.latest_version:
                return dict(_WRONG)
            if number < key.oldest_version:
                raise errors.InvalidArgument(TOO_OLD)
            return BatchTask(number, message, context, signature)

        def do(task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemResult:
            material = pick(versions, task.version).material(key, task.context)
            return {"valid": material.verify(task.data, task.extra, how)}

        return respond(items, await perform(self._keys, self._work, stored, items, read, do), _WRONG)

    async def hmac(self, name: str, algorithm: str, data: JSON) -> SecretsResponse:
        hash_name = read_hash(data, algorithm)
        items = BatchItems.of(data)
        stored = await self._find(name, ABSENT)
        key = stored.key

        def read(item: JSON) -> BatchTask:
            if item.get("input") is None:
                raise errors.InvalidArgument("missing input for HMAC")
            return BatchTask(version_to_use(key, {**data, **item}, "HMAC"), fields.decoded(item, "input"))

        def do(task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemResult:
            digest = pick(versions, task.version).hmac(task.data, hash_name)
            return {"hmac": versioned(task.version, base64.b64encode(digest).decode())}

        return respond(items, await perform(self._keys, self._work, stored, items, read, do), {})

    async def _verify_hmac(self, name: str, algorithm: str, data: JSON, items: BatchItems) -> SecretsResponse:
        hash_name = read_hash(data, algorithm)
        stored = await self._find(name, ABSENT)
        key = stored.key

        def read(item: JSON) -> BatchTask | ItemResult:
            message = read_input(item, items.one)
            number, text = _split(item, "hmac")
            digest = read_signature(text, SigningOptions())
            if digest is None or not 0 < number <= key.latest_version:
                return dict(_WRONG)
            if number < key.oldest_version:
                raise errors.InvalidArgument("cannot verify HMAC: version is too old (disallowed by policy)")
            return BatchTask(number, message, extra=digest)

        def do(task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemResult:
            digest = pick(versions, task.version).hmac(task.data, hash_name)
            return {"valid": hmac.compare_digest(digest, task.extra)}

        return respond(items, await perform(self._keys, self._work, stored, items, read, do), _WRONG)

    async def _find(self, name: str, absent: str) -> StoredKey:
        stored = await self._keys.find(name)
        if stored is None:
            raise errors.InvalidArgument(absent)
        return stored


def check_signs(key: TransitKey, how: SigningOptions, what: str) -> TransitKey:
    if not key.key_type.signs:
        raise errors.InvalidArgument(f"key type {key.type} does not support {what}")
    if how.context and not key.type.startswith("ml-dsa-"):
        raise errors.InvalidArgument(f"signature_context is not supported for keys of type {key.type}")
    return key


# --- reading requests ---


def read_input(item: JSON, may_be_absent: bool) -> bytes:
    """Decodes an item's `input`. With `may_be_absent` it defaults to empty, as Vault allows outside of
    batches.
    """
    if item.get("input") is None and not may_be_absent:
        raise errors.InvalidArgument("missing input")
    return fields.decoded(item, "input", b"")


def _hash_name(data: JSON, algorithm: str) -> str:
    """Returns the hash to use: `algorithm` from the path, else the field `hash_algorithm`, else the older
    `algorithm`.
    """
    newer, older = (fields.text(data, field, "") for field in ("hash_algorithm", "algorithm"))
    return algorithm or newer or older or DEFAULT_HASH


def unused_hashes(data: JSON, algorithm: str) -> list[str]:
    """Returns warnings about hash algorithms that the request names but that another field or the path
    overrides.
    """
    chosen = _hash_name(data, algorithm)
    named = {field: data.get(field) for field in ("hash_algorithm", "algorithm")}
    others = {field: name for field, name in named.items() if name not in (chosen, DEFAULT_HASH)}
    return unused(others, " ".join(others), f"the hash is {chosen}")


def read_hash(data: JSON, algorithm: str) -> str:
    name = _hash_name(data, algorithm)
    if name not in HASHES:
        raise errors.InvalidArgument(
            f"unsupported algorithm {name[:40]!r}; must be one of {', '.join(HASHES)}"
        )
    return name


def read_signing(data: JSON, algorithm: str) -> SigningOptions:
    name = _hash_name(data, algorithm)
    if name not in HASHES and name != "none":
        raise errors.InvalidArgument(
            f"invalid hash algorithm {name[:40]!r}; must be one of {', '.join(HASHES)}, none"
        )
    prehashed = fields.boolean(data, "prehashed")
    scheme = fields.text(data, "signature_algorithm", "") or "pss"
    if scheme not in ("pss", "pkcs1v15"):
        raise errors.InvalidArgument(
            f"unsupported rsa signature algorithm {scheme[:40]}; must be pss or pkcs1v15"
        )
    if name == "none" and not (prehashed and scheme == "pkcs1v15"):
        raise errors.InvalidArgument(
            "hash_algorithm=none requires both prehashed=true and signature_algorithm=pkcs1v15"
        )
    marshaling = fields.text(data, "marshaling_algorithm", "") or "asn1"
    if marshaling not in ("asn1", "jws"):
        raise errors.InvalidArgument(f"invalid marshaling type {marshaling[:40]!r}; must be asn1 or jws")
    context = fields.decoded(data, "signature_context", b"")
    if len(context) > CONTEXT_BYTES_MAX:
        raise errors.InvalidArgument(
            f"signature_context is too large: {len(context)} bytes, the limit is {CONTEXT_BYTES_MAX}"
        )
    return SigningOptions(name, prehashed, scheme, _salt_length(data), marshaling == "jws", context)


def _salt_length(data: JSON) -> int:
    text = fields.text(data, "salt_length", "auto").lower()
    if text in ("auto", "hash", ""):
        return SALT_AS_HASH if text == "hash" else SALT_AUTO
    length = fields.integer(data, "salt_length")
    if length < SALT_AS_HASH:
        raise errors.InvalidArgument(f"salt length is invalid: {length}")
    return length


def _compared(items: BatchItems) -> str:
    """Returns which field the items have, "signature" or "hmac". Raises InvalidArgument unless all have the
    same one.
    """
    kinds = {
        tuple(name for name in ("signature", "hmac") if item.get(name) is not None) for item in items.items
    }
    if kinds == {("signature",)} or kinds == {("hmac",)}:
        return kinds.pop()[0]
    if items.one:
        raise errors.InvalidArgument(
            "provide one of 'signature' or 'hmac'"
            if kinds != {()}
            else "neither a 'signature' nor an 'hmac' were given to verify"
        )
    raise errors.InvalidArgument("elements of batch_input must all provide 'signature' or all provide 'hmac'")


def _split(item: JSON, name: str) -> tuple[int, str]:
    """Splits the field `name` into version and text. Returns version 0, which no key has, if it is
    malformed.
    """
    try:
        return split_versioned(fields.text(item, name), name)
    except errors.InvalidArgument:
        return 0, ""


def show_signature(signature: bytes, how: SigningOptions) -> str:
    if how.jws:
        return base64.urlsafe_b64encode(signature, padded=False).decode()
    return base64.b64encode(signature).decode()


def read_signature(text: str, how: SigningOptions) -> bytes | None:
    if how.jws:
        text = text.rstrip("=").replace("-", "+").replace("_", "/")
        text += "=" * (-len(text) % 4)
    try:
        return fields.from_base64(text)
    except ValueError:
        return None
