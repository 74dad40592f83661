"""The folders that the paths of KV secrets imply, for both versions of the engine.

A secret with a live secret below it is a directory in the mount, which its readers notice. A user who may not
list a folder still sees their *way* through it: the names that their own rules spell out.
"""

from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.access.core.decision import Subject, decide
from aspenfs.access.core.request import SecretsOperation
from aspenfs.features.secrets.core.kv.rows import METADATA
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.lru import Lru

_SEARCHES_MAX: Final = 1_000  # folders for which the result of the last search is kept


class KvFolders:
    """Implements `Folders`. `data` precedes a secret's name in the engine's paths."""

    def __init__(self, versions: VersionStore, data: str) -> None:
        self._versions = versions
        self._data = data
        # These map a folder to the result of its last search: a live secret below it, and a revision at which
        # it had none. Without them, each lookup would decrypt the metadata of all its deleted secrets.
        self._live_secrets = Lru[str, str](_SEARCHES_MAX)
        self._all_deleted_at = Lru[str, int](_SEARCHES_MAX)

    async def is_live(self, secret: str) -> bool:
        metadata = await self._versions.metadata(secret)
        newest = metadata.versions.get(metadata.current) if metadata is not None else None
        return newest is not None and newest.is_readable(self._versions.clock.time_ns())

    def has_below(self, path: str) -> bool:
        """Whether a folder has secrets, deleted or not."""
        return not path or bool(self._versions.storage.names(f"{METADATA}{path}/", limit=1))

    async def has_live_below(self, path: str) -> bool:
        """Whether a folder has a secret that is not deleted."""
        last_found = self._live_secrets.get(path)
        if last_found is not None and await self.is_live(last_found):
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
                if await self.is_live(secret):
                    self._live_secrets.keep(path, secret)
                    return True
        self._all_deleted_at.keep(path, revision)
        return False

    def _may_use(self, subject: Subject, mount: str, secret: str) -> bool:
        path = f"{mount}/{self._data}{secret}"
        uses = (SecretsOperation.READ, SecretsOperation.UPDATE)
        return any(decide(subject, use, path, data=None).is_allowed for use in uses)

    async def way(self, subject: Subject, mount: str, path: str) -> list[str]:
        names = []
        start = f"{path}/" if path else ""
        for name in subject.acl.named_in(f"{mount}/{self._data}{path}"):
            with suppress(errors.InvalidArgument, errors.NameTooLong):  # a rule can name any text
                if self._may_use(subject, mount, below := start + name) and await self.is_live(below):
                    names.append(name)
                if self.has_below(below) or self._versions.directories.has(below):
                    names.append(f"{name}/")
        return names

    async def file_above(self, subject: Subject, mount: str, path: str) -> str:
        above = path.partition("/")[2] if self._data else path
        with suppress(errors.InvalidArgument, errors.NameTooLong):  # the request reports it
            while above := above.rpartition("/")[0]:
                if await self.is_live(above):
                    is_file = self._may_use(subject, mount, above) and not await self.has_live_below(above)
                    return above if is_file else ""
        return ""

    async def warnings_for(self, mount: str, file: str) -> list[str]:
        if not await self.has_live_below(file):
            return []
        return [
            f"{mount}/{file} is a secret too, and its file in the mount is now a directory: programs must "
            f"read {mount}/{file}/%value until the secrets below it are removed"
        ]
