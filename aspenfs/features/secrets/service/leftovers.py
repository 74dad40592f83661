"""Finds for `aspen check` the deleted names that probably hold a copy of another secret.

Up to release 0.4.0, a rename only marked its source as deleted, so each save by `sed -i` left such a name.
The original may be erased by now, so the names are judged by themselves, and nothing is removed.

    secrets.leftovers
        items   lists of paths such as secret/app/sedvLkPlL. Error Sealed
"""

from contextlib import suppress
from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.access.core.policies import copy_names
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.rows import METADATA
from aspenfs.features.secrets.core.kv.versions import VersionStore

_TEMPORARY_NS: Final = 60 * 10**9  # a version that was deleted so soon counts as a temporary file
_ROWS_A_STEP: Final = 200


async def send_leftovers(core: AccessCore, call: Call) -> None:
    if core.seal.config is None:
        return
    mounts = core.opened().mounts
    for mount in (await mounts.table()).values():
        if not isinstance(engine := mounts.engine(mount), KvEngine):
            continue
        versions = engine.versions
        rows = engine.versions.storage.walk(METADATA)
        while paths := [row.removeprefix(METADATA) for row in islice(rows, _ROWS_A_STEP)]:
            leftovers = []
            with suppress(errors.Corrupt):  # `secrets.check` reports those rows
                await versions.load("", paths)
                leftovers = [f"{mount.path}/{path}" for path in paths if await _is_leftover(versions, path)]
            await call.item(leftovers)


async def _is_leftover(versions: VersionStore, path: str) -> bool:
    """Whether a deleted secret still has a value, and was an editor's copy, temporary, or renamed."""
    metadata = await versions.metadata(path)
    newest = metadata.versions.get(metadata.current) if metadata is not None else None
    if metadata is None or newest is None or newest.is_readable(versions.clock.time_ns()):
        return False
    held = [version for number, version in metadata.versions.items() if versions.size(path, number)]
    # A deletion reads the clock twice, and the renames of release 0.4.0 read it once.
    is_renamed = held == [newest] and newest.deletion_ns == metadata.updated_ns
    # A version that has lasted for all of its `delete_version_after` has expired, however soon that was.
    lifetime_ns = metadata.settings.below(await versions.settings()).delete_after_s * 10**9
    soon_ns = min(lifetime_ns or _TEMPORARY_NS, _TEMPORARY_NS)
    is_temporary = all(0 < version.deletion_ns < version.created_ns + soon_ns for version in held)
    return bool(held) and (is_renamed or is_temporary or bool(copy_names.originals(path)))
