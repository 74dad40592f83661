"""Handlers that create, read, configure, trim and export keys, following Vault's rules."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.secrets.core.transit.keys import BackupInfo, KeyVersion, TransitKey
from aspenfs.features.secrets.core.transit.keystore import KeyStore, StoredKey
from aspenfs.features.secrets.core.transit.keytypes import (
    DEFAULT_TYPE,
    HMAC_KEY_BYTES,
    HMAC_KEY_BYTES_MAX,
    KeyType,
    find_type,
)
from aspenfs.features.secrets.core.transit.material import RawMaterial

AUTO_ROTATE_S_MIN: Final = 3_600
EXPORTS: Final = ("encryption-key", "signing-key", "hmac-key", "public-key")


class KeyManagementHandlers:
    def __init__(self, keys: KeyStore, work: Executor) -> None:
        self._keys = keys
        self._work = work

    async def create(self, name: str, data: JSON) -> SecretsResponse:
        context = fields.decoded(data, "context", b"")
        is_new = await self._keys.create(read_new(name, data))
        return await self.show(name, context, () if is_new else (f"key {name} already existed",))

    async def show(self, name: str, context: bytes = b"", warnings: tuple[str, ...] = ()) -> SecretsResponse:
        stored = await self._keys.find(name)
        if stored is None:
            raise errors.NotFound
        versions = await self._usable(stored)
        shown = {**show_settings(stored.key)}
        shown["keys"] = await self._run(
            stored, versions, lambda version: show_version(stored.key, version, context)
        )
        return SecretsResponse(data=shown, warnings=warnings)

    async def configure(self, name: str, data: JSON) -> SecretsResponse:
        warnings: tuple[str, ...] = ()
        if data.get("min_decryption_version") is not None and not fields.integer(
            data, "min_decryption_version"
        ):
            warnings = ("key versions begin at 1, so min_decryption_version was set to 1",)
        absent = f"no existing key named {name} could be found"
        key = await self._keys.change(name, lambda key: apply_config(key, data), absent)
        warnings += tuple(
            f"{field} was ignored, since it cannot be turned off"
            for field in ("exportable", "allow_plaintext_backup")
            if getattr(key, field) and not fields.boolean(data, field, True)
        )
        return await self.show(name, warnings=warnings)

    async def trim(self, name: str, data: JSON) -> SecretsResponse:
        if data.get("min_available_version") is None:
            raise errors.InvalidArgument("missing min_available_version")
        number = fields.integer(data, "min_available_version")
        await self._keys.trim(name, lambda key: apply_trim(key, number), "invalid key name")
        return await self.show(name)

    async def export(self, kind: str, name: str, version: str, data: JSON) -> SecretsResponse:
        if kind not in EXPORTS:
            raise errors.InvalidArgument(
                f"invalid export type: {kind[:40]}; must be one of {', '.join(EXPORTS)}"
            )
        form = fields.text(data, "format", "")
        if form not in ("", "raw", "der", "pem"):
            raise errors.InvalidArgument(f"invalid format: {form[:40]}; must be raw, der or pem")
        stored = await self._keys.find(name)
        if stored is None:
            raise errors.NotFound
        key = stored.key
        check_export(key, kind)
        if version:
            number = read_version(key, version)
            versions: Mapping[int, KeyVersion] = {number: await self._keys.version(stored, number)}
        else:
            versions = await self._usable(stored)
        texts = await self._run(stored, versions, lambda version: export_version(key, version, kind, form))
        return SecretsResponse(data={"name": key.name, "type": key.type, "keys": texts})

    async def _usable(self, found: StoredKey) -> Mapping[int, KeyVersion]:
        """Returns the versions of a key that may still decrypt, by number."""
        return await self._keys.versions(found, range(found.key.oldest_version, found.key.latest_version + 1))

    async def _run(
        self, found: StoredKey, versions: Mapping[int, KeyVersion], show: Callable[[KeyVersion], Any]
    ) -> dict[str, Any]:
        """Applies `show` to each version: off the event loop for many key pairs, which are slow to load."""

        def run() -> dict[str, Any]:
            return {str(number): show(versions[number]) for number in sorted(versions)}

        # Only the types of key pairs have a `display` name.
        return await self._work(run) if len(versions) > 20 and found.key.key_type.display else run()


# --- what a request asks for ---


def read_new(name: str, data: JSON, *, imported: bool = False) -> TransitKey:
    """Returns the settings of the key that a request creates, without an id and without versions."""
    type_name = fields.text(data, "type", DEFAULT_TYPE) or DEFAULT_TYPE
    if type_name == "ml-dsa":  # as Vault's Enterprise release names it
        type_name += "-" + fields.text(data, "parameter_set", "44")
    elif (parameters := fields.text(data, "parameter_set", "")) and type_name != f"ml-dsa-{parameters}":
        raise errors.InvalidArgument(
            f"parameter_set is not valid for keys of type {type_name[:40]}; leave it out"
        )
    derived = fields.boolean(data, "derived")
    convergent = fields.boolean(data, "convergent_encryption")
    check_derivation(find_type(type_name), derived, convergent)
    size = fields.integer(data, "key_size")
    if size and type_name != "hmac":
        raise errors.InvalidArgument(f"key_size is not valid for algorithm {type_name}")
    if size and not HMAC_KEY_BYTES <= size <= HMAC_KEY_BYTES_MAX:
        raise errors.InvalidArgument(
            f"invalid key_size {size}: must be between {HMAC_KEY_BYTES} and {HMAC_KEY_BYTES_MAX} bytes"
        )
    return TransitKey(
        name=name,
        id="",
        type=type_name,
        rotated_ns=0,
        derived=derived,
        convergent=convergent,
        exportable=fields.boolean(data, "exportable"),
        allow_plaintext_backup=fields.boolean(data, "allow_plaintext_backup"),
        auto_rotate_period_s=_read_period(data, 0),
        key_size=size,
        imported=imported,
        allow_rotation=imported and fields.boolean(data, "allow_rotation"),
    )


def check_derivation(key_type: KeyType, derived: bool, convergent: bool) -> None:
    if convergent and not derived:
        raise errors.InvalidArgument("convergent encryption requires derivation to be enabled")
    if convergent and not key_type.is_convergent:
        raise errors.InvalidArgument(f"convergent encryption not supported for keys of type {key_type.name}")
    if derived and key_type.derive is None:
        raise errors.InvalidArgument(f"key derivation not supported for keys of type {key_type.name}")


def _read_period(data: JSON, default: int) -> int:
    period = fields.duration_s(data, "auto_rotate_period", default)
    if 0 < period < AUTO_ROTATE_S_MIN:
        raise errors.InvalidArgument("auto rotate period must be 0 to disable or at least an hour")
    return period


def apply_config(key: TransitKey, data: JSON) -> TransitKey:
    """Returns `key` with the settings in `data`. Omitted ones are kept, and one-way flags cannot be turned
    off.
    """
    decryption = fields.integer(data, "min_decryption_version", key.min_decryption_version)
    encryption = fields.integer(data, "min_encryption_version", key.min_encryption_version)
    for word, number in (("decryption", decryption), ("encryption", encryption)):
        if number < 0:
            raise errors.InvalidArgument(f"min {word} version cannot be negative")
        if number > key.latest_version:
            raise errors.InvalidArgument(
                f"cannot set min {word} version of {number}, latest key version is {key.latest_version}"
            )
    decryption = max(decryption, 1)
    if 0 < encryption < decryption:
        raise errors.InvalidArgument(
            f"cannot set min encryption/decryption values; min encryption version of {encryption}"
            f" must be greater than or equal to min decryption version of {decryption}"
        )
    for word, number, former in (
        ("encryption", encryption, key.min_encryption_version),
        ("decryption", decryption, key.min_decryption_version),
    ):
        if number < key.min_available_version and number != former:
            raise errors.InvalidArgument(f"min {word} version should not be less than min available version")
    return replace(
        key,
        min_decryption_version=decryption,
        min_encryption_version=encryption,
        deletion_allowed=fields.boolean(data, "deletion_allowed", key.deletion_allowed),
        exportable=fields.boolean(data, "exportable") or key.exportable,
        allow_plaintext_backup=fields.boolean(data, "allow_plaintext_backup") or key.allow_plaintext_backup,
        auto_rotate_period_s=_read_period(data, key.auto_rotate_period_s),
    )


def apply_trim(key: TransitKey, number: int) -> TransitKey:
    """Returns `key` with `number` as its min_available_version. Raises InvalidArgument."""
    if number < 1:
        raise errors.InvalidArgument("minimum available version should be positive")
    if number < key.min_available_version:
        raise errors.InvalidArgument("minimum available version cannot be decremented")
    if not key.min_encryption_version:
        raise errors.InvalidArgument(
            "minimum available version cannot be set when minimum encryption version is not set"
        )
    for word, most in (
        ("encryption", key.min_encryption_version),
        ("decryption", key.min_decryption_version),
    ):
        if number > most:
            raise errors.InvalidArgument(
                f"minimum available version cannot be greater than minimum {word} version"
            )
    return replace(key, min_available_version=number)


def check_deletion(key: TransitKey) -> None:
    if not key.deletion_allowed:
        raise errors.InvalidArgument(
            f"error deleting policy {key.name}: deletion is not allowed for this key"
        )


def check_export(key: TransitKey, kind: str) -> None:
    if kind != "public-key" and not key.exportable:
        raise errors.InvalidArgument("private key material is not exportable")
    if kind == "encryption-key" and not key.key_type.encrypts:
        raise errors.InvalidArgument("encryption not supported for the key")
    if kind == "signing-key" and not key.key_type.signs:
        raise errors.InvalidArgument("signing not supported for the key")


def read_version(key: TransitKey, text: str) -> int:
    """Parses a version in an export path (`latest`, `3` or `v3`). Raises InvalidArgument if it is
    not usable.
    """
    number = text.removeprefix("v")
    if text != "latest" and not (number.isascii() and number.isdigit() and len(number) < 10):
        raise errors.InvalidArgument("invalid key version")
    version = key.latest_version if text == "latest" else int(number)
    if version < key.oldest_version:
        raise errors.InvalidArgument("version for export is below minimum decryption version")
    if version > key.latest_version:
        raise errors.InvalidArgument("version does not exist or cannot be found")
    return version


# --- answers ---


def show_settings(key: TransitKey) -> dict[str, Any]:
    kind = key.key_type
    shown: dict[str, Any] = {
        "name": key.name,
        "type": key.type,
        "derived": key.derived,
        "deletion_allowed": key.deletion_allowed,
        "min_available_version": key.min_available_version,
        "min_decryption_version": key.min_decryption_version,
        "min_encryption_version": key.min_encryption_version,
        "latest_version": key.latest_version,
        "exportable": key.exportable,
        "allow_plaintext_backup": key.allow_plaintext_backup,
        "supports_encryption": kind.encrypts,
        "supports_decryption": kind.encrypts,
        "supports_signing": kind.signs,
        "supports_derivation": kind.derive is not None,
        "auto_rotate_period": key.auto_rotate_period_s,
        "imported_key": key.imported,
        "soft_deleted": False,
    }
    if key.imported:
        shown["imported_key_allow_rotation"] = key.allow_rotation
    if key.key_size:
        shown["key_size"] = key.key_size
    for name, event in (("backup_info", key.backup), ("restore_info", key.restore)):
        if event is not None:
            shown[name] = _show_event(event)
    if key.derived:
        shown["kdf"] = "hkdf_sha256"
        shown["convergent_encryption"] = key.convergent
    if key.convergent:
        shown["convergent_encryption_version"] = -1  # Vault's word for "each version has the newest kind"
    return shown


def _show_event(event: BackupInfo) -> JSON:
    return {"time": fields.show_time(event.time_ns), "version": event.version}


def show_version(key: TransitKey, version: KeyVersion, context: bytes) -> Any:
    """Returns a version's entry for `keys/NAME`: its creation time, and for a key pair also its type and
    public key.
    """
    if not key.key_type.display:
        return version.created_ns // 1_000_000_000
    public = "" if key.derived and not context else version.material(key, context).public("")
    return {
        "name": key.key_type.display,
        "creation_time": fields.show_time(version.created_ns),
        "public_key": public,
        "certificate_chain": "",
    }


def export_version(key: TransitKey, version: KeyVersion, kind: str, form: str) -> str:
    if kind == "hmac-key":
        return RawMaterial(version.hmac_key).private(form)
    if not key.derived:
        material = version.material(key)
        return material.public(form) if kind == "public-key" else material.private(form)
    if kind == "public-key":
        raise errors.InvalidArgument(
            "cannot export the public key of a derived key: read the key with `context` instead"
        )
    # the key that all others derive from, as Vault exports it
    return key.key_type.load(version.secret).private(form)
