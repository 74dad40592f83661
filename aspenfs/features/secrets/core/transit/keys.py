"""The stored form of transit keys.

    keys/<name>              TransitKey: the settings and the range of versions
    versions/<id>/<number>   KeyVersion: the secrets of one version; immutable
    rotations/<name>         an empty row for each key with automatic rotation
    wrapping_key             the RSA key for which imported keys are encrypted (`key_import.py`)
    remains/<id>             PendingPurge: marks obsolete versions that are being removed

Each version has its own row, so a rotation writes only the new one; a thousand RSA keys in one row would take
2.4 MB, more than a row may have. A request checks the revision of the key's row and reads only the versions
that it needs. Each key gets a new id, so a recreated key never finds the versions of its predecessor.
"""

import hmac
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self

import msgpack

from aspenfs import errors
from aspenfs.features.secrets.core.transit.keytypes import KEY_TYPES, KeyType
from aspenfs.features.secrets.core.transit.material import HASHES, KeyMaterial

KEYS: Final = "keys/"
VERSIONS: Final = "versions/"
ROTATIONS: Final = "rotations/"
PENDING_PURGES: Final = "remains/"
ID_BYTES: Final = 8
VERSION_MAX: Final = 99_999_998  # the number after it has 8 digits, too
NAME_BYTES_MAX: Final = 512
_FORMAT: Final = 1
_NAME: Final = re.compile(r"\w([\w.-]*\w)?", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupInfo:
    """The time of a backup or restore, and the key's latest version at that time."""

    time_ns: int
    version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TransitKey:
    """The settings of a named key, with Vault's minimum versions. `rotated_ns` is the latest version's
    creation time.
    """

    name: str
    id: str
    type: str
    rotated_ns: int
    latest_version: int = 1
    min_available_version: int = 0
    min_decryption_version: int = 1
    min_encryption_version: int = 0
    derived: bool = False
    convergent: bool = False
    exportable: bool = False
    allow_plaintext_backup: bool = False
    deletion_allowed: bool = False
    auto_rotate_period_s: int = 0
    key_size: int = 0  # of type hmac, if it was asked for
    imported: bool = False  # whether the latest version was imported
    allow_rotation: bool = False  # although it is imported
    backup: BackupInfo | None = None
    restore: BackupInfo | None = None

    @property
    def key_type(self) -> KeyType:
        return KEY_TYPES[self.type]

    @property
    def may_rotate(self) -> bool:
        return self.allow_rotation or not self.imported

    @property
    def oldest_version(self) -> int:
        """The oldest version that may still be used for any operation."""
        return max(self.min_decryption_version, self.min_available_version, 1)

    def packed(self) -> bytes:
        row = asdict(self)
        del row["name"]  # which is in the path
        packed: bytes = msgpack.packb([_FORMAT, row])
        return packed

    @classmethod
    def unpacked(cls, name: str, packed: bytes) -> Self:
        row = _unpack(KEYS + name, packed)[0]
        for event in ("backup", "restore"):
            row[event] = BackupInfo(**row[event]) if row[event] else None
        return cls(name=name, **row)


@dataclass(slots=True)
class KeyVersion:
    """One version of a key. `secret` comes from `KeyType.generate`; `hmac_key` is separate, except for type
    hmac.
    """

    created_ns: int
    secret: bytes = field(repr=False)
    hmac_key: bytes = field(repr=False)
    _material: KeyMaterial | None = field(default=None, repr=False, compare=False)

    def material(self, key: TransitKey, context: bytes = b"") -> KeyMaterial:
        """Returns this version's usable key material. A derived key requires `context`; other keys
        ignore it.
        """
        if key.derived:
            assert key.key_type.derive is not None
            if not context:
                raise errors.InvalidArgument("missing 'context' for key derivation: this is a derived key")
            return key.key_type.derive(self.secret, context, key.convergent)
        if self._material is None:
            self._material = key.key_type.load(self.secret)
        return self._material

    def hmac(self, data: bytes, hash_name: str) -> bytes:
        return hmac.digest(self.hmac_key, data, HASHES[hash_name])

    def packed(self) -> bytes:
        packed: bytes = msgpack.packb([_FORMAT, self.created_ns, self.secret, self.hmac_key])
        return packed

    @classmethod
    def unpacked(cls, path: str, packed: bytes) -> Self:
        return cls(*_unpack(path, packed))


@dataclass(frozen=True, slots=True)
class PendingPurge:
    """Marks a key's versions before `below` for removal, from `from_ns` on: until then a restore may be
    writing them.
    """

    below: int
    from_ns: int = 0

    def packed(self) -> bytes:
        packed: bytes = msgpack.packb([_FORMAT, self.below, self.from_ns])
        return packed

    @classmethod
    def unpacked(cls, path: str, packed: bytes) -> Self:
        return cls(*_unpack(path, packed))


def is_name(text: str) -> bool:
    return len(text) <= NAME_BYTES_MAX and _NAME.fullmatch(text) is not None


def check_name(text: str) -> None:
    if not is_name(text):
        raise errors.InvalidArgument(
            f"invalid key name {text[:40]!r}: it must consist of letters, digits "
            "and _, with - or . only between them"
        )


def version_row(key_id: str, number: int) -> str:
    return f"{VERSIONS}{key_id}/{number:08d}"


def rows_of(key: TransitKey, former: TransitKey | None = None) -> Mapping[str, bytes | None]:
    """Returns the rows to write or delete to store `key` in place of `former`."""
    rows: dict[str, bytes | None] = {KEYS + key.name: key.packed()}
    if key.auto_rotate_period_s or (former is not None and former.auto_rotate_period_s):
        rows[ROTATIONS + key.name] = b"" if key.auto_rotate_period_s else None
    return rows


def _unpack(path: str, packed: bytes) -> list[Any]:
    row: list[Any] = msgpack.unpackb(packed)
    form = row.pop(0)
    if form != _FORMAT:
        raise errors.Corrupt(
            "secrets",
            0,
            f"transit: {path}: format {form} is not known to this release",
            "upgrade this node",
            key=b"s/",
        )
    return row
