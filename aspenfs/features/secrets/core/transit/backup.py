"""Reads and writes key backups in the format of Vault and OpenBao: JSON in base64.

A key can thus move in either direction with all its versions. Types that those servers lack are written by
name, and they refuse them. Permission checks are in `engine.py`, storage in `keystore.py`.
"""

import base64
import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_der_private_key

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.secrets.core.transit.asymmetric import ed25519_secret, to_der
from aspenfs.features.secrets.core.transit.key_management import check_derivation
from aspenfs.features.secrets.core.transit.keys import VERSION_MAX, BackupInfo, KeyVersion, TransitKey
from aspenfs.features.secrets.core.transit.keytypes import HMAC_KEY_BYTES, KEY_TYPES
from aspenfs.seams import Entropy

# The key types, indexed by Vault's numbers.
# 10 is hmac in OpenBao, and 11 is hmac in Vault but XChaCha20 in OpenBao.
_NUMBERS: Final = ("aes256-gcm96", "ecdsa-p256", "ed25519", "rsa-2048", "rsa-4096", "chacha20-poly1305",
                   "ecdsa-p384", "ecdsa-p521", "aes128-gcm96", "rsa-3072")  # fmt: skip
_HMAC: Final = (10, 11)
_XCHACHA: Final = 11
_HKDF: Final = 1
_CONVERGENT: Final = 3  # the kind of nonce that Vault has made since 2018
_CURVES: Final = {"ecdsa-p256": ec.SECP256R1(), "ecdsa-p384": ec.SECP384R1(), "ecdsa-p521": ec.SECP521R1()}


# --- writing ---


def write_backup(key: TransitKey, versions: Mapping[int, KeyVersion]) -> str:
    entries = {number: _write_version(key, version) for number, version in versions.items()}
    first = key.min_available_version
    archive = [entries.get(number) or {} for number in range(first, key.latest_version + 1)]
    policy = {
        "name": key.name,
        "type": _write_type(key.type),
        "key_size": key.key_size or (HMAC_KEY_BYTES if key.type == "hmac" else 0),
        "keys": {str(number): entries[number] for number in entries if number >= key.min_decryption_version},
        "derived": key.derived,
        "kdf": _HKDF if key.derived else 0,
        "convergent_encryption": key.convergent,
        "convergent_version": -1 if key.convergent else 0,
        "exportable": key.exportable,
        "allow_plaintext_backup": key.allow_plaintext_backup,
        "deletion_allowed": key.deletion_allowed,
        "min_available_version": first,
        "min_decryption_version": key.min_decryption_version,
        "min_encryption_version": key.min_encryption_version,
        "latest_version": key.latest_version,
        "archive_version": key.latest_version,
        "archive_min_version": first,
        "auto_rotate_period": key.auto_rotate_period_s * 10**9,
        "Imported": key.imported,
        "AllowImportedKeyRotation": key.allow_rotation,
        "backup_info": _write_event(key.backup),
        "restore_info": _write_event(key.restore),
    }
    text = json.dumps({"policy": policy, "archived_keys": {"keys": archive}})
    return base64.b64encode(text.encode()).decode()


def _write_type(name: str) -> int | str:
    if name in _NUMBERS:
        return _NUMBERS.index(name)
    return {"hmac": _HMAC[1], "xchacha20-poly1305": _XCHACHA}.get(name, name)


def _write_event(event: BackupInfo | None) -> dict[str, Any] | None:
    return None if event is None else {"time": fields.show_time(event.time_ns), "version": event.version}


def _write_version(key: TransitKey, version: KeyVersion) -> dict[str, Any]:
    entry: dict[str, Any] = {
        "hmac_key": base64.b64encode(version.hmac_key).decode(),
        "time": fields.show_time(version.created_ns),
        "creation_time": version.created_ns // 10**9,
        "convergent_version": _CONVERGENT if key.convergent else 0,
    }
    if key.key_type.display:
        entry["public_key"] = key.key_type.load(version.secret).public("")
    if key.type in _CURVES:
        pair = load_der_private_key(version.secret, None)
        assert isinstance(pair, ec.EllipticCurvePrivateKey)
        numbers = pair.private_numbers()
        entry["ec_d"] = numbers.private_value
        entry["ec_x"], entry["ec_y"] = numbers.public_numbers.x, numbers.public_numbers.y
    elif key.type.startswith("rsa-"):
        private = load_der_private_key(version.secret, None, unsafe_skip_rsa_key_validation=True)
        assert isinstance(private, rsa.RSAPrivateKey)
        entry["rsa_key"] = _write_rsa(private.private_numbers())
    else:
        entry["key"] = base64.b64encode(version.secret).decode()
    return entry


