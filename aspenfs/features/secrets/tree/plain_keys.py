"""secrets/keys/: the keys of kv/ as files, with access controlled by policies."""

import os
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from aspenfs import errors, limits
from aspenfs.access.core.request import ExactPath, SecretsOperation
from aspenfs.access.core.router import Authorizer
from aspenfs.features.secrets.core.kv.directories import StoredDirectories
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue, Source
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.tree.empty_directories import stores_directories
from aspenfs.features.secrets.tree.engine_view import (
    VALUE_NAME,
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    fixed_names,
    folder,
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
from aspenfs.features.secrets.tree.writers import SecretWriter, Writing, WrittenView, truncate
from aspenfs.state_machine.endings import CONTINUES, DISPLACES, LEAVES
from aspenfs.state_machine.types import Compare
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from aspenfs.vfs.tree import OpenFile

# The attributes of kv/ that only keep times, locks and history.
_PLAIN: Final = frozenset(
    {"mtime", "ctime", "atime", "origin", "opened", "lock", "writer", CONTINUES, DISPLACES, LEAVES}
)


class PlainKeysView(EngineView, WrittenView):
    def __init__(self, place: ViewContext) -> None:
        assert isinstance(place.engine, PlainKeys)
        self.mount, self.keys = place.mount, place.engine
        self._writers, self._directories, self._fence = place.writers, place.directories, place.fence
        self._moving_number, self._core = place.moving_number, place.core
        self._stored = StoredDirectories(place.storage)

    def _policy_path(self, path: str) -> str:
        return ExactPath(f"{self.mount}/{path}")

    def _listing_path(self, prefix: bytes) -> str:
        """Returns the path whose `list` shows a directory. A piece of a long name counts as its parent."""
        return self._policy_path(as_text(prefix[: prefix.rfind(b"/") + 1]))

    def _has_below(self, path: str) -> bool:
        prefix = target_of(path).directory
        return prefix is not None and is_directory(self.keys, prefix)

    def _is_stored(self, path: str) -> bool:
        with suppress(errors.NameTooLong):  # a key's path can be longer than a row's
            return self._stored.has(_row_path(path))
        return False

    def _stays(self, path: str) -> bool:
        return self._has_below(path) or self._is_stored(path)

    def _is_emptied(self, path: str) -> bool:
        """Whether a directory was made, or emptied by this mount, and no key has taken its name."""
        if not (path in self._directories.shown or self._is_stored(path)) or self._has_below(path):
            return False
        key = target_of(path).key
        return key is None or self.keys.get(as_text(key)) is None

    def _emptied_in(self, path: str) -> list[str]:
        stored = self._stored.below(_row_path(path)) if not path or self._is_stored(path) else ()
        names = {*self._directories.below(path), *(as_text(unquote_to_bytes(name[:-1])) for name in stored)}
        return [name for name in sorted(names) if self._is_emptied(f"{path}/{name}".lstrip("/"))]

    async def find(self, who: Authorizer, path: str) -> ViewStat:
        raw, prefix = target_of(path)
        if prefix is not None and (is_directory(self.keys, prefix) or self._is_emptied(path)):
            if path and not who.may_reach(self._listing_path(prefix)[:-1]):
                raise errors.NotFound(path)
            return folder(who, self._listing_path(prefix), self._listing_path(prefix))
        if raw is None:
            raise errors.NotFound(path)
        key = as_text(raw)
        record = self.keys.get(key)
        reads = who.may(SecretsOperation.READ, self._policy_path(key))
        writes = who.may(SecretsOperation.UPDATE, self._policy_path(key))
        # The capability `create` alone shows a key while its creator has it open.
        is_open = self._writers.of(self.mount, key, who)
        if not is_open and (record is None or not (reads or writes)):
            raise errors.NotFound(path)
        if record is None or not reads:
            return value_file(0, 0, reads=reads, writes=writes)
        time_ns = record.attributes.get("mtime")
        time_ns = time_ns if isinstance(time_ns, int) else record.mod_revision  # as in kv/
        found = value_file(len(record.value), time_ns, reads=reads, writes=writes)
        return found._replace(version=record.mod_revision)

    async def value_name(self, path: str) -> str:
        return key_of(path)

    async def names(self, who: Authorizer, path: str) -> NamePager:
        key, prefix = target_of(path)
        if prefix is None:
            raise errors.NotADirectory(path)
        if folder(who, listing := self._listing_path(prefix), listing).is_way:
            return fixed_names(who.subject.acl.named_in(listing))  # `find` leaves out those that are missing
        who.require(SecretsOperation.LIST, listing)

        def listed(position: str, limit: int) -> tuple[list[str], str | None]:
            page = list(islice(entries(self.keys, prefix, as_bytes(position)), limit + 1))
            following = as_text(page.pop()[0]) if len(page) > limit else None
            own = [VALUE_NAME] if not position and key and self.keys.get(as_text(key)) is not None else []
            own += [] if position else self._emptied_in(path)
            return own + [as_text(name) for _, name in page], following

        return listed

    async def open(self, who: Authorizer, path: str, flags: int) -> OpenFile:
        key, access = key_of(path), flags & os.O_ACCMODE
        if (draft := await self._writers.draft_for(self, self.mount, key, who, flags)) is not None:
            await who.check(SecretsOperation.READ, self._policy_path(key))
            return FrozenFile(draft)
        value, seen = b"", await self.newest(key)
        if access != os.O_RDONLY:
            await who.check(SecretsOperation.UPDATE, self._policy_path(key))
        if access == os.O_WRONLY and self._writers.of(self.mount, key, who) and self.keys.get(key) is None:
            return await self._writer(who, key, flags, None)  # its creator has not stored it yet
        if access != os.O_WRONLY or not flags & os.O_TRUNC:
            value = await self.content(who, key)
        if access == os.O_RDONLY:
            return FrozenFile(value)
        return await self._writer(who, key, flags, None if flags & os.O_TRUNC else value, seen)

    async def _writer(
        self, who: Authorizer, key: str, flags: int, value: bytes | None, seen: int = 0
    ) -> SecretWriter:
        """Returns an open file that begins with the `value` of revision `seen`, or that empties the key."""
        writing = Writing(self.mount, key, who.identity.uid, who.identity.pid or 0, limits.VALUE_BYTES_MAX)
        newest = await self.newest(key)
        writing = (
            writing._replace(emptied_at=newest, is_new=not newest)
            if value is None
            else writing._replace(seen=seen)
        )
        return SecretWriter(self._writers, writing, value or b"").join(flags, newest)

    async def create(self, who: Authorizer, path: str, flags: int) -> OpenFile:
        """Opens a new key, which is stored on close. As in kv/, it is created at once with O_EXCL or without
        O_TRUNC, if the policies allow `update` too.
        """
        key = key_of(path)
        exists, empty = self.keys.get(key) is not None, SecretValue(RAW, b"").fields()
        if exists and flags & os.O_EXCL:
            who.require(SecretsOperation.CREATE, self._policy_path(key))
            raise errors.AlreadyExists(path)
        if exists and not flags & os.O_TRUNC:  # it was made since the lookup
            return await self.open(who, path, flags)
        is_deferred = flags & (os.O_TRUNC | os.O_EXCL) == os.O_TRUNC
        if not (exists or is_deferred) and who.may(SecretsOperation.UPDATE, self._policy_path(key), empty):
            try:
                seen = await self.store(who, key, b"", 0)
            except errors.Conflict:  # another host was first
                if flags & os.O_EXCL:
                    raise errors.AlreadyExists(path) from None
                return await self.open(who, path, flags)
            return await self._writer(who, key, flags, b"", seen)
        await who.check(
            SecretsOperation.UPDATE if exists else SecretsOperation.CREATE, self._policy_path(key)
        )
        return await self._writer(who, key, flags, None)

    async def newest(self, key: str) -> int:
        record = self.keys.get(key)
        return 0 if record is None else record.mod_revision

    async def exists(self, key: str) -> bool:
        return self.keys.get(key) is not None

    def may_read(self, who: Authorizer, name: str) -> bool:
        return who.may(SecretsOperation.READ, self._policy_path(name))

    async def content(self, who: Authorizer, name: str) -> bytes:
        found = await who.request(SecretsOperation.READ, self._policy_path(name))
        return SecretValue.of_fields(found.data or {}).content

    async def store(
        self,
        who: Authorizer,
        name: str,
        content: bytes,
        seen: int | None,
        *,
        sends_cas: bool = True,
        source: Source | None = None,
    ) -> int:
        fields, fence = SecretValue(RAW, content).fields(), self._fence(f"{self.mount}/{name}")
        unlocked = list[Compare]()
        if source is not None and self._moving_number is not None:
            fields.lock_number, unlocked = await self._moving_number(f"{self.mount}/{source[0]}")

        async def compares() -> list[Compare]:
            return [*await fence(), *unlocked]

        fields.only_at(seen, source, compares)
        response = await who.request(SecretsOperation.UPDATE, self._policy_path(name), fields)
        self._directories.note_stored(name)
        return response.version

    def check_write(self, who: Authorizer, name: str) -> None:
        if not who.may(SecretsOperation.CREATE, self._policy_path(name)):
            who.require(SecretsOperation.UPDATE, self._policy_path(name))

    def expect_departure(self, uid: int, path: str) -> None:
        key, prefix = target_of(path)
        if (leaving := key or prefix) is not None:
            self.keys.expect_departure(uid, leaving)

    async def remove(self, who: Authorizer, path: str) -> None:
        async with self._writers.changing(self.mount, key_of(path)):
            if who.may(SecretsOperation.DELETE, self._policy_path(key_of(path))):
                await self.keys.mark_departure(who.identity.uid, key_of(path))
            await who.request(SecretsOperation.DELETE, self._policy_path(key_of(path)))
            self._directories.note_deleted(path, self._stays)
            self._writers.removed(self.mount, key_of(path))

    async def make_directory(self, who: Authorizer, path: str) -> None:
        """It is stored like those of secrets, so kv/ shows it only while it has a key."""
        if (prefix := target_of(path).directory) is None:
            raise errors.InvalidArgument(f"{path} can only be a key")
        if not who.may_create_below(above := self._listing_path(prefix)[:-1]):
            who.require(SecretsOperation.CREATE, ExactPath(above))
        with who.record(SecretsOperation.CREATE, self._listing_path(prefix)):
            if self._core is None or not await stores_directories(self._core.store):
                return self._directories.make(path)
            if self._stays(path) or await self.exists(as_text(prefix[:-1])):
                raise errors.AlreadyExists(path)
            await self._stored.make(_row_path(path), who.identity)

    async def remove_directory(self, who: Authorizer, path: str) -> None:
        listing = self._listing_path(target_of(path).directory or b"")
        who.require(SecretsOperation.DELETE, listing)
        if self._has_below(path) or self._emptied_in(path):
            raise errors.DirectoryNotEmpty(path)
        if self._is_stored(path):
            with who.record(SecretsOperation.DELETE, listing):
                await self._stored.remove(_row_path(path))
            self._directories.note_deleted(path, self._stays)
        self._directories.shown.pop(path, None)

    async def link(self, who: Authorizer, path: str, new_path: str) -> None:
        key, target = key_of(path), key_of(new_path)
        async with self._writers.adding(self, self.mount, target, who) as seen:
            self._check_plain(key)
            await self.store(who, target, await self.content(who, key), seen)

    def _check_plain(self, key: str) -> None:
        """Refuses another name for a key whose mode may keep it from the users of kv/."""
        record = self.keys.get(key)
        if record is not None and (record.lease or record.attributes.keys() - _PLAIN):
            raise errors.NotSupported(
                "this key would lose its owner, mode or lease: rename or link it in kv/"
            )

    async def rename(self, who: Authorizer, path: str, new_path: str, flags: int) -> None:
        """Moves the value in one transaction. The target keeps its owner and mode."""
        if flags & ~RENAME_NOREPLACE:
            raise errors.InvalidArgument("flags of renameat2(2)")
        if self._is_emptied(path) or self._has_below(path) or self._has_below(new_path):
            self.check_write(who, key_of(new_path))  # or the error would confirm a guessed name
            raise errors.NotSupported("directories of keys are renamed in kv/")
        key, target = key_of(path), key_of(new_path)
        who.require(SecretsOperation.DELETE, self._policy_path(key))
        if key == target:
            return
        async with self._writers.changing(self.mount, key, target):
            record, revision, value = self.keys.get(key), await self.newest(key), b""
            self._check_plain(key)
            creator = who if record is None and self._writers.is_creating(self.mount, key, who) else None
            if creator is None:
                value = await self.content(who, key)
            seen = await self.absent_since(target) if flags else None
            with who.record(SecretsOperation.DELETE, self._policy_path(key)):
                new_revision = await self.store(who, target, value, seen, source=(key, revision))
            self._directories.note_deleted(path, self._stays)
            await self._writers.renamed(self.mount, (key, revision), (target, new_revision), creator)

    async def truncate(self, who: Authorizer, path: str, size: int) -> None:
        key = key_of(path)
        stored_size = None if (record := self.keys.get(key)) is None else len(record.value)
        opening = partial(self.open, who, path, truncate_flags(who, self._policy_path(key), size))
        await truncate(self, who, self._writers.of(self.mount, key, who), opening, size, stored_size)


def _row_path(path: str) -> str:
    """Returns the path under which a directory is stored. A row's name is text, and a key's any bytes."""
    return quote(as_bytes(path))
