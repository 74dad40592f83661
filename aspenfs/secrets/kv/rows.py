"""What is stored of a secret.

    config              Config of the mount, as JSON
    m/<path>            Metadata, as JSON: what versions there are
    d/<path>/<number>   the value of a version: one byte for its kind, then what its file shows
    x/<time>/<number>/<path>   an empty row for each version that ends by itself, in the order of time

A value with one field `value` is kept as its bytes, so that programs read it as a file; any other is kept as
JSON text.
"""

import base64
import binascii
import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final, NamedTuple, Self

from aspenfs import errors

CONFIG: Final = "config"
METADATA: Final = "m/"
VALUES: Final = "d/"
EXPIRIES: Final = "x/"
VERSIONS_DEFAULT: Final = 10
RAW, FIELDS = 0, 1


class StoredFields(dict[str, Any]):
    """The fields of a `value`. So files use the same requests as other clients, and policies see the fields,
    while a file's bytes stay as they are. `cas`: for KV version 1, whose API has no check-and-set."""

    value: "Value"
    cas: int | None = None


class Value(NamedTuple):
    """`content` is what a file of this version holds."""

    kind: int
    content: bytes

    @classmethod
    def of_fields(cls, data: Mapping[str, Any]) -> "Value":
        if isinstance(data, StoredFields):
            return data.value
        if data.keys() == {"value"} and isinstance(data["value"], str):
            try:
                return cls(RAW, data["value"].encode())
            except UnicodeEncodeError:
                pass  # half a surrogate pair: JSON has them, text does not
        if data.keys() == {"value", "encoding"} and data["encoding"] == "base64":
            decoded = _binary(data["value"])
            if decoded is not None:
                return cls(RAW, decoded)
        try:
            text = json.dumps(data, ensure_ascii=not _is_text(data))
        except TypeError:
            raise errors.InvalidArgument("the fields of a secret must be JSON") from None
        return cls(FIELDS, text.encode() + b"\n")

    @classmethod
    def of_file(cls, content: bytes) -> "Value":
        """What somebody wrote into a file: a JSON object is fields, anything else one value. It stays as it
        is, byte by byte."""
        return cls(FIELDS if _is_object(content) else RAW, content)

    def fields(self) -> StoredFields:
        """As Vault's clients see it. Bytes that are no text come as base64, and say so."""
        found = StoredFields(self._parsed())
        found.value = self
        return found

    def _parsed(self) -> dict[str, Any]:
        if self.kind == FIELDS:
            data: dict[str, Any] = json.loads(self.content)
            return data
        try:
            return {"value": self.content.decode()}
        except UnicodeDecodeError:
            return {"value": base64.b64encode(self.content).decode(), "encoding": "base64"}


def _is_object(content: bytes) -> bool:
    if not content.lstrip().startswith(b"{"):
        return False
    try:
        json.loads(content.decode(), object_pairs_hook=_once, parse_constant=_finite, parse_float=_finite)
    except (ValueError, RecursionError):
        return False
    return True


def _once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a field comes twice")
    return fields


def _finite(text: str) -> float:
    """ValueError for NaN and for 1e999: a JSON response cannot hold them."""
    number = float(text)
    if not math.isfinite(number):
        raise ValueError("not a finite number")
    return number


def _is_text(data: object) -> bool:
    try:
        json.dumps(data, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        return False
    return True


def _binary(value: object) -> bytes | None:
    """What is base64 of bytes that are no text: only `fields` makes that."""
    if not isinstance(value, str):
        return None
    try:
        decoded = base64.b64decode(value, validate=True)
    except (binascii.Error, ValueError):
        return None
    try:
        decoded.decode()
    except UnicodeDecodeError:
        return decoded if base64.b64encode(decoded).decode() == value else None
    return None


@dataclass(slots=True)
class Version:
    """`deletion_ns`: from when on it is deleted; 0: it is not. `destroyed`: its value is gone for good."""

    created_ns: int
    deletion_ns: int = 0
    destroyed: bool = False

    def is_readable(self, now_ns: int) -> bool:
        return not self.destroyed and not self.is_deleted(now_ns)

    def is_deleted(self, now_ns: int) -> bool:
        return 0 < self.deletion_ns <= now_ns


@dataclass(slots=True)
class Settings:
    """Of a mount, and of each secret in it. 0: not set."""

    max_versions: int = 0
    cas_required: bool = False
    delete_after_s: int = 0

    def below(self, mount: "Settings") -> "Settings":
        """What holds for a secret with these in a mount with those."""
        ends = [seconds for seconds in (self.delete_after_s, mount.delete_after_s) if seconds]
        return Settings(
            max(self.max_versions, mount.max_versions) or VERSIONS_DEFAULT,
            self.cas_required or mount.cas_required,
            min(ends, default=0),
        )

    def packed(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def unpacked(cls, packed: bytes) -> Self:
        return cls(**json.loads(packed))


@dataclass(slots=True)
class Metadata:
    created_ns: int
    updated_ns: int
    current: int = 0  # the newest version, deleted or not; 0: there is none yet
    settings: Settings = field(default_factory=Settings)
    custom: dict[str, str] = field(default_factory=dict)
    versions: dict[int, Version] = field(default_factory=dict)

    @property
    def oldest(self) -> int:
        return min(self.versions, default=0)

    def packed(self) -> bytes:
        return json.dumps(asdict(self), ensure_ascii=False).encode()

    @classmethod
    def unpacked(cls, packed: bytes) -> Self:
        row = json.loads(packed)
        settings, versions = Settings(**row.pop("settings")), row.pop("versions")
        return cls(
            **row,
            settings=settings,
            versions={int(number): Version(**version) for number, version in versions.items()},
        )


def value_row(path: str, number: int) -> str:
    return f"{VALUES}{path}/{number}"


def expiry_row(path: str, number: int, time_ns: int) -> str:
    return f"{EXPIRIES}{time_ns:020d}/{number}/{path}"


def split_expiry(row: str) -> tuple[int, int, str]:
    """Time, number, path."""
    _, time_ns, number, path = row.split("/", 3)
    return int(time_ns), int(number), path


def check_path(path: str) -> str:
    """A path of a secret: parts between single '/'."""
    if not path or any(part in ("", ".", "..") for part in path.split("/")) or "\0" in path:
        raise errors.InvalidArgument(f"not a path of a secret: {path[:80]!r}")
    return path
