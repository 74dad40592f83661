"""Handlers for `hash` and `random`, the transit operations that need no key."""

import base64
import hashlib
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.transit.material import HASHES
from aspenfs.features.secrets.core.transit.signatures import read_hash, unused_hashes
from aspenfs.seams import Entropy

RANDOM_BYTES_MAX: Final = 128 * 1024
SOURCES: Final = ("platform", "seal", "all")  # Vault's names; all use the same source


def hash_input(algorithm: str, data: JSON) -> SecretsResponse:
    name = read_hash(data, algorithm)
    if data.get("input") is None:
        raise errors.InvalidArgument("input missing")
    digest = hashlib.new(HASHES[name], fields.decoded(data, "input")).digest()
    return SecretsResponse(data={"sum": _shown(digest, data, "hex")}, warnings=unused_hashes(data, algorithm))


def random_bytes(path: tuple[str, ...], data: JSON, entropy: Entropy) -> SecretsResponse:
    """Handles `random`. `path` has the segments after it: an optional source, then an optional byte count."""
    words = list(path)
    in_path = words.pop(0) if len(words) > 1 or (words and words[0] in SOURCES) else ""
    for source in (in_path, fields.text(data, "source", "")):
        if source and source not in SOURCES:
            raise errors.InvalidArgument(
                f"unsupported entropy source {source[:40]!r}; must be one of {', '.join(SOURCES)}"
            )
    size = fields.integer({"bytes": words[0]} if words else data, "bytes", 32)
    if size < 1:
        raise errors.InvalidArgument('"bytes" cannot be less than 1')
    if size > RANDOM_BYTES_MAX:
        raise errors.InvalidArgument(f'"bytes" should be less than {RANDOM_BYTES_MAX}')
    warnings = unused(data, "bytes", "the path gives the number of bytes", bytes=size) if words else ()
    shown = _shown(entropy.random_bytes(size), data, "base64")
    return SecretsResponse(data={"random_bytes": shown}, warnings=warnings)


def _shown(value: bytes, data: JSON, default: str) -> str:
    form = fields.text(data, "format", default) or default
    if form not in ("hex", "base64"):
        raise errors.InvalidArgument(f'unsupported encoding format {form[:40]}; must be "hex" or "base64"')
    return value.hex() if form == "hex" else base64.b64encode(value).decode()
