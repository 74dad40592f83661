"""secrets/keys/: the keys of kv/ as files, with access controlled by policies."""

import os
from itertools import islice

from aspenfs import errors, limits
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.core.request import ExactPath, SecretsOperation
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
from aspenfs.features.secrets.tree.key_names import (
    as_bytes,
    as_text,
    entries,
    is_directory,
    key_of,
    target_of,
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
        return ExactPath(f"{self.mount}/{path}")

    def _listing_path(self, prefix: bytes) -> str:
        """Returns the path whose `list` shows a directory. A piece of a long name counts as its parent."""
        return self._policy_path(as_text(prefix[: prefix.rfind(b"/") + 1]))

    async def find(self, who: Authorizer, path: str) -> ViewStat:
        raw, prefix = target_of(path)
        if prefix is not None and is_directory(self.keys, prefix):
            if path and not who.may_reach(self._listing_path(prefix)[:-1]):
                raise errors.NotFound(path)
            return directory(listed=who.may(SecretsOperation.LIST, self._listing_path(prefix)))
        if raw is None:
            raise errors.NotFound(path)
        key = as_text(raw)
        record = self.keys.get(key)
        reads = who.may(SecretsOperation.READ, self._policy_path(key))
        writes = who.may(SecretsOperation.UPDATE, self._policy_path(key))
        # The capability `create` alone shows a key while its creator has it open.
        is_open = any((writer.key, writer.uid) == (key, who.identity.uid) for writer in self.writers)
        if not is_open and (record is None or not (reads or writes)):
            raise errors.NotFound(path)
        return value_file(len(record.value) if record is not None else 0, 0, reads=reads, writes=writes)

    async def names(self, who: Authorizer, path: str) -> NamePager:
        key, prefix = target_of(path)
        if prefix is None:
            raise errors.NotADirectory(path)
        who.require(SecretsOperation.LIST, self._listing_path(prefix))

        def listed(position: str, limit: int) -> tuple[list[str], str | None]:
            page = list(islice(entries(self.keys, prefix, as_bytes(position)), limit + 1))
            following = as_text(page.pop()[0]) if len(page) > limit else None
            own = [VALUE_NAME] if not position and key and self.keys.get(as_text(key)) is not None else []
            return own + [as_text(name) for _, name in page], following

        return listed

    async def open(self, who: Authorizer, path: str, flags: int) -> OpenFile:
        key, access = key_of(path), flags & os.O_ACCMODE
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
        key = key_of(path)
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
        await who.request(SecretsOperation.DELETE, self._policy_path(key_of(path)))

    async def truncate(self, who: Authorizer, path: str, size: int) -> None:
        """Resizes the calling process's open file of this key, since ftruncate(2) arrives without a file
        handle.

        Without an open file, it writes the resized value at once, unless the size is right: the daemon's
        successor repeats the request after a crash.
        """
        key = key_of(path)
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
