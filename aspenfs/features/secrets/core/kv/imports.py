"""Imports secrets from another Vault, keeping the numbers, times and states of their versions.

Two versions are the same if their number and creation time match, since a version is never rewritten. So
versions that are already present need no value, and an interrupted import resumes where it stopped.

The values of versions that are deleted in the source cannot be read. They are imported as destroyed, which
shows that `undelete` will not restore them.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.access.core import fields
from aspenfs.features.secrets.core.kv.rows import (
    METADATA,
    SecretMetadata,
    SecretValue,
    VersionMetadata,
    check_path,
    expiry_row,
    value_row,
)
from aspenfs.features.secrets.core.kv.versions import Changes, VersionStore, without_value
from aspenfs.state_machine.retry import Retry

NUMBER_MAX: Final = 1 << 53  # a JSON number that every client reads exactly


class ImportOutcome(NamedTuple):
    """The result of one import request.

    `missing` lists the versions whose values are still needed, newest first. `differs` describes how the
    local secret conflicts with the source. `changed` is whether anything was written.
    """

    missing: list[int]
    differs: list[str]
    changed: bool = False


def read_versions(metadata: SecretMetadata, data: Mapping[str, Any]) -> None:
    """Copies the version numbers and times from `data`, Vault's response for metadata/PATH, into
    `metadata`.
    """
    given = data.get("versions") or {}
    if not isinstance(given, Mapping):
        raise errors.InvalidArgument("versions: is not an object")
    metadata.versions = {}
    for key, entry in given.items():
        number = fields.integer({"versions": key}, "versions")
        if not isinstance(entry, Mapping) or not 0 < number < NUMBER_MAX:
            raise errors.InvalidArgument(f"versions: {str(key)[:40]!r} is not a number with an object")
        metadata.versions[number] = VersionMetadata(
            fields.time_ns(entry, "created_time"),
            fields.time_ns(entry, "deletion_time"),
            fields.boolean(entry, "destroyed"),
        )
        if not metadata.versions[number].created_ns:
            raise errors.InvalidArgument(f"versions: {number}: missing created_time")
    metadata.versions = dict(sorted(metadata.versions.items()))
    metadata.current = fields.integer(data, "current_version", max(metadata.versions, default=0))
    if metadata.current != max(metadata.versions, default=0):
        raise errors.InvalidArgument("current_version: is not the newest one of versions")
    first_ns = min((version.created_ns for version in metadata.versions.values()), default=0)
    metadata.created_ns = fields.time_ns(data, "created_time") or first_ns or metadata.created_ns
    metadata.updated_ns = fields.time_ns(data, "updated_time") or metadata.created_ns


async def import_secret(
    versions: VersionStore,
    path: str,
    theirs: SecretMetadata,
    values: Mapping[int, SecretValue],
    *,
    overwrites: bool = False,
    dry_run: bool = False,
) -> ImportOutcome:
    """Updates the secret at `path` to match the source's metadata `theirs`, as far as `values` has the needed
    versions.

    Without `overwrites`, a conflicting secret is left unchanged. Nothing is written until the first needed
    value arrives.
    """
    storage, row = versions.storage, METADATA + check_path(path)
    retry = Retry(f"{path} changes all the time: try again")
    while retry.attempt():
        entry = await storage.get(row)
        now_ns = versions.clock.time_ns()
        ours = SecretMetadata.unpacked(entry.value) if entry is not None else None
        differs = _differences(ours, theirs, now_ns) if ours is not None else []
        if differs and not overwrites:
            return ImportOutcome([], differs)
        merged, changes, missing = _merge(path, ours, theirs, values, now_ns)
        is_waiting = missing and not values
        if dry_run or is_waiting or _is_same(merged, ours):
            return ImportOutcome(missing, differs)
        try:
            await storage.commit(
                {row: merged.packed(), **changes}, {row: entry.revision if entry is not None else 0}
            )
            return ImportOutcome(missing, differs, changed=True)
        except errors.Conflict:
            continue


def _differences(ours: SecretMetadata, theirs: SecretMetadata, now_ns: int) -> list[str]:
    """Describes how the local metadata conflicts with the source's. Versions pruned there or not imported yet
    are no conflict.
    """
    found = []
    if ours.current > theirs.current:
        found.append(f"version {ours.current} is only here")
    for number, version in theirs.versions.items():
        mine = ours.versions.get(number)
        if mine is not None and mine.created_ns != version.created_ns:
            found.append(f"version {number} is another one here")
        elif mine is not None and not _agrees(mine, version, now_ns):
            found.append(f"version {number} is {_state(version, now_ns)} there, {_state(mine, now_ns)} here")
    if ours.settings != theirs.settings:
        found.append("its settings are others here")
    if ours.custom != theirs.custom:
        found.append("its custom metadata are others here")
    return found


def _is_same(merged: SecretMetadata, ours: SecretMetadata | None) -> bool:
    """Whether two metadata records are equal apart from the secret's creation and update times."""
    return ours is not None and ours == replace(
        merged, created_ns=ours.created_ns, updated_ns=ours.updated_ns
    )


def _agrees(mine: VersionMetadata, version: VersionMetadata, now_ns: int) -> bool:
    """Whether a local version has the source version's state. Destroyed matches deleted, whose value cannot
    be imported.
    """
    if version.destroyed:
        return mine.destroyed
    return mine.is_readable(now_ns) == version.is_readable(now_ns)


def _state(version: VersionMetadata, now_ns: int) -> str:
    if version.destroyed:
        return "destroyed"
    return "deleted" if version.is_deleted(now_ns) else "readable"


def _merge(
    path: str,
    ours: SecretMetadata | None,
    theirs: SecretMetadata,
    values: Mapping[int, SecretValue],
    now_ns: int,
) -> tuple[SecretMetadata, Changes, list[int]]:
    """Returns the metadata to write, the changes to value and expiry rows, and the versions whose values are
    missing.
    """
    former = dict(ours.versions) if ours is not None else {}
    taken = {number: former.pop(number) for number in list(former) if number < theirs.oldest}  # pruned there
    changes: Changes = {}
    missing: list[int] = []
    for number, version in theirs.versions.items():
        mine = former.get(number)
        if mine is not None and mine.created_ns != version.created_ns:
            mine = None
        if mine is not None and _agrees(mine, version, now_ns):
            taken[number] = former.pop(number)
            continue
        has_value = mine is not None and not mine.destroyed and not version.destroyed
        if has_value:
            del former[number]
        elif not version.is_readable(now_ns):
            version = replace(version, destroyed=True)
        elif number in values:
            value = values[number]
            changes[value_row(path, number)] = bytes([value.kind]) + value.content
        else:
            missing.append(number)
            continue
        taken[number] = version
        if version.deletion_ns > now_ns:
            changes[expiry_row(path, number, version.deletion_ns)] = b""
    for number, mine in former.items():
        changes = without_value(path, number, mine) | changes
    return replace(theirs, versions=dict(sorted(taken.items()))), changes, sorted(missing, reverse=True)
