"""secrets/keys/: the keys of kv/ as files, with access controlled by policies.

This view ignores the keys' owners and modes for its own decisions, but must not change who can read a key in
kv/. `core/key_modes.py` has the rules for that. A *path* is a file's name here, with its escapes;
`key_names.py` turns it into a key, a directory's prefix, or both.
"""

import os
import stat
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, override
from urllib.parse import quote, unquote_to_bytes

from aspenfs import errors, limits
from aspenfs.features.access.core.request import ExactPath, SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core import key_modes
from aspenfs.features.secrets.core.kv.directories import StoredDirectories
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue, Source
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.tree.empty_directories import stores_times
from aspenfs.features.secrets.tree.engine_view import (
    VALUE_NAME,
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    dated,
    fixed_names,
    folder,
    may_set_time,
    truncate_flags,
    value_file,
)
from aspenfs.features.secrets.tree.engines import key_folders
from aspenfs.features.secrets.tree.key_names import (
    as_bytes,
    as_text,
    entries,
    is_directory,
    key_of,
    target_of,
)
from aspenfs.features.secrets.tree.writers import SecretWriter, Writing, WrittenView, truncate
from aspenfs.state_machine.history.attribution import BY, PERMISSIONS_BY
from aspenfs.state_machine.history.endings import CONTINUES, DISPLACES, LEAVES
from aspenfs.state_machine.key_files.swap_files import SWAP, swap_mark
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import Attributes, Compare, Record, touch
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from aspenfs.vfs.tree import OpenFile

# The attributes of kv/ that only keep times, locks and history, so that a rename or link may drop them.
_PLAIN: Final = frozenset(
    {
        "mtime",
        "ctime",
        "atime",
        "origin",
        "opened",
        "lock",
        "writer",
        BY,
        PERMISSIONS_BY,
        CONTINUES,
        DISPLACES,
        LEAVES,
    }
)
_NOT_THE_CREATOR: Final = "only its creator can close a key here: change its mode in kv/ first"


