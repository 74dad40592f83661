"""KV secrets as read-only environment files: .env/<mount>/<path> has the fields of <mount>/<path>."""

import os
import stat
from collections.abc import Sequence
from typing import override

from aspenfs import errors
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.environment import environment_file
from aspenfs.features.secrets.core.kv.unversioned import UnversionedEngine
from aspenfs.features.secrets.tree.engine_view import EngineView, NamePager, ViewContext, ViewStat
from aspenfs.features.secrets.tree.engines.kv import KvSecretsView, secret_of
from aspenfs.features.secrets.tree.readers import VersionFile
from aspenfs.features.secrets.tree.writers import OpenWriters
from aspenfs.vfs.tree import OpenFile


class EnvironmentView(EngineView):
    """Has the names, rights and audit records of a `KvSecretsView`, and another content."""

    def __init__(self, place: ViewContext) -> None:
        assert isinstance(place.engine, KvEngine | UnversionedEngine)
        self._versions = place.engine.versions
        self._secrets = KvSecretsView(
            place._replace(writers=OpenWriters(place.writers.new_event)), shows_fields=False
        )

    @override
    async def prepare(self, path: str, names: Sequence[str]) -> None:
        await self._secrets.prepare(path, names)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        return await self._secrets.names(authorizer, path)

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        view_stat = await self._secrets.find(authorizer, path)
        size = 0
        if stat.S_ISDIR(view_stat.mode):
            return view_stat
        stored = await self._versions.read(secret_of(path)) if view_stat.mode & stat.S_IRUSR else None
        if stored is not None and stored.value is not None:
            size = len(environment_file(stored.value.fields()))
        return view_stat._replace(mode=view_stat.mode & ~stat.S_IWUSR, size=size)

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            raise errors.AccessDenied("cannot write to an environment file: write to the secret instead")
        value, version = await self._secrets.read(authorizer, secret_of(path))
        return VersionFile(environment_file(value.fields()), version)

    @override
    async def read_again(self, authorizer: Authorizer, path: str, version: int) -> bytes:
        secret = secret_of(path)
        value, _ = await self._secrets.read(
            authorizer, secret, await self._secrets.version_parameter(secret, version)
        )
        return environment_file(value.fields())
