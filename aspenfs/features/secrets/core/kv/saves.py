"""What a save through the mount does with the version before it.

An editor may rename a secret to its backup, which deletes the newest version, and then write the name anew.
That version is *set aside*, and the save undeletes it, even if it is refused (`engines/lost_fields.py`). A
save of the same content keeps the version, and adds none.

A version is set aside only while a live backup has its value, so no save brings a removed password back.
Older releases ignore the row of a version that is set aside, so it names the deletion that it is about.
"""

import json
from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.kv.live_secrets import is_live
from aspenfs.features.secrets.core.kv.moves import Moves
from aspenfs.features.secrets.core.kv.rows import (
    METADATA,
    SET_ASIDE,
    SecretMetadata,
    SecretValue,
    VersionMetadata,
    value_row,
)
from aspenfs.lru import Lru
from aspenfs.seams import Clock

_HASHES_KEPT: Final = 4096


class Predecessor(NamedTuple):
    """The newest version as a save has found it, and the `deletion_ns` that it is to have afterwards."""

    version: VersionMetadata
    deletion_ns: int
    has_same_content: bool


def set_aside(path: str, version: VersionMetadata, now_ns: int) -> dict[str, bytes | None]:
    """Returns the changes that go with deleting `version` at `now_ns` by a rename to its backup."""
    return {SET_ASIDE + path: json.dumps([now_ns, version.deletion_ns]).encode()}


class Saves:
    """Examines the newest version before each save."""

    def __init__(self, storage: EngineStorage, clock: Clock, moves: Moves) -> None:
        self._storage = storage
        self._clock = clock
        self._moves = moves
        # The stamp and the hash of this node's last saves, so that a changed value needs no decryption.
        self._hashes: Lru[str, tuple[int, int]] = Lru(_HASHES_KEPT)

    def note(self, path: str, stamp: int, value: SecretValue) -> None:
        self._hashes.keep(path, (stamp, hash(value.content)))

    async def predecessor(
        self,
        path: str,
        metadata: SecretMetadata | None,
        value: SecretValue,
        may_read: Callable[[], bool],
        *,
        is_return: bool,
    ) -> Predecessor | None:
        """Returns the newest version as the save of `value` finds it, or None if there is no version.

        A writer who may not read must not learn that a guess was right, so its content never counts as the
        same. `is_return` means that the backup of this very version is being renamed back.
        """
        if metadata is None or (newest := metadata.versions.get(metadata.current)) is None:
            return None
        deletion_ns = await self.deletion_ns(path, metadata, is_return=is_return)
        is_same = not deletion_ns and await self._has(path, metadata, value, may_read)
        return Predecessor(newest, deletion_ns, is_same)

    async def deletion_ns(self, path: str, metadata: SecretMetadata, *, is_return: bool = False) -> int:
        """Returns the time of the newest version's deletion, as it would be had no editor set it aside."""
        newest = metadata.versions[metadata.current]
        former_ns = await self.deletion_before_rename_ns(path, newest, is_return=is_return)
        if former_ns != newest.deletion_ns and await self._has_live_backup(path, metadata.current):
            return former_ns
        return newest.deletion_ns

    async def deletion_before_rename_ns(
        self, path: str, newest: VersionMetadata, *, is_return: bool = False
    ) -> int:
        """Like `deletion_ns`, whatever has become of the backup."""
        if newest.deletion_ns and (row := await self._storage.get(SET_ASIDE + path)):
            renamed_ns, expiry_ns = json.loads(row.value)
            # After a refusal, Vim removes the undeleted secret just before it renames its backup back.
            if renamed_ns == newest.deletion_ns or is_return:
                return int(expiry_ns)
        return newest.deletion_ns

    async def _has_live_backup(self, path: str, number: int) -> bool:
        """Whether a backup to which a version was renamed is live, and still has that version's value."""
        original = await self._storage.get(value_row(path, number))
        for backup in await self._moves.backups_of(path, number):
            entry = await self._storage.get(METADATA + backup)
            metadata = SecretMetadata.unpacked(entry.value) if entry else None
            if metadata is not None and is_live(metadata, self._clock.time_ns()):
                copy = await self._storage.get(value_row(backup, metadata.current))
                if original and copy and original.value == copy.value:
                    return True
        return False

    async def _has(
        self, path: str, metadata: SecretMetadata, value: SecretValue, may_read: Callable[[], bool]
    ) -> bool:
        """Whether the newest version has the content of `value`, and the writer may learn that."""
        known = self._hashes.get(path)
        is_known_to_differ = known and known[0] == metadata.stamp and known[1] != hash(value.content)
        if is_known_to_differ or not may_read():
            return False
        row = value_row(path, metadata.current)
        # A row has one byte for the value's kind, and then the content.
        if (stat := self._storage.stat(row)) is None or stat.size != 1 + len(value.content):
            return False
        entry = await self._storage.get(row)
        return entry is not None and entry.value[1:] == value.content