class PlainKeysView(EngineView, WrittenView):
    def __init__(self, place: ViewContext, folders: key_folders.FolderModes) -> None:
        self._folders = folders
        # For each uid, the process that last renamed a key whose mode this view hides, and that key's old
        # name. The entry goes when that process stores the name again; `store` explains why.
        self._vacated: dict[int | None, tuple[int | None, str]] = {}
        assert isinstance(place.engine, PlainKeys)
        self.mount = place.mount
        self.keys = place.engine
        self._writers = place.writers
        self._directories = place.directories
        self._fence = place.fence
        self._moving_number = place.moving_number
        self._core = place.core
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
        """Whether mkdir(2) in this view has stored a directory."""
        with suppress(errors.NameTooLong):  # a key's path can be longer than a row's
            return self._stored.has(_row_path(path))
        return False

    def _stays(self, path: str) -> bool:
        return self._has_below(path) or self._is_stored(path)

    def _is_emptied(self, path: str) -> bool:
        """Whether a directory was made, or emptied by this mount, and no key has taken its name."""
        is_remembered = path in self._directories.shown or self._is_stored(path)
        if not is_remembered or self._has_below(path):
            return False
        key = target_of(path).key
        return key is None or self.keys.get(as_text(key)) is None

    def _emptied_in(self, path: str) -> list[str]:
        """Returns the names of the directories in `path` that have no key."""
        names = set(self._directories.below(path))
        if not path or self._is_stored(path):
            for quoted in self._stored.below(_row_path(path)):
                names.add(as_text(unquote_to_bytes(quoted[:-1])))  # without its final slash
        return [name for name in sorted(names) if self._is_emptied(f"{path}/{name}".lstrip("/"))]

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        raw, prefix = target_of(path)
        if prefix is not None and (is_directory(self.keys, prefix) or self._is_emptied(path)):
            if path and not authorizer.may_reach(self._listing_path(prefix)[:-1]):
                raise errors.NotFound(path)
            folder_stat = await self._folder_stat(authorizer, path, prefix)
            return folder_stat._replace(mode=folder_stat.mode | key_folders.shown_bits(self._folders, prefix))
        if raw is None:
            raise errors.NotFound(path)
        key = as_text(raw)
        record = self.keys.get(key)
        reads = authorizer.may(SecretsOperation.READ, self._policy_path(key))
        writes = authorizer.may(SecretsOperation.UPDATE, self._policy_path(key))
        # The capability `create` alone shows a key while its creator has it open.
        is_open = self._writers.of(self.mount, key, authorizer)
        is_visible = record is not None and (reads or writes)
        if not is_open and not is_visible:
            raise errors.NotFound(path)
        if record is None or not reads:
            return value_file(0, 0, reads=reads, writes=writes)
        time_ns = record.attributes.get("mtime")
        time_ns = time_ns if isinstance(time_ns, int) else record.mod_revision  # as in kv/
        file_stat = value_file(len(record.value), time_ns, reads=reads, writes=writes)
        return file_stat._replace(
            mode=file_stat.mode | self._shown_bits(raw, record), version=record.mod_revision
        )

    async def _folder_stat(self, authorizer: Authorizer, path: str, prefix: bytes) -> ViewStat:
        """Returns the attributes of a directory, with a time or a version that follows the names it shows."""
        listing = self._listing_path(prefix)
        found = folder(authorizer, listing, listing)
        if found.is_way:
            shown = set[str]()
            for name in authorizer.subject.acl.named_in(listing):
                with suppress(errors.NotFound, errors.NameTooLong):
                    await self.find(authorizer, f"{path}/{name}".lstrip("/"))
                    shown.add(name)
            return found._replace(version=hash(frozenset(shown)))
        if not found.mode & stat.S_IRUSR:
            return found
        if (times := self._folders.times(prefix)) is None:
            return found._replace(version=self._folders.version(prefix))
        # The empty directories in it are not in kv/, and have their own rows.
        own_times = self._stored.times(_row_path(path)) if not path or self._is_stored(path) else None
        return dated(found, own_times if own_times and own_times.ctime_ns > times.ctime_ns else times)

    @override
    async def touch(self, authorizer: Authorizer, path: str, mtime_ns: int) -> None:
        prefix = target_of(path).directory
        if prefix is None or self._core is None or not may_set_time(authorizer, self._listing_path(prefix)):
            return
        if await stores_times(self._core.store) and self._folders.times(prefix):
            with authorizer.record(SecretsOperation.UPDATE, self._listing_path(prefix)):
                await self._stored.commit_touch(touch(KEYS + prefix, mtime_ns))

    def _shown_bits(self, key: bytes, record: Record) -> int:
        """Returns the bits of a key's mode in kv/ that policies do not replace.

        An editor that saves a new file gives it the mode that it has seen here. If that were always 0600, a
        save would close the key to its readers in kv/. Below `aspen secrets guard` it has no such readers.
        """
        if self._folders.is_guarded(_directory_of(key)):
            return 0
        mode = key_modes.mode_of(record.attributes)
        if self._hides_mode(key, record):
            return key_modes.HAS_READERS if mode & 0o044 else 0
        return mode & 0o155  # the x bits, and r for the group and others

    def _hides_mode(self, key: bytes, record: Record) -> bool:
        """Whether a group or a directory in kv/ limits the readers of a key that was not created here.

        This view shows neither, so cp(1) would open a copy with that mode to the wrong users.
        """
        if key_modes.may_change(0, record):
            return False
        all_may_read = key_modes.mode_of(record.attributes) & 0o044 == 0o044
        return not (all_may_read and self._folders.is_public(_directory_of(key)))

    @override
    async def value_name(self, path: str) -> str:
        return key_of(path)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        key, prefix = target_of(path)
        if prefix is None:
            raise errors.NotADirectory(path)
        listing = self._listing_path(prefix)
        if folder(authorizer, listing, listing).is_way:  # the caller sees only the names in its own rules
            return fixed_names(
                authorizer.subject.acl.named_in(listing)
            )  # `find` leaves out those that are missing
        authorizer.require(SecretsOperation.LIST, listing)

        def listed(position: str, limit: int) -> tuple[list[str], str | None]:
            page = list(islice(entries(self.keys, prefix, as_bytes(position)), limit + 1))
            following = as_text(page.pop()[0]) if len(page) > limit else None
            extra_names = []
            if not position:  # the first page also has the names that are no keys below the prefix
                if key and self.keys.get(as_text(key)) is not None:
                    extra_names.append(VALUE_NAME)
                extra_names += self._emptied_in(path)
            return extra_names + [as_text(name) for _, name in page], following

        return listed

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        key = key_of(path)
        access = flags & os.O_ACCMODE
        if (draft := await self._writers.draft_for(self, self.mount, key, authorizer, flags)) is not None:
            await authorizer.check(SecretsOperation.READ, self._policy_path(key))
            return FrozenFile(draft)
        value = b""
        seen = await self.newest(key)
        if access != os.O_RDONLY:
            await authorizer.check(SecretsOperation.UPDATE, self._policy_path(key))
        if (
            access == os.O_WRONLY
            and self._writers.of(self.mount, key, authorizer)
            and self.keys.get(key) is None
        ):
            return await self._writer(authorizer, key, flags, None)  # its creator has not stored it yet
        if access != os.O_WRONLY or not flags & os.O_TRUNC:
            value = await self.content(authorizer, key)
        if access == os.O_RDONLY:
            return FrozenFile(value)
        return await self._writer(authorizer, key, flags, None if flags & os.O_TRUNC else value, seen)

    async def _writer(
        self,
        authorizer: Authorizer,
        key: str,
        flags: int,
        value: bytes | None,
        seen: int = 0,
        mode: int | None = None,
    ) -> SecretWriter:
        """Returns an open file that begins with the `value` of revision `seen`, or that empties the key."""
        writing = Writing(
            self.mount, key, authorizer.identity.uid, authorizer.identity.pid or 0, limits.VALUE_BYTES_MAX
        )
        newest = await self.newest(key)
        if value is None:
            writing = writing._replace(emptied_at=newest, is_new=not newest)
        else:
            writing = writing._replace(seen=seen)
        writer = SecretWriter(self._writers, writing, value or b"")
        # If the key is deleted elsewhere before this file is stored, it returns with its present mode.
        record = self.keys.get(key)
        writer.mode = mode if record is None else key_modes.mode_of(record.attributes)
        return writer.join(flags, newest)

    @override
    async def create(
        self, authorizer: Authorizer, path: str, flags: int, mode: int = key_modes.DEFAULT_MODE
    ) -> OpenFile:
        """Opens a new key, which is stored when the file is closed.

        With O_EXCL or without O_TRUNC, an empty key is stored at once, as in kv/. That needs `update` too, or
        the file could not be written afterwards.
        """
        retry = Retry()
        while retry.attempt():
            with suppress(errors.NotFound):  # it was made since the lookup, and is gone again
                return await self._create(authorizer, path, flags, mode)

    async def _create(self, authorizer: Authorizer, path: str, flags: int, mode: int) -> OpenFile:
        key = key_of(path)
        exists = self.keys.get(key) is not None
        empty = SecretValue(RAW, b"").fields()
        if exists and flags & os.O_EXCL:
            authorizer.require(SecretsOperation.CREATE, self._policy_path(key))
            raise errors.AlreadyExists(path)
        if exists and not flags & os.O_TRUNC:  # it was made since the lookup
            return await self.open(authorizer, path, flags)
        is_deferred = flags & (os.O_TRUNC | os.O_EXCL) == os.O_TRUNC
        if not (exists or is_deferred) and authorizer.may(
            SecretsOperation.UPDATE, self._policy_path(key), empty
        ):
            try:
                seen = await self.store(
                    authorizer, key, b"", 0, new=key_modes.created_by(authorizer.identity.uid, mode)
                )
            except errors.Conflict:  # another host was first
                if flags & os.O_EXCL:
                    raise errors.AlreadyExists(path) from None
                return await self.open(authorizer, path, flags)
            return await self._writer(authorizer, key, flags, b"", seen, mode)
        await authorizer.check(
            SecretsOperation.UPDATE if exists else SecretsOperation.CREATE, self._policy_path(key)
        )
        return await self._writer(authorizer, key, flags, None, mode=mode)

    async def chmod(self, authorizer: Authorizer, path: str, mode: int) -> None:
        """Sets the mode of a key or directory that this user has created, or is creating.

        Any other keeps its own. Raises NotPermitted if that would leave it more open in kv/ than `mode`.
        """
        raw, prefix = target_of(path)
        if prefix is not None and (self._has_below(path) or self._is_emptied(path)):
            has_made_it = await self._has_made(authorizer, path)
            return await key_folders.set_mode(
                self._folders, authorizer, prefix, mode, has_made_it=has_made_it
            )
        if raw is None:
            return
        key = as_text(raw)
        async with self._writers.changing(self.mount, key):
            for writer in self._writers.of(self.mount, key, authorizer):
                writer.mode = mode
            retry = Retry()
            while retry.attempt():
                with suppress(errors.Conflict):
                    return await self._store_mode(authorizer, key, mode & key_modes.ALLOWED_BITS)

    async def _has_made(self, authorizer: Authorizer, path: str) -> bool:
        """Whether this user has made a directory by mkdir(2) here. Root counts as the maker of all those."""
        if not self._is_stored(path):
            return False
        return authorizer.identity.uid == 0 or await self._stored.is_made_by(
            _row_path(path), authorizer.identity
        )

    def _stays_more_open(self, uid: int | None, key: str, record: Record, mode: int) -> bool:
        """Whether a key has readers in kv/ that `mode` would shut out, and this user cannot change that."""
        if key_modes.may_change(uid, record) or self._folders.is_guarded(_directory_of(as_bytes(key))):
            return False
        repeats_shown_mode = mode & key_modes.HAS_READERS and self._hides_mode(as_bytes(key), record)
        return not repeats_shown_mode and key_modes.closes(mode, key_modes.mode_of(record.attributes))

    async def _store_mode(self, authorizer: Authorizer, key: str, mode: int) -> None:
        record = self.keys.get(key)
        if record is None:
            return
        if self._stays_more_open(authorizer.identity.uid, key, record, mode):
            refusal = errors.NotPermitted(_NOT_THE_CREATOR)
            # `cp -p` has written the private content by now, and its close would publish it.
            for writer in self._writers.of(self.mount, key, authorizer):
                writer.buffer.refuse(refusal)
            raise refusal
        if not key_modes.may_change(authorizer.identity.uid, record):
            return
        before = key_modes.mode_of(record.attributes)
        if record.value and not self.may_read(authorizer, key):
            mode &= before  # or this user could read in kv/ what somebody else has written since
        if mode == before:
            return
        self.check_write(authorizer, key)
        with authorizer.record(SecretsOperation.UPDATE, self._policy_path(key)):
            revision = await self.keys.set_mode(key, mode, record.mod_revision)
        for writer in self._writers.at(self.mount, key):
            writer.note_same_value(record.mod_revision, revision)

    def _of_open_file(self, authorizer: Authorizer, key: str) -> Attributes:
        """Returns the attributes with which this user's open file would create a key."""
        for writer in self._writers.of(self.mount, key, authorizer):
            if writer.mode is not None:
                return key_modes.created_by(authorizer.identity.uid, writer.mode)
        return {}

    @override
    async def newest(self, key: str) -> int:
        record = self.keys.get(key)
        return 0 if record is None else record.mod_revision

    @override
    async def exists(self, key: str) -> bool:
        return self.keys.get(key) is not None

    @override
    def may_read(self, authorizer: Authorizer, name: str) -> bool:
        return authorizer.may(SecretsOperation.READ, self._policy_path(name))

    @override
    async def content(self, authorizer: Authorizer, name: str) -> bytes:
        response = await authorizer.request(SecretsOperation.READ, self._policy_path(name))
        return SecretValue.of_fields(response.data or {}).content

    @override
    async def store(
        self,
        authorizer: Authorizer,
        name: str,
        content: bytes,
        seen: int | None,
        *,
        sends_cas: bool = True,
        keeps_content: bool = False,
        source: Source | None = None,
        new: Attributes | None = None,
    ) -> int:
        """Writes a key, and returns its revision. With `source`, it is a rename from that key.

        A key that does not exist gets the attributes `new`, by default those of the user's open file.
        `keeps_content` needs no check, since a deleted key no longer has the revision `seen`.
        """
        if new is None:
            new = self._of_open_file(authorizer, name)
        # Vim and `sed -i.bak` rename a key to its backup, and make it anew with the 0600 that they have seen.
        # That would lock its readers out, so the new key gets no mode. The old one had none either, or
        # `_carried` would have refused the rename.
        is_saved_anew = self._vacated.get(authorizer.identity.uid) == (authorizer.identity.pid, name)
        if is_saved_anew:
            new = {}

        def attributes(replaced: Record | None) -> Attributes:
            if replaced is None:
                return {**new, **swap_mark(as_bytes(name))}
            if source is not None:
                if self._stays_more_open(authorizer.identity.uid, name, replaced, key_modes.mode_of(new)):
                    raise errors.NotPermitted(_NOT_THE_CREATOR)
                return key_modes.after_rename(authorizer.identity.uid, new, replaced)
            # Unlike a request of the API, the editor's own write leaves its swap file marked.
            return swap_mark(as_bytes(name)) if SWAP in replaced.attributes else {}

        fields = SecretValue(RAW, content).fields()
        fence = self._fence(f"{self.mount}/{name}")
        unlocked = list[Compare]()  # they fail a rename that moves no lock number, if a lock comes first
        if source is not None and self._moving_number is not None:
            fields.lock_number, unlocked = await self._moving_number(f"{self.mount}/{source.path}")

        async def compares() -> list[Compare]:
            return [*await fence(), *unlocked]

        fields.attributes = attributes
        fields.only_at(seen, source, compares)
        response = await authorizer.request(SecretsOperation.UPDATE, self._policy_path(name), fields)
        if is_saved_anew:
            self._vacated.pop(authorizer.identity.uid, None)
        self._directories.note_stored(name)
        return response.version

    @override
    def check_write(self, authorizer: Authorizer, name: str) -> None:
        if not authorizer.may(SecretsOperation.CREATE, self._policy_path(name)):
            authorizer.require(SecretsOperation.UPDATE, self._policy_path(name))

    def expect_departure(self, uid: int, path: str) -> None:
        key, prefix = target_of(path)
        if (leaving := key or prefix) is not None:
            self.keys.expect_departure(uid, leaving)

    @override
    async def remove(self, authorizer: Authorizer, path: str) -> None:
        async with self._writers.changing(self.mount, key_of(path)):
            if authorizer.may(SecretsOperation.DELETE, self._policy_path(key_of(path))):
                await self.keys.mark_departure(authorizer.identity.uid, key_of(path))
            await self._writers.unlink(self.mount, key_of(path), authorizer, self._policy_path(key_of(path)))
            self._directories.note_deleted(path, self._stays)

    @override
    async def make_directory(
        self, authorizer: Authorizer, path: str, mode: int = key_modes.DIRECTORY_MODE
    ) -> None:
        """Makes a directory. It is stored like those of secrets, so kv/ shows it only while it has a key, or
        if `mode` closes it.
        """
        if (prefix := target_of(path).directory) is None:
            raise errors.InvalidArgument(f"{path} can only be a key, not a directory")
        policy_path = self._listing_path(prefix)[:-1]
        if not authorizer.may_create_below(policy_path):
            authorizer.require(SecretsOperation.CREATE, ExactPath(policy_path))
        with authorizer.record(SecretsOperation.CREATE, self._listing_path(prefix)):
            if self._stays(path) or await self.exists(as_text(prefix[:-1])):
                raise errors.AlreadyExists(path)
            await key_folders.set_mode(self._folders, authorizer, prefix, mode, has_made_it=True)
            if self._core is None:
                return self._directories.make(path)
            await self._stored.make(_row_path(path), authorizer.identity)

    @override
    async def remove_directory(self, authorizer: Authorizer, path: str) -> None:
        prefix = target_of(path).directory or b""
        listing = self._listing_path(prefix)
        authorizer.require(SecretsOperation.DELETE, listing)
        if self._has_below(path) or self._emptied_in(path):
            raise errors.DirectoryNotEmpty(path)
        await key_folders.remove_marker(self._folders, prefix)
        if self._is_stored(path):
            with authorizer.record(SecretsOperation.DELETE, listing):
                await self._stored.remove(_row_path(path))
            self._directories.note_deleted(path, self._stays)
        self._directories.shown.pop(path, None)

    @override
    async def link(self, authorizer: Authorizer, path: str, new_path: str) -> None:
        key = key_of(path)
        target = key_of(new_path)
        async with self._writers.adding(self, self.mount, target, authorizer) as seen:
            carried = self._carried(authorizer, key)
            await self.store(authorizer, target, await self.content(authorizer, key), seen, new=carried)

    def _carried(self, authorizer: Authorizer, key: str) -> Attributes:
        """Returns the attributes for another name of a key. Raises NotSupported if it would lose any."""
        record = self.keys.get(key)
        if record is None:
            return self._of_open_file(authorizer, key)
        carried = key_modes.carried(record)
        lost_attributes = record.attributes.keys() - _PLAIN - {SWAP, *carried}
        if record.lease or lost_attributes:
            raise errors.NotSupported(
                "the key would lose its owner, mode or lease: rename or link it in kv/ instead"
            )
        return carried

    @override
    async def rename(self, authorizer: Authorizer, path: str, new_path: str, flags: int) -> None:
        """Moves the value in one transaction. An existing target keeps its owner, and gets no wider mode."""
        if flags & ~RENAME_NOREPLACE:
            raise errors.InvalidArgument("renameat2(2) with these flags is not supported")
        if self._is_emptied(path) or self._has_below(path) or self._has_below(new_path):
            self.check_write(authorizer, key_of(new_path))  # or the error would confirm a guessed name
            raise errors.NotSupported("directories of keys must be renamed in kv/")
        key = key_of(path)
        target = key_of(new_path)
        authorizer.require(SecretsOperation.DELETE, self._policy_path(key))
        if key == target:
            return
        async with self._writers.changing(self.mount, key, target):
            record = self.keys.get(key)
            revision = await self.newest(key)
            value = b""
            carried = self._carried(authorizer, key)
            # A file that its creator renames before it is stored gives an empty target.
            is_new = record is None and self._writers.is_creating(self.mount, key, authorizer)
            creator = authorizer if is_new else None
            if not is_new:
                value = await self.content(authorizer, key)
            seen = await self.absent_since(target) if flags else None
            with authorizer.record(SecretsOperation.DELETE, self._policy_path(key)):
                new_revision = await self.store(
                    authorizer, target, value, seen, source=Source(key, revision), new=carried
                )
            if record is not None and self._hides_mode(as_bytes(key), record):
                self._vacated[authorizer.identity.uid] = (authorizer.identity.pid, key)
            self._directories.note_deleted(path, self._stays)
            await self._writers.renamed(self.mount, (key, revision), (target, new_revision), creator)

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        key = key_of(path)
        stored_size = None if (record := self.keys.get(key)) is None else len(record.value)
        opening = partial(
            self.open, authorizer, path, truncate_flags(authorizer, self._policy_path(key), size)
        )
        await truncate(
            self, authorizer, self._writers.of(self.mount, key, authorizer), opening, size, stored_size
        )


def _directory_of(key: bytes) -> bytes:
    return key[: key.rfind(b"/") + 1]


def _row_path(path: str) -> str:
    """Returns the path under which a directory is stored. A row's name is text, and a key's any bytes."""
    return quote(as_bytes(path))
