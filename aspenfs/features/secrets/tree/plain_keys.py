"""secrets/keys/: the keys of kv/ as files, with access controlled by policies."""

import os

from aspenfs import errors, limits
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.core.request import SecretsOperation
from aspenfs.features.secrets.core.router import Authorizer
from aspenfs.features.secrets.tree.engine_view import (
    DRAFT,
    VALUE_NAME,
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    directory,
    truncate_flags,
    value_file,
)
from aspenfs.vfs.buffer import Buffer, BufferedFile
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.processes import same_process
from aspenfs.vfs.tree import OpenFile


class PlainKeysView(EngineView):
    def __init__(self, place: ViewContext) -> None:
        assert isinstance(place.engine, PlainKeys)
        self.mount, self.keys = place.mount, place.engine
        self.writers: list[KeyWriter] = []  # open files, oldest first

    def _policy_path(self, path: str) -> str:
        return f"{self.mount}/{path}"

    async def find(self, who: Authorizer, path: str) -> ViewStat:
        below = self._policy_path(path)
        if not path or self.keys.names(path, limit=1):
            if path and not who.may_reach(below):
                raise errors.NotFound(path)
            return directory(listed=who.may(SecretsOperation.LIST, below.rstrip("/") + "/"))
        key = path.removesuffix(f"/{VALUE_NAME}")
        record = self.keys.get(key)
        reads = who.may(SecretsOperation.READ, self._policy_path(key))
        writes = who.may(SecretsOperation.UPDATE, self._policy_path(key))
        # The capability `create` alone shows a key while its creator has it open.
        is_open = any((writer.key, writer.uid) == (key, who.identity.uid) for writer in self.writers)
        if not is_open and (record is None or not (reads or writes)):
            raise errors.NotFound(path)
        return value_file(len(record.value) if record is not None else 0, 0, reads=reads, writes=writes)

    async def names(self, who: Authorizer, path: str) -> NamePager:
        below = f"{path}/" if path else ""
        who.require(SecretsOperation.LIST, self._policy_path(below))

        def listed(after: str, limit: int) -> tuple[list[str], str | None]:
            names = self.keys.names(path, after, limit)
            first = [VALUE_NAME] if not after and path and self.keys.get(path) is not None else []
            # A key that is also a directory is listed as the directory, which may be on a later page.
            shown = [
                name.rstrip("/")
                for name in names
                if name.endswith("/") or not self.keys.names(below + name, limit=1)
            ]
            return first + shown, names[-1] if len(names) == limit else None

        return listed

    async def open(self, who: Authorizer, path: str, flags: int) -> OpenFile:
        key, access = path.removesuffix(f"/{VALUE_NAME}"), flags & os.O_ACCMODE
        value = b""
        if access != os.O_RDONLY:
            await who.check(SecretsOperation.UPDATE, self._policy_path(key))
        if access != os.O_WRONLY or not flags & os.O_TRUNC:
            found = await who.request(SecretsOperation.READ, self._policy_path(key))
            value = SecretValue.of_fields(found.data or {}).content
        if access == os.O_RDONLY:
            return FrozenFile(value)
        return KeyWriter(self, who, key, b"" if flags & os.O_TRUNC else value)

    async def create(self, who: Authorizer, path: str, flags: int) -> OpenFile:
        """Creates an empty key at once and opens it. If the policies allow `create` but not `update`, it is
        stored on close.
        """
        key = path.removesuffix(f"/{VALUE_NAME}")
        exists, empty = self.keys.get(key) is not None, SecretValue(RAW, b"").fields()
        if exists and flags & os.O_EXCL:
            who.require(SecretsOperation.CREATE, self._policy_path(key))
            raise errors.AlreadyExists(path)
        if not exists and who.may(SecretsOperation.UPDATE, self._policy_path(key), empty):
            await self.write(who, key, b"")
        else:
            await who.check(
                SecretsOperation.UPDATE if exists else SecretsOperation.CREATE, self._policy_path(key)
            )
        return KeyWriter(self, who, key, b"")

    async def write(self, who: Authorizer, key: str, value: bytes) -> None:
        await who.request(SecretsOperation.UPDATE, self._policy_path(key), SecretValue(RAW, value).fields())

    async def remove(self, who: Authorizer, path: str) -> None:
        await who.request(SecretsOperation.DELETE, self._policy_path(path.removesuffix(f"/{VALUE_NAME}")))

    async def truncate(self, who: Authorizer, path: str, size: int) -> None:
        """Resizes the calling process's open file of this key, since ftruncate(2) arrives without a file
        handle.

        Without an open file, it writes the resized value at once, unless the size is right: the daemon's
        successor repeats the request after a crash.
        """
        key = path.removesuffix(f"/{VALUE_NAME}")
        for writer in reversed(self.writers):
            if writer.is_of(who, key):
                writer.resize(size)
                return
        file = await self.open(who, path, truncate_flags(who, self._policy_path(key), size))
        assert isinstance(file, KeyWriter)
        try:
            if (record := self.keys.get(key)) is not None and len(record.value) == size:
                file.discard()
            else:
                file.resize(size)
        finally:
            await file.release()


class KeyWriter(BufferedFile):
    """A key that is open for writing: its value is written when the program that opened it closes it."""

    def __init__(self, area: PlainKeysView, who: Authorizer, key: str, value: bytes) -> None:
        super().__init__(Buffer(value, limits.VALUE_BYTES_MAX))
        self._area, self._who = area, who
        self.key, self.uid = key, who.identity.uid
        self._emptied = not value  # not stored by `flush`: a shell closes a copy before it writes
        area.writers.append(self)

    def is_of(self, who: Authorizer, key: str) -> bool:
        own, other = self._who.identity, who.identity
        return (key, other.uid) == (self.key, self.uid) and same_process(other.pid or 0, own.pid or 0)

    async def store(self, content: bytes) -> None:
        self._emptied = False
        await self._area.write(self._who, self.key, content)

    def describe(self) -> str:
        return DRAFT

    def discard(self) -> None:
        """Makes `release` store nothing."""
        self._is_changed = self._emptied = False

    async def flush(self, thread: int = 0) -> None:
        if same_process(thread, self._who.identity.pid or 0):
            await self.commit()

    async def sync(self, data_only: bool) -> None:
        self._is_changed |= self._emptied
        await super().sync(data_only)

    async def release(self) -> None:
        self._area.writers.remove(self)
        self._is_changed |= self._emptied
        await self.commit()