def _write_rsa(numbers: rsa.RSAPrivateNumbers) -> dict[str, Any]:
    return {
        "N": numbers.public_numbers.n,
        "E": numbers.public_numbers.e,
        "D": numbers.d,
        "Primes": [numbers.p, numbers.q],
        "Precomputed": {"Dp": numbers.dmp1, "Dq": numbers.dmq1, "Qinv": numbers.iqmp, "CRTValues": []},
    }


# --- reading ---


def read_backup(
    text: str, name: str, entropy: Entropy
) -> tuple[TransitKey, Sequence[tuple[int, KeyVersion]]]:
    """Parses and validates a backup, which takes 0.1 s for each RSA version. Returns the key and its
    versions.

    A non-empty `name` overrides the name in the backup. A version without an HMAC key, as in handwritten
    backups, gets a new one, as in Vault.
    """
    policy, archive = _parse(text)
    type_name = _read_type(policy)
    latest = fields.integer(policy, "latest_version")
    if not 0 < latest <= VERSION_MAX:
        raise errors.InvalidArgument(f"backup: latest_version: {latest} is not a valid version")
    available = fields.integer(policy, "min_available_version")
    decryption = max(fields.integer(policy, "min_decryption_version"), 1)
    encryption = fields.integer(policy, "min_encryption_version")
    if not 0 <= available <= decryption <= latest or not (
        encryption == 0 or decryption <= encryption <= latest
    ):
        raise errors.InvalidArgument("backup: the minimum versions are inconsistent")
    versions = _read_versions(type_name, latest, _entries(policy, archive, latest), entropy)
    first = _first_without_gap([number for number, _ in versions])
    if first > decryption:
        raise errors.InvalidArgument(f"backup: version {first - 1} is missing")
    # Missing old versions count as trimmed, so they are never looked up.
    available = max(available, first if first > 1 else 0)
    _, latest_version = versions[-1]
    key = TransitKey(
        name=name or fields.text(policy, "name"),
        id="",
        type=type_name,
        rotated_ns=latest_version.created_ns,
        latest_version=latest,
        min_available_version=available,
        min_decryption_version=decryption,
        min_encryption_version=encryption,
        derived=fields.boolean(policy, "derived"),
        convergent=fields.boolean(policy, "convergent_encryption"),
        exportable=fields.boolean(policy, "exportable"),
        allow_plaintext_backup=fields.boolean(policy, "allow_plaintext_backup"),
        deletion_allowed=fields.boolean(policy, "deletion_allowed"),
        auto_rotate_period_s=fields.integer(policy, "auto_rotate_period") // 10**9,
        key_size=fields.integer(policy, "key_size") if type_name == "hmac" else 0,
        imported=fields.boolean(policy, "Imported"),
        allow_rotation=fields.boolean(policy, "AllowImportedKeyRotation"),
    )
    check_derivation(key.key_type, key.derived, key.convergent)
    if key.derived and fields.integer(policy, "kdf") != _HKDF:
        raise errors.InvalidArgument(
            "backup: the key is derived by HMAC in counter mode, which is not supported"
        )
    return key, [(number, version) for number, version in versions if number >= max(available, 1)]


def _first_without_gap(numbers: Sequence[int]) -> int:
    """Returns the first number of the consecutive run with which the sorted `numbers` end."""
    first = numbers[-1]
    for number in reversed(numbers[:-1]):
        if number != first - 1:
            break
        first = number
    return first


