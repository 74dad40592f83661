"""Finds out whether a folder of KV secrets has a *live* one: one whose newest version can be read.

Only the sealed metadata tell that, so the state machine cannot see a name come or go by a deletion that keeps
the history. `touches` returns what a commit must add for the times of folders.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.kv.directories import StoredDirectories
from aspenfs.features.secrets.core.kv.rows import METADATA, SecretMetadata
from aspenfs.lru import Lru
from aspenfs.seams import Clock
from aspenfs.state_machine.types import Operation

_SEARCHES_MAX: Final = 1_000  # folders for which the result of the last search is kept


class _Versions(Protocol):
    """The part of `VersionStore` that reads metadata."""

    storage: EngineStorage
    clock: Clock
    directories: StoredDirectories

    def has(self, path: str) -> bool: ...

    async def metadata(self, path: str) -> SecretMetadata | None: ...

    async def load(self, directory: str, names: Sequence[str]) -> None: ...


def is_live(metadata: SecretMetadata | None, now_ns: int) -> bool:
    newest = metadata.versions.get(metadata.current) if metadata is not None else None
    return newest is not None and newest.is_readable(now_ns)


class LiveSecrets:
    def __init__(self, versions: _Versions) -> None:
        self._versions = versions
        # These map a folder to the result of its last search: a live secret below it, and a revision at which
        # it had none. Without them, each lookup would decrypt the metadata of all its deleted secrets.
        self._last_found = Lru[str, str](_SEARCHES_MAX)
        self._all_deleted_at = Lru[str, int](_SEARCHES_MAX)

    async def has(self, secret: str) -> bool:
        return is_live(await self._versions.metadata(secret), self._versions.clock.time_ns())

    async def any_below(self, path: str, besides: str = "") -> bool:
        """Whether a folder has a live secret other than `besides`."""
        last_found = self._last_found.get(path)
        if last_found is not None and last_found != besides and await self.has(last_found):
            return True
        storage = self._versions.storage
        revision = storage.revision
        all_deleted_at = self._all_deleted_at.get(path) or 0
        if all_deleted_at == revision:
            return False
        for rows in storage.changed_since(f"{METADATA}{path}/", all_deleted_at):
            secrets = [row.removeprefix(METADATA) for row in rows]
            await self._versions.load("", secrets)
            for secret in secrets:
                if secret != besides and await self.has(secret):
                    self._last_found.keep(path, secret)
                    return True
        if not besides:
            self._all_deleted_at.keep(path, revision)
        return False

    async def touches(self, secret: str) -> list[Operation]:
        """Returns the operations that go with a change by which a secret becomes live, or ceases to be.

        They touch its folder. A folder that was removed, or has the name of a secret, shows only while it has
        a live secret. If this is its only one, they touch the folder above it too.
        """
        directories = self._versions.directories
        touches = [directories.touch_parent(secret)]
        folder = secret
        while folder := folder.rpartition("/")[0]:
            needs_live_secret = directories.is_removed(folder) or self._versions.has(folder)
            if needs_live_secret and not (directories.has(folder) or await self.any_below(folder, secret)):
                touches.append(directories.touch_parent(folder))
        return touches
