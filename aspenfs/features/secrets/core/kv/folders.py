"""The folders that the paths of KV secrets imply, for both versions of the engine.

A secret with a live secret below it is a directory in the mount, which its readers notice. A user who may not
list a folder still sees their *way* through it: the names that their own rules spell out.
"""

from contextlib import suppress

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.secrets.core.kv.rows import METADATA
from aspenfs.features.secrets.core.kv.versions import VersionStore


class KvFolders:
    """Implements `Folders`. `data` precedes a secret's name in the engine's paths."""

    def __init__(self, versions: VersionStore, data: str) -> None:
        self._versions = versions
        self._data = data

    async def is_live(self, secret: str) -> bool:
        return await self._versions.live.has(secret)

    def has_below(self, path: str) -> bool:
        """Whether a folder has secrets, deleted or not."""
        return not path or bool(self._versions.storage.names(f"{METADATA}{path}/", limit=1))

    async def has_live_below(self, path: str) -> bool:
        """Whether a folder has a secret that is not deleted."""
        return await self._versions.live.any_below(path)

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