def _parse(text: str) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Decodes a backup. Returns its `policy` object and its archive of all versions."""
    try:
        whole = json.loads(fields.from_base64(text))
    except ValueError, RecursionError:
        raise errors.InvalidArgument(
            "backup: must be base64-encoded JSON, as the backup endpoint returns it"
        ) from None
    policy = whole.get("policy") if isinstance(whole, dict) else None
    archive = (whole.get("archived_keys") or {}) if isinstance(whole, dict) else None
    if not isinstance(policy, dict) or not isinstance(archive, dict):
        raise errors.InvalidArgument("backup: contains no key policy")
    return policy, archive


def _entries(
    policy: Mapping[str, Any], archive: Mapping[str, Any], latest: int
) -> Mapping[int, Mapping[str, Any]]:
    """Returns the JSON entry of each version, by number. The archive starts at the oldest untrimmed
    version.
    """
    first = fields.integer(policy, "archive_min_version")
    keys = policy.get("keys") or {}
    archived = archive.get("keys") or []
    if not isinstance(keys, dict) or not isinstance(archived, list):
        raise errors.InvalidArgument("backup: keys must be an object")
    entries = dict(enumerate(archived, first))
    entries.update(
        {int(number): entry for number, entry in keys.items() if number.isascii() and number.isdigit()}
    )
    return {
        number: entry
        for number, entry in sorted(entries.items())
        if 0 < number <= latest and _is_filled(entry)
    }


def _is_filled(entry: object) -> bool:
    return isinstance(entry, dict) and any(entry.get(name) for name in ("key", "ec_d", "rsa_key"))


def _read_type(policy: Mapping[str, Any]) -> str:
    key_type = policy.get("type", 0)
    if key_type in _HMAC and not isinstance(key_type, bool):
        entries = policy.get("keys")
        entry = next(iter(entries.values()), None) if isinstance(entries, dict) else None
        # 11 has two meanings. Only a key of the type hmac is its own HMAC key.
        is_hmac = isinstance(entry, dict) and entry.get("key") == entry.get("hmac_key")
        return "hmac" if is_hmac or key_type != _XCHACHA else "xchacha20-poly1305"
    if isinstance(key_type, int) and 0 <= key_type < len(_NUMBERS):
        return _NUMBERS[key_type]
    if isinstance(key_type, str) and key_type in KEY_TYPES:
        return key_type
    raise errors.InvalidArgument(f"backup: type {str(key_type)[:40]} is not supported")


def _read_versions(
    type_name: str, latest: int, entries: Mapping[int, Mapping[str, Any]], entropy: Entropy
) -> Sequence[tuple[int, KeyVersion]]:
    versions = []
    for number, entry in entries.items():
        try:
            versions.append((number, _read_version(type_name, entry, entropy)))
        except KeyError, TypeError, ValueError, OverflowError, errors.InvalidArgument:
            # Not the text of the error: it may show a part of the key.
            raise errors.InvalidArgument(f"backup: version {number} is not a valid {type_name} key") from None
    if not versions or versions[-1][0] != latest:
        raise errors.InvalidArgument(f"backup: version {latest}, the latest one, is missing")
    return versions


def _read_version(type_name: str, entry: Mapping[str, Any], entropy: Entropy) -> KeyVersion:
    if fields.integer(entry, "convergent_version") not in (0, _CONVERGENT):
        raise ValueError
    secret = _read_secret(type_name, entry)
    hmac_key = secret if type_name == "hmac" else fields.decoded(entry, "hmac_key", b"")
    return KeyVersion(_read_time(entry), secret, hmac_key or entropy.random_bytes(HMAC_KEY_BYTES))


def _read_time(entry: Mapping[str, Any]) -> int:
    """Returns a version's creation time in nanoseconds, with microsecond precision."""
    text = entry.get("time")
    if isinstance(text, str) and not text.startswith("0001-"):  # Go's zero
        moment = datetime.fromisoformat(text)
        return int(moment.replace(microsecond=0).timestamp()) * 10**9 + moment.microsecond * 1_000
    return fields.integer(entry, "creation_time") * 10**9


def _read_secret(type_name: str, entry: Mapping[str, Any]) -> bytes:
    """Returns a version's secret in its stored form. Raises ValueError, TypeError or KeyError if it is
    invalid.
    """
    if type_name in _CURVES:
        return to_der(ec.derive_private_key(entry["ec_d"], _CURVES[type_name]))
    if type_name.startswith("rsa-"):
        return _read_rsa(entry["rsa_key"], int(type_name.removeprefix("rsa-")))
    secret = fields.decoded(entry, "key")
    if len(secret) not in KEY_TYPES[type_name].sizes:
        raise ValueError
    if type_name == "ed25519" and secret != ed25519_secret(secret[:32]):
        raise ValueError
    return secret


def _read_rsa(numbers: Mapping[str, Any], bits: int) -> bytes:
    p, q = numbers["Primes"]
    d = numbers["D"]
    private = rsa.RSAPrivateNumbers(
        p,
        q,
        d,
        rsa.rsa_crt_dmp1(d, p),
        rsa.rsa_crt_dmq1(d, q),
        rsa.rsa_crt_iqmp(p, q),
        rsa.RSAPublicNumbers(numbers["E"], numbers["N"]),
    ).private_key()
    if private.key_size != bits:
        raise ValueError
    return to_der(private)
