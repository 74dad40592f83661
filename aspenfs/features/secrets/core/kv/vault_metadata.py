"""Reads the versions of a secret from Vault's answer for its metadata."""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.secrets.core.kv.rows import SecretMetadata, VersionMetadata

NUMBER_MAX: Final = 1 << 53  # a JSON number that every client reads exactly


def read_versions(metadata: SecretMetadata, data: Mapping[str, Any]) -> None:
    """Copies the version numbers and times from `data`, Vault's response for metadata/PATH, into
    `metadata`.
    """
    entries = data.get("versions") or {}
    if not isinstance(entries, Mapping):
        raise errors.InvalidArgument("versions: must be an object")
    metadata.versions = {}
    for key, entry in entries.items():
        number = fields.integer({"versions": key}, "versions")
        if not isinstance(entry, Mapping) or not 0 < number < NUMBER_MAX:
            raise errors.InvalidArgument(
                f"versions: {str(key)[:40]!r}: the key must be a version number, and the value an object"
            )
        metadata.versions[number] = VersionMetadata(
            created_ns=fields.time_ns(entry, "created_time"),
            deletion_ns=fields.time_ns(entry, "deletion_time"),
            destroyed=fields.boolean(entry, "destroyed"),
        )
        if not metadata.versions[number].created_ns:
            raise errors.InvalidArgument(f"versions: {number}: missing created_time")
    metadata.versions = dict(sorted(metadata.versions.items()))
    metadata.current = fields.integer(data, "current_version", max(metadata.versions, default=0))
    if metadata.current != max(metadata.versions, default=0):
        raise errors.InvalidArgument("current_version: must be the newest version in versions")
    first_ns = min((version.created_ns for version in metadata.versions.values()), default=0)
    metadata.created_ns = fields.time_ns(data, "created_time") or first_ns or metadata.created_ns
    metadata.updated_ns = fields.time_ns(data, "updated_time") or metadata.created_ns
