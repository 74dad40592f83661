"""Converts a key exported from a Vault server into the input of `write_backup`, so that it can be restored
here.

Unlike Vault's backup, an export changes nothing on that server and needs only `exportable`. It has the
versions that may still decrypt.
"""

from collections.abc import Mapping
from typing import Any

from cryptography.hazmat.primitives.serialization import load_pem_private_key

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.secrets.core.transit.asymmetric import MLDSA, to_der
from aspenfs.features.secrets.core.transit.keys import KeyVersion, TransitKey, check_name
from aspenfs.features.secrets.core.transit.keytypes import find_type


def export_kind(key: Mapping[str, Any]) -> str:
    """Returns the export type that yields a key's secret. `key` is Vault's response for `keys/NAME`."""
    if fields.boolean(key, "supports_encryption"):
        return "encryption-key"
    return "signing-key" if fields.boolean(key, "supports_signing") else "hmac-key"


def read_export(
    key: Mapping[str, Any], secrets: Mapping[str, Any], hmacs: Mapping[str, Any], now_ns: int
) -> tuple[TransitKey, Mapping[int, KeyVersion]]:
    """Builds a key and its versions from Vault's response for `keys/NAME` and its exports.

    `secrets` and `hmacs` are the `keys` of the two exports, by version. `now_ns` is used where Vault reports
    no creation time, as for type hmac. Raises InvalidArgument, whose message has no key material.
    """
    name = fields.text(key, "name")
    type_name = fields.text(key, "type")
    check_name(name)
    find_type(type_name)
    if fields.boolean(key, "derived") and fields.text(key, "kdf", "") != "hkdf_sha256":
        raise errors.InvalidArgument("the key is derived by HMAC in counter mode, which is not supported")
    latest = fields.integer(key, "latest_version")
    numbers = sorted(fields.integer({"version": number}, "version") for number in secrets)
    if not numbers or numbers != list(range(latest - len(numbers) + 1, latest + 1)) or numbers[0] < 1:
        raise errors.InvalidArgument("the export must contain all versions up to the latest one")
    created = key.get("keys")
    times = created if isinstance(created, Mapping) else {}
    versions = {
        number: KeyVersion(
            _created_ns(times.get(str(number))) or now_ns, *_secrets(type_name, str(number), secrets, hmacs)
        )
        for number in numbers
    }
    return (
        TransitKey(
            name=name,
            id="",
            type=type_name,
            rotated_ns=versions[latest].created_ns,
            latest_version=latest,
            min_available_version=numbers[0] if numbers[0] > 1 else 0,
            min_decryption_version=max(fields.integer(key, "min_decryption_version"), numbers[0]),
            min_encryption_version=fields.integer(key, "min_encryption_version"),
            derived=fields.boolean(key, "derived"),
            convergent=fields.boolean(key, "convergent_encryption"),
            exportable=True,
            allow_plaintext_backup=fields.boolean(key, "allow_plaintext_backup"),
            deletion_allowed=fields.boolean(key, "deletion_allowed"),
            auto_rotate_period_s=fields.duration_s(key, "auto_rotate_period"),
            key_size=fields.integer(key, "key_size") if type_name == "hmac" else 0,
        ),
        versions,
    )


def _secrets(
    type_name: str, number: str, secrets: Mapping[str, Any], hmacs: Mapping[str, Any]
) -> tuple[bytes, bytes]:
    try:
        return _secret(type_name, secrets[number]), fields.from_base64(hmacs[number])
    except KeyError, TypeError, ValueError, AttributeError:
        raise errors.InvalidArgument(f"version {number} is not a valid {type_name} key") from None


def _secret(type_name: str, text: str) -> bytes:
    """Converts an exported secret to its stored form. Key pairs are exported as PEM, other keys as base64."""
    if not text.lstrip().startswith("-----"):
        return fields.from_base64(text)
    pair: Any = load_pem_private_key(text.encode(), None)
    if type_name in MLDSA:
        seed: bytes = pair.private_bytes_raw()
        return seed
    return to_der(pair)


def _created_ns(entry: object) -> int:
    """Returns a version's creation time from its entry in `keys/NAME`: seconds, or an object for a
    key pair.
    """
    if isinstance(entry, Mapping):
        return fields.time_ns(entry, "creation_time")
    return fields.integer({"keys": entry}, "keys") * 1_000_000_000
