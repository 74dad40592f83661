"""KV secrets as files: reading returns the newest version, and writing creates a new one.

Values are read, written and deleted through `AccessCore`, which authorizes and audits them like any client's
requests. Names and attributes come directly from the engine's rows, filtered by the policies. To follow a
`cat`, begin at `KvSecretsView.open`.

A *stamp* identifies one version of a secret, also across a removal (`SecretMetadata.stamp`). `seen` is the
stamp that a write expects to replace, and `emptied_at` the stamp that was the newest when an open file was
truncated or created. A *draft* is the content of an open file that is not stored yet (`writers.py`).

A path is a directory for one of three reasons:

- It is *implied*: secrets lie below it (`core/kv/folders.py`).
- It is *stored*: mkdir(2) has written a row for it (`core/kv/directories.py`).
- It is *local*: it is empty, and only this mount remembers it (`empty_directories.py`).
"""

import logging
import os
import stat
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, override

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.request import NO_DATA, SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.access.core.storage import VALUE_BYTES_MAX
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.rows import METADATA, SecretValue, Source, UnlinkFields
from aspenfs.features.secrets.core.kv.unversioned import UnversionedEngine
from aspenfs.features.secrets.tree.empty_directories import stores_times
from aspenfs.features.secrets.tree.engine_view import (
    VALUE_NAME,
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    dated,
    directory,
    fixed_names,
    folder,
    may_set_time,
    truncate_flags,
    value_file,
)
from aspenfs.features.secrets.tree.engines.kv_fields import FieldSizes, field_file
from aspenfs.features.secrets.tree.engines.lost_fields import LostFields
from aspenfs.features.secrets.tree.key_names import as_bytes
from aspenfs.features.secrets.tree.locks import number_of
from aspenfs.features.secrets.tree.readers import Repetition, VersionFile
from aspenfs.features.secrets.tree.writers import SecretWriter, Writing, WrittenView, truncate
from aspenfs.formats.text import shell_word
from aspenfs.lru import Lru
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.values.shared import SMALL_BYTES

log = logging.getLogger(__name__)

FIELDS_END: Final = ".d"  # a.d/user is the field `user` of the secret `a`
_NAMES_A_STEP: Final = 256  # of a listing; each takes a seek
_MOVES_MAX: Final = 16  # folders that mv(1) may be copying at once
_COPIES_MAX: Final = 100_000  # secrets that it has copied, and not yet removed
SECRET_BYTES_MAX: Final = VALUE_BYTES_MAX - 1


class _FieldPath(NamedTuple):
    """What a path such as a.d/user stands for."""

    secret: str
    name: str  # of the field, or "" for the directory a.d itself
    sizes: Mapping[str, int]  # of all fields of the secret, by name


class _Move(NamedTuple):
    """A folder or a secret that mv(1) is copying from the path `old` in `origin` to the path `new`."""

    origin: KvSecretsView
    old: str
    new: str


class _Copy(NamedTuple):
    """A secret that mv(1) has copied into `destination`, and not yet removed."""

    original: Source
    destination: KvSecretsView
    copy: Source
    api_path: str  # of the copy


class KvSecretsView(EngineView, WrittenView):
    """Shows one KV mount, of version 1 or 2, as a directory tree with a file for each secret."""

    def __init__(self, place: ViewContext, *, shows_fields: bool = True) -> None:
        assert isinstance(place.engine, KvEngine | UnversionedEngine)
        self._mount = place.mount
        self._versions = place.engine.versions
        self._implied_directories = place.engine.folders
        self._has_below = place.engine.folders.has_below
        self._is_versioned = isinstance(place.engine, KvEngine)
        self._stored_directories = self._versions.directories
        self._local_directories = place.directories
        self._writers = place.writers
        self._shows_fields = shows_fields
        # Gives the compares that fail a write to a path once the writer has lost its lock (`locks.py`).
        self._lock_compares_for = place.fence
        self._core = place.core
        self._field_sizes = FieldSizes(self._versions)
        self._lost_fields = LostFields(self._mount, self._versions)
        # mv(1) moves a folder, and anything to another engine, by copying each secret and removing the
        # original. `expect_move` notes the paths, `store` notes each copy, and `_delete` turns the removal
        # into a rename.
        self._moves = deque[_Move](maxlen=_MOVES_MAX)  # into this engine
        self._copies: Lru[str, _Copy] = Lru(_COPIES_MAX)  # of this engine's secrets, by old path

    def _data_path(self, secret: str) -> str:
        """Returns the API path of a secret, which is the path that policies name."""
        return f"{self._mount}/data/{secret}" if self._is_versioned else f"{self._mount}/{secret}"

    def _list_path(self, path: str) -> str:
        """Returns the API path that lists a directory."""
        top = f"{self._mount}/metadata" if self._is_versioned else self._mount
        return f"{top}/{path}".rstrip("/") + "/"

    # --- requests ---

    async def read(self, authorizer: Authorizer, secret: str, version: int = 0) -> tuple[SecretValue, int]:
        """Returns the value and the number of a version, by default the newest. Raises NotFound if it is
        missing or deleted.
        """
        data = {"version": version} if version else NO_DATA
        response = await authorizer.request(SecretsOperation.READ, self._data_path(secret), data)
        assert response.data is not None
        fields = response.data["data"] if self._is_versioned else response.data
        if fields is None:
            raise errors.NotFound(secret)
        return SecretValue.of_fields(fields), response.version

    async def write(
        self,
        authorizer: Authorizer,
        secret: str,
        value: SecretValue,
        seen: int | None,
        *,
        sends_cas: bool = True,
        source: Source | None = None,
        keeps_content: bool = False,
    ) -> int:
        """Writes a new version and returns its stamp. Raises Conflict unless `seen` is None or the newest."""
        fields = value.fields().only_at(seen, source, self._lock_compares_for(f"{self._mount}/{secret}"))
        fields.keeps_content = keeps_content
        fields.may_read = partial(self.may_read, authorizer, secret)
        options = {}
        if sends_cas and seen is not None:
            options["options"] = {"cas": await self._number(secret)}
        data = {"data": fields, **options} if self._is_versioned else fields
        version_with_fields = await self._lost_fields.version_replaced_by(secret, value)
        try:
            await authorizer.request(SecretsOperation.UPDATE, self._data_path(secret), data)
        except (errors.InvalidArgument, errors.AccessDenied) as error:
            # A caller who may only create gets AccessDenied if somebody else has created the secret first.
            is_mismatch = error.reason == Reason.CAS_MISMATCH
            if not is_mismatch and seen in (None, await self.newest(secret)):
                raise
            raise errors.Conflict(f"{secret} has changed since it was opened") from None
        self._local_directories.note_stored(secret)
        if version_with_fields:
            await self._lost_fields.warn(secret, version_with_fields, authorizer.identity.uid)
        return fields.new_stamp

    async def read_stamped(self, authorizer: Authorizer, secret: str) -> tuple[SecretValue, int]:
        """Returns the newest value and its stamp, which matches nothing if the secret was just made anew."""
        metadata = await self._versions.metadata(secret)
        value, number = await self.read(authorizer, secret)
        return value, metadata.stamp_of(number) if metadata is not None else 0

    @override
    async def content(self, authorizer: Authorizer, name: str) -> bytes:
        return (await self.read(authorizer, name))[0].content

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
    ) -> int:
        original = await self._original(authorizer, name, content)
        value = original[0] if original else SecretValue.of_file(content)
        stamp = await self.write(
            authorizer, name, value, seen, sends_cas=sends_cas, keeps_content=keeps_content
        )
        if original is not None:
            _, origin, source = original
            origin.note_copy(_Copy(source, self, Source(name, stamp), self._data_path(name)))
        return stamp

    def note_copy(self, copied: _Copy) -> None:
        self._copies.keep(copied.original.path, copied)

    def expect_move(self, origin: KvSecretsView, path: str, new_path: str) -> None:
        """Notes that mv(1) is about to copy `path` of `origin` here, because its rename has failed."""
        self._moves.appendleft(_Move(origin, secret_of(path), secret_of(new_path)))

    async def check_copyable(self, authorizer: Authorizer, path: str) -> None:
        """Raises NotPermitted, on which mv(1) does not copy, if a copy of `path` would lose settings."""
        if not (self._is_versioned and path):
            return
        secret = await self._versions.find_with_settings(secret_of(path))
        if secret is None:
            return
        moved, example = (shell_word(as_bytes(f"{self._mount}/{name}")) for name in (path, secret))
        cause = f"it would be copied, and {example} would lose its expiry or custom metadata"
        advice = "move such secrets one by one within their engine, or copy them and set their metadata"
        log.warning("refused to move %s uid=%s: %s; %s", moved, authorizer.identity.uid, cause, advice)
        raise errors.NotPermitted(f"cannot move {moved}: a copy would lose an expiry or custom metadata")

    async def _original(
        self, authorizer: Authorizer, name: str, content: bytes
    ) -> tuple[SecretValue, KvSecretsView, Source] | None:
        """Returns the value and the place of the secret that mv(1) is copying to `name`, if there is one.

        The copy takes that value as it is. Parsed from its bytes, a single `value` that holds a JSON object
        would become fields.
        """
        for origin, old, new in list(self._moves):
            source = old + name.removeprefix(new)
            if f"{name}/".startswith(f"{new}/") and origin.may_read(authorizer, source):
                with suppress(errors.NotFound, errors.NameTooLong):
                    if await origin.exists(source):
                        value, stamp = await origin.read_stamped(authorizer, source)
                        if value.content == content:
                            return value, origin, Source(source, stamp)
        return None

    @override
    def check_write(self, authorizer: Authorizer, name: str) -> None:
        if not authorizer.may(SecretsOperation.CREATE, self._data_path(name)):
            authorizer.require(SecretsOperation.UPDATE, self._data_path(name))

    @override
    async def check_start(self, authorizer: Authorizer, name: str, content: bytes) -> None:
        may_read = partial(self.may_read, authorizer, name)
        await self._lost_fields.check_start(authorizer, name, content, may_read)

    @override
    async def newest(self, secret: str) -> int:
        """Returns the stamp of the newest version, deleted or not; 0 if there is none."""
        metadata = await self._versions.metadata(secret)
        return metadata.stamp if metadata is not None else 0

    async def _number(self, secret: str) -> int:
        """Returns the number of the newest version, deleted or not; 0 if there is none."""
        metadata = await self._versions.metadata(secret)
        return metadata.current if metadata is not None else 0

    @override
    async def exists(self, secret: str) -> bool:
        return await self._implied_directories.is_live(secret)

    @override
    def may_read(self, authorizer: Authorizer, name: str) -> bool:
        return authorizer.may(SecretsOperation.READ, self._data_path(name))

    async def version_parameter(self, secret: str, version: int) -> int:
        """Returns `version` for `read`, or 0 if it is the newest, since a policy may forbid the parameter."""
        return version if self._is_versioned and version != await self._number(secret) else 0

    # --- looking ---

    async def _is_stored(self, path: str) -> bool:
        """Whether mkdir(2) has stored a directory at or below a path.

        If that directory is empty and a secret has the same name, the secret shows instead. Otherwise the
        right to create a secret would be enough to hide it.
        """
        return self._stored_directories.has(path) and (
            bool(self._stored_directories.below(path, limit=1)) or not await self.exists(path)
        )

    async def _is_directory_on_all_hosts(self, path: str) -> bool:
        """Whether the stored rows make a path a directory, on all hosts.

        Live secrets below it always do. Deleted ones do until rmdir(2), unless a secret has the directory's
        name. That secret counts even if it is deleted, as it is while an editor saves it.
        """
        if not path:
            return True
        if self._has_below(path) and (
            not self._needs_live_secret(path) or await self._implied_directories.has_live_below(path)
        ):
            return True
        return await self._is_stored(path)

    def _needs_live_secret(self, path: str) -> bool:
        """Whether deleted secrets below a path are not enough to make it a directory."""
        is_removed = path in self._local_directories.removed or self._stored_directories.is_removed(path)
        return is_removed or self._versions.has(path)

    async def _is_directory(self, path: str) -> bool:
        if path in self._local_directories:
            # A directory that has only lost its last secret gives way to a new secret of its name.
            is_replaced = self._local_directories.was_emptied(path) and await self.exists(path)
            if not is_replaced:
                return True
        return await self._is_directory_on_all_hosts(path)

    async def _remember_emptied_parents(self, path: str) -> None:
        """Turns the directories that a removal has emptied into local ones, unless they are files again."""
        above = path
        vanished = set()
        while above := above.rpartition("/")[0]:
            if await self._is_directory_on_all_hosts(above) or await self.exists(above):
                break
            vanished.add(above)
        self._local_directories.note_deleted(path, lambda ancestor: ancestor not in vanished)

    def _directory_stat(self, authorizer: Authorizer, path: str) -> ViewStat:
        return folder(authorizer, self._list_path(path), self._data_path(path))

    @override
    async def prepare(self, path: str, names: Sequence[str]) -> None:
        await self._versions.load(path, names)

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        """Looks a path up: first among the fields of a secret, then as a directory, and last as a secret.

        Each kind is hidden from a caller without a right to it. Fields need the right to read their secret,
        whereas the secret itself also shows to those who may update it or list its directory.
        """
        field = await self._field(path)
        if field is not None:
            return await self._find_field(authorizer, field)
        if await self._is_directory(path):
            return await self._find_directory(authorizer, path)
        secret = secret_of(path)
        api_path = self._data_path(secret)
        reads = authorizer.may(SecretsOperation.READ, api_path)
        writes = authorizer.may(SecretsOperation.UPDATE, api_path)
        # The capability `create` alone shows a secret while its creator has it open.
        own_writers = self._writers.of(self._mount, secret, authorizer)
        has_right = reads or writes or own_writers
        if not has_right and not authorizer.may(SecretsOperation.LIST, self._list_path(_parent(secret))):
            raise authorizer.hide(api_path)
        metadata = await self._versions.metadata(secret)
        now_ns = self._versions.clock.time_ns()
        newest = metadata.versions.get(metadata.current) if metadata is not None else None
        if metadata is not None and newest is not None and newest.is_readable(now_ns):
            size = self._versions.size(secret, metadata.current)
            file_stat = value_file(size, newest.created_ns, reads=reads, writes=writes)
            return file_stat._replace(is_cacheable=not own_writers and not newest.deletion_ns)
        # No readable version is stored, so the file exists only while this caller is creating it.
        if not any(writer.writing.is_new for writer in own_writers):
            raise errors.NotFound(path)
        return ViewStat(stat.S_IFREG | 0o600, len(own_writers[-1].buffer), now_ns)

    async def _find_directory(self, authorizer: Authorizer, path: str) -> ViewStat:
        if (
            path
            and not authorizer.may_reach(self._data_path(path))
            and not authorizer.may_reach(self._list_path(path))
        ):
            raise authorizer.hide(self._data_path(path))
        times = self._stored_directories.times(path)
        found = dated(self._directory_stat(authorizer, path), times)
        if found.is_way:
            found = found._replace(version=hash(frozenset(await self._way(authorizer, path))))
        elif times is not None and not self._depends_on_versions(path):
            # A deletion and a new version change the same rows, and only the deletion advances the time.
            found = found._replace(has_same_time=partial(self._stored_directories.has_times, path, times))
        return found._replace(is_cacheable=path not in self._local_directories)

    def _depends_on_versions(self, path: str) -> bool:
        """Whether a directory could become something else when a version is written or deleted."""
        may_show_fields = f"{FIELDS_END}/" in f"{path}/"
        return bool(path) and (may_show_fields or self._needs_live_secret(path))

    async def _find_field(self, authorizer: Authorizer, field: _FieldPath) -> ViewStat:
        if not authorizer.may(SecretsOperation.READ, self._data_path(field.secret)):
            raise authorizer.hide(self._data_path(field.secret))
        metadata = await self._versions.metadata(field.secret)
        newest = metadata.versions.get(metadata.current) if metadata is not None else None
        written_ns = newest.created_ns if newest else 0
        if not field.name:
            return directory(listed=True)._replace(time_ns=written_ns)
        return ViewStat(stat.S_IFREG | 0o400, field.sizes[field.name], written_ns)

    @override
    async def value_name(self, path: str) -> str:
        field = await self._field(path)
        return secret_of(path) if field is None else field.secret

    async def is_field(self, path: str) -> bool:
        """Whether a path is a field of a secret, or the directory of its fields."""
        return await self._field(path) is not None

    async def is_left_over(self, path: str) -> bool:
        """Whether a listing has a name such as a.d only because of deleted secrets below a.d/.

        The path still resolves, to the fields of the secret `a`, but those directories are not listed.
        """
        is_suspect = (
            path.endswith(FIELDS_END) and self._has_below(path) and not self._stored_directories.has(path)
        )
        return is_suspect and await self.is_field(path) and not await self.exists(path)

    async def _field(self, path: str) -> _FieldPath | None:
        """Resolves a.d/NAME to a field of the secret `a`, and a.d to the directory of its fields.

        Returns None for any other path, and if live secrets exist below a.d/.
        """
        if not self._shows_fields:
            return None
        if path.endswith(FIELDS_END):
            secret = path.removesuffix(FIELDS_END)
            name = ""
        else:
            secret, _, name = path.rpartition(FIELDS_END + "/")
        if not secret or secret.endswith("/") or "/" in name:
            return None
        real_folder = secret + FIELDS_END
        if self._has_below(real_folder) and await self._implied_directories.has_live_below(real_folder):
            return None
        sizes = await self._field_sizes.of(secret)
        if sizes is None or (name and name not in sizes):
            return None
        return _FieldPath(secret, name, sizes)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        field = await self._field(path)
        if field is not None:
            # The names of the fields are a part of the value.
            await authorizer.check(SecretsOperation.READ, self._data_path(field.secret))
            field_names = set(field.sizes)
            if await self.exists(path):  # a secret that is itself called a.d
                field_names.add(VALUE_NAME)
            return fixed_names(sorted(field_names))
        if self._directory_stat(authorizer, path).is_way:
            return fixed_names(await self._way(authorizer, path))
        authorizer.require(SecretsOperation.LIST, self._list_path(path))
        return partial(self._listed, path)

    async def _way(self, authorizer: Authorizer, path: str) -> set[str]:
        """Returns the names that a caller sees without the right to list: those that its rules spell out."""
        named_in_rules = await self._implied_directories.way(authorizer.subject, self._mount, path)
        way = {name.rstrip("/") for name in named_in_rules}
        has_value = path and self.may_read(authorizer, path) and await self.exists(path)
        return {*way, VALUE_NAME} if has_value else way

    def _listed(self, path: str, after: str, limit: int) -> tuple[Sequence[str], str | None]:
        """Returns a page of a directory, and the name after which the next one begins, if any."""
        below = f"{path}/" if path else ""
        limit = min(limit, _NAMES_A_STEP)
        names = self._versions.storage.names(METADATA + below, after=after, limit=limit)
        names = sorted({*names, *self._stored_directories.below(path, after, limit)})[:limit]
        # A secret that is also a directory is listed only as the directory, and is its %value.
        shown = [
            name.rstrip("/")
            for name in names
            if name.endswith("/")
            or not (self._has_below(below + name) or self._stored_directories.has(below + name))
        ]
        if not after:  # the first page also has the names that are no rows below this directory
            if path and self._versions.storage.stat(METADATA + path) is not None:
                shown = [VALUE_NAME, *shown]
            shown = [*(self._unstored_in(path) - {name.rstrip("/") for name in names}), *shown]
        return shown, names[-1] if len(names) == limit else None

    def _unstored_in(self, path: str) -> set[str]:
        """Returns the names of the empty directories and the new open files in a directory."""
        new = (secret.rpartition("/") for secret in self._writers.new_names(self._mount))
        return {*self._local_directories.below(path), *(name for above, _, name in new if above == path)}

    # --- open files ---

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        secret = secret_of(path)
        access = flags & os.O_ACCMODE
        field = await self._field(path)
        if field is not None:
            if access != os.O_RDONLY:
                raise errors.AccessDenied("cannot write to a single field: write the whole secret instead")
            return await self._open_field(authorizer, field.secret, field.name)
        draft = await self._writers.draft_for(self, self._mount, secret, authorizer, flags)
        if draft is not None:
            await authorizer.check(SecretsOperation.READ, self._data_path(secret))
            return VersionFile(draft, 0)
        if access == os.O_RDONLY:
            return await self._open_for_reading(authorizer, secret)
        return await self._open_for_writing(authorizer, secret, flags)

    async def _open_for_reading(self, authorizer: Authorizer, secret: str) -> VersionFile:
        authorizer.require(SecretsOperation.READ, self._data_path(secret))
        value, number = await self.read(authorizer, secret)
        is_small = len(value.content) <= SMALL_BYTES
        repetition = await self._repetition(authorizer, secret, number) if is_small else None
        return VersionFile(value.content, number, repetition)

    async def _open_for_writing(self, authorizer: Authorizer, secret: str, flags: int) -> OpenFile:
        """Opens a draft. It starts with the newest value, unless the file is truncated or not stored yet."""
        api_path = self._data_path(secret)
        newest = await self.newest(secret)
        own_writers = self._writers.of(self._mount, secret, authorizer)
        # The caller may be opening a file again that it has just created, as after mkstemp(3).
        is_new = any(writer.writing.is_new and writer.writing.emptied_at == newest for writer in own_writers)
        starts_empty = flags & os.O_TRUNC or is_new
        # A write that keeps a part of the value needs the right to read too. Otherwise the writer could find
        # out the value's length, and test guesses against a policy.
        needs_read_right = flags & os.O_ACCMODE != os.O_WRONLY or not starts_empty
        if needs_read_right:
            authorizer.require(SecretsOperation.READ, api_path)
        authorizer.require(SecretsOperation.UPDATE, api_path)
        if needs_read_right and not is_new:
            value, stamp = await self.read_stamped(authorizer, secret)
            if not starts_empty:
                writing = self._writing(authorizer, secret, seen=stamp)
                return SecretWriter(self._writers, writing, value.content).join(flags, stamp)
        else:  # no value is read, so this check makes the audit record
            await authorizer.check(
                SecretsOperation.READ if needs_read_right else SecretsOperation.UPDATE, api_path
            )
        writing = self._writing(authorizer, secret, seen=None, emptied_at=newest, is_new=is_new)
        return SecretWriter(self._writers, writing).join(flags, newest)

    async def _repetition(self, authorizer: Authorizer, secret: str, number: int) -> Repetition | None:
        """Returns what lets the next open repeat this read, or None for a version that expires."""
        metadata = await self._versions.metadata(secret)
        version = metadata.versions.get(number) if metadata is not None else None
        if version is None or version.deletion_ns:
            return None
        access = authorizer.record(SecretsOperation.READ, self._data_path(secret)).access._replace(
            version=number
        )
        decrypt = self._versions.decrypter(secret, number)
        return decrypt and Repetition(access, decrypt)

    def _writing(
        self,
        authorizer: Authorizer,
        secret: str,
        *,
        seen: int | None,
        emptied_at: int | None = None,
        is_new: bool = False,
    ) -> Writing:
        uid = authorizer.identity.uid
        pid = authorizer.identity.pid or 0
        return Writing(self._mount, secret, uid, pid, SECRET_BYTES_MAX, seen, emptied_at, is_new)

    async def _open_field(
        self, authorizer: Authorizer, secret: str, name: str, version: int = 0
    ) -> VersionFile:
        value, number = await self.read(authorizer, secret, version)
        return VersionFile(field_file(value, name), number)

    @override
    async def read_again(self, authorizer: Authorizer, path: str, version: int) -> bytes:
        field = await self._field(path)
        secret = secret_of(path) if field is None else field.secret
        version = await self.version_parameter(secret, version)
        if field is not None:
            return (await self._open_field(authorizer, secret, field.name, version)).content
        return (await self.read(authorizer, secret, version))[0].content

    async def _changeable(self, authorizer: Authorizer, path: str) -> str:
        """Returns the secret that a file stands for. Raises if `path` is a directory or a field."""
        if await self._is_directory(path):
            self.check_write(authorizer, path)  # or the error would confirm a guessed name
            raise errors.IsADirectory(path)
        if await self._field(path) is not None:
            raise errors.AccessDenied("cannot write to a single field: write the whole secret instead")
        return secret_of(path)

    async def _check_not_among_fields(self, path: str) -> None:
        """Refuses a new name among the fields of a secret, such as an editor's file: it would hide them all.

        A plain file has no fields of its own, so `sudoers.d/` can be copied beside `sudoers`.
        """
        field = await self._field(_parent(path).rstrip("/"))
        if field is not None and field.sizes.keys() - {"value", "encoding"}:
            raise errors.AccessDenied("the directory of fields is read-only: write the whole secret")

    @override
    async def create(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        """Opens a new secret for writing. It is stored when the file is closed; until then only its creator
        sees it.
        """
        await self._check_not_among_fields(path)
        secret = await self._changeable(authorizer, path)
        newest = await self.newest(secret)
        # As in Vault's API, writing a deleted secret again needs `update`.
        await authorizer.check(
            SecretsOperation.UPDATE if newest else SecretsOperation.CREATE, self._data_path(secret)
        )
        if secret != path and not await self._implied_directories.has_live_below(secret):
            self._local_directories.make(secret)  # a copy of a folder may begin with its %value
        if flags & os.O_EXCL:
            return await self._create_exclusively(authorizer, secret, flags)
        if newest and await self.exists(secret) and not flags & os.O_TRUNC:  # it was made since the lookup
            with suppress(errors.NotFound):  # and it may be gone again
                return await self.open(authorizer, path, flags)
        overwrites = authorizer.may(SecretsOperation.UPDATE, self._data_path(secret))
        seen = None if overwrites else newest  # who may only create must not replace a faster writer's value
        writing = self._writing(authorizer, secret, seen=seen, emptied_at=newest, is_new=True)
        return SecretWriter(self._writers, writing).join(flags, newest)

    async def _create_exclusively(self, authorizer: Authorizer, secret: str, flags: int) -> OpenFile:
        """Implements O_EXCL. The secret is stored only later, so a lock reserves its name until then."""
        reservations = self._writers.reservations
        handle = 0
        if reservations is not None:
            handle = await reservations.reserve(
                await self._reserved_number(secret), authorizer.identity.pid or 0
            )
        try:
            newest = await self.absent_since(secret)
        except BaseException:
            if reservations is not None:
                await reservations.free(handle)
            raise
        writing = self._writing(authorizer, secret, seen=newest, emptied_at=newest, is_new=True)
        file = SecretWriter(self._writers, writing)
        file.handle = handle
        return file.join(flags, newest)

    async def _reserved_number(self, secret: str) -> int:
        """Returns the number of the lock that reserves a secret's name."""
        assert self._core is not None
        path = as_bytes(f"{self._mount}/{secret}")
        return number_of(await self._core.opened().path_hashes.digest("\0reserved", path))

    async def reserve_again(self, file: SecretWriter) -> None:
        """Implements `Reservations.reclaim` for a restored draft."""
        if (reservations := self._writers.reservations) is not None:
            await reservations.reclaim(await self._reserved_number(file.writing.name), file.handle)

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        secret = secret_of(path)
        newest = await self._number(secret)
        stored_size = self._versions.size(secret, newest) if newest else None
        opening = partial(
            self.open, authorizer, path, truncate_flags(authorizer, self._data_path(secret), size)
        )
        await truncate(
            self, authorizer, self._writers.of(self._mount, secret, authorizer), opening, size, stored_size
        )

    # --- names ---

    @override
    async def touch(self, authorizer: Authorizer, path: str, mtime_ns: int) -> None:
        directories = self._stored_directories
        if self._core is None or not may_set_time(authorizer, self._data_path(path).rstrip("/") + "/"):
            return
        if await stores_times(self._core.store) and directories.times(path):
            with authorizer.record(SecretsOperation.UPDATE, self._list_path(path)):
                await directories.commit_touch(directories.touch(path, mtime_ns))

    @override
    async def make_directory(self, authorizer: Authorizer, path: str) -> None:
        data = self._data_path(path)
        if not authorizer.may_create_below(data):
            authorizer.require(SecretsOperation.CREATE, data)
        await self._check_not_among_fields(path)
        if self._core is None:
            return await self.show_directory(authorizer, path)
        is_secret = await self.exists(path)
        if await self._is_directory(path) or (is_secret and authorizer.may(SecretsOperation.CREATE, data)):
            raise errors.AlreadyExists(path)
        if is_secret:  # the caller has only rights below it, and must not learn of it
            return await self.show_directory(authorizer, path)
        with authorizer.record(SecretsOperation.CREATE, self._list_path(path)):
            await self._stored_directories.make(path, authorizer.identity)
        self._local_directories.note_stored(f"{path}/")

    @override
    async def show_directory(self, authorizer: Authorizer, path: str) -> None:
        if not authorizer.may_create_below(self._data_path(path)):
            await authorizer.check(SecretsOperation.CREATE, self._data_path(path))
        self._local_directories.removed.pop(path, None)
        if await self._is_directory_on_all_hosts(path):  # or it raises NameTooLong
            return
        await self._check_not_among_fields(path)
        self._local_directories.make(path)

    @override
    async def remove_directory(self, authorizer: Authorizer, path: str) -> None:
        """Removes a directory, after checking that it exists, is empty, and that the caller may remove it.

        Deleted secrets keep their history, so their directory is only hidden.
        """
        has_history = self._has_below(path)
        is_stored = self._stored_directories.has(path)
        if not (has_history or is_stored or path in self._local_directories):
            raise errors.NotFound(path)
        await self._check_empty(authorizer, path, has_history=has_history)
        may_delete = await self._check_may_remove(authorizer, path, is_stored=is_stored)
        if is_stored:
            with authorizer.record(SecretsOperation.DELETE, self._list_path(path)):
                # Somebody else may have removed the directory and made it anew since the check.
                only_of = None if may_delete else authorizer.identity
                await self._stored_directories.remove(path, has_history=has_history, only_of=only_of)
        elif has_history and self._core is not None:
            with authorizer.record(SecretsOperation.DELETE, self._list_path(path)):
                await self._stored_directories.hide(path)
        elif has_history:
            self._local_directories.hide(path)
        elif self._stored_directories.times(_parent(path).rstrip("/")):  # only this mount still shows it
            await self._stored_directories.commit_touch(self._stored_directories.touch_parent(path))
        self._local_directories.forget(path)
        unfinished_moves = [move for move in self._moves if (move.origin, move.old) != (self, path)]
        self._moves = deque(unfinished_moves, _MOVES_MAX)
        await self._remember_emptied_parents(path)

    async def _check_empty(self, authorizer: Authorizer, path: str, *, has_history: bool) -> None:
        """Raises DirectoryNotEmpty. Only a caller who may list it learns that all its secrets are deleted."""
        if has_history:
            may_know = path and authorizer.may(SecretsOperation.LIST, self._list_path(path))
            if (
                not may_know
                or await self.exists(path)
                or await self._implied_directories.has_live_below(path)
            ):
                raise errors.DirectoryNotEmpty(path)
        if self._unstored_in(path) or self._stored_directories.below(path, limit=1):
            raise errors.DirectoryNotEmpty(path)

    async def _check_may_remove(self, authorizer: Authorizer, path: str, *, is_stored: bool) -> bool:
        """Raises unless the caller may remove a directory. Returns whether that is by the right to delete.

        The right to create is enough for a directory that the caller has made, or whose maker is not stored.
        """
        data = self._data_path(path)
        may_make = authorizer.may(SecretsOperation.CREATE, data) or authorizer.may_create_below(data)
        is_own = may_make and (
            not is_stored or await self._stored_directories.is_made_by(path, authorizer.identity)
        )
        delete = SecretsOperation.DELETE
        may_delete = authorizer.may(delete, data) or authorizer.may_all(delete, f"{data}/")
        if not (is_own or may_delete):
            authorizer.require(delete, data)
        return may_delete

    @override
    async def remove(self, authorizer: Authorizer, path: str) -> None:
        secret = await self._changeable(authorizer, path)
        async with self._writers.changing(self._mount, secret):
            await self._delete(authorizer, secret)
            await self._remember_emptied_parents(path)

    async def _delete(self, authorizer: Authorizer, secret: str) -> None:
        """Deletes the newest version of a secret.

        If mv(1) has copied that version, it is removed as by a rename. Otherwise somebody with rights on the
        old path could undelete it.
        """
        data = self._data_path(secret)
        if (copied := self._copies.get(secret)) is not None:
            authorizer.require(SecretsOperation.DELETE, data)
            self._copies.drop(secret)
            with suppress(errors.Conflict):  # one of the two has changed, so this is a plain deletion
                if copied.destination is self:
                    return await self._finish_move(authorizer, copied.original, copied.copy)
                if self._is_versioned:  # otherwise a deletion leaves nothing behind
                    return await self._finish_departure(authorizer, copied)
        await self._writers.unlink(self._mount, secret, authorizer, data)

    async def _finish_move(self, authorizer: Authorizer, source: Source, copy: Source) -> None:
        """Removes the original of a copied secret, and moves its open files to the copy.

        What those files write would otherwise be lost with the original.
        """
        secret, stamp = source
        target, new_stamp = copy
        if self._is_versioned:
            with authorizer.record(SecretsOperation.DELETE, self._data_path(secret)):
                await self._versions.finish_move(source, copy)
        elif (await self.newest(secret), await self.newest(target)) != (stamp, new_stamp):
            raise errors.Conflict("the secret or its copy has changed during the move")
        else:
            await authorizer.request(SecretsOperation.DELETE, self._data_path(secret), UnlinkFields())
        for file in self._writers.at(self._mount, secret):
            await file.follow(target, stamp, new_stamp)

    async def _finish_departure(self, authorizer: Authorizer, copied: _Copy) -> None:
        """Removes the original of a secret that was copied to another engine."""
        secret = copied.original.path
        destination = copied.destination
        target, stamp = copied.copy
        if await destination.newest(target) != stamp or not await destination.exists(target):
            raise errors.Conflict("the copy has changed during the move")
        with authorizer.record(SecretsOperation.DELETE, self._data_path(secret)):
            await self._versions.finish_departure(copied.original, copied.api_path)
        self._writers.removed(self._mount, secret)

    @override
    async def link(self, authorizer: Authorizer, path: str, new_path: str) -> None:
        await self._check_not_among_fields(new_path)
        secret = await self._changeable(authorizer, path)
        target = await self._changeable(authorizer, new_path)
        async with self._writers.adding(self, self._mount, target, authorizer) as seen:
            await self.write(authorizer, target, (await self.read(authorizer, secret))[0], seen)

    @override
    async def rename(self, authorizer: Authorizer, path: str, new_path: str, flags: int) -> None:
        """Writes the secret's value as a new version of the target and deletes the source, in one
        transaction. Editors save files this way.
        """
        if flags & ~RENAME_NOREPLACE:
            raise errors.InvalidArgument("renameat2(2) with these flags is not supported")
        secret = secret_of(path)
        target = secret_of(new_path)
        if await self._is_directory(path):
            if not authorizer.may_create_below(self._data_path(target)):
                self.check_write(authorizer, target)
            authorizer.require(
                SecretsOperation.LIST, self._list_path(path)
            )  # or mv(1) would move only a part
            await self.check_copyable(authorizer, path)
            self.expect_move(self, path, new_path)
            raise errors.CrossTree("a folder must be moved secret by secret, as mv(1) does after this error")
        if await self._is_directory(new_path):
            self.check_write(authorizer, target)
            raise errors.IsADirectory(new_path)
        authorizer.require(SecretsOperation.DELETE, self._data_path(secret))
        await self._check_not_among_fields(new_path)
        if target == secret:
            return
        async with self._writers.changing(self._mount, secret, target):
            await self._rename_secret(authorizer, path, secret, target, may_replace=not flags)

    async def note_refused_rename(self, authorizer: Authorizer, path: str, new_path: str) -> None:
        """Marks the source of a refused save as a copy, and brings back a target that was set aside.

        sed(1) now removes its temporary file, which has the target's passwords under a random name.
        """
        secret = secret_of(path)
        target = secret_of(new_path)
        may_update = authorizer.may(SecretsOperation.UPDATE, self._data_path(target))
        # Otherwise the mark would confirm a guessed name, or change somebody else's secret.
        may_know = may_update or self.may_read(authorizer, target)
        if not may_know or not authorizer.may(SecretsOperation.DELETE, self._data_path(secret)):
            return
        if self._versions.has(target) and await self.exists(secret):
            await self._versions.mark_as_copy(secret)
            if may_update:
                await self._lost_fields.bring_back(authorizer, target)

    async def _rename_secret(
        self, authorizer: Authorizer, path: str, secret: str, target: str, *, may_replace: bool
    ) -> None:
        """Moves a value and its open files. A file that is not stored yet gives an empty target."""
        stamp = await self.newest(secret)
        is_new = not await self.exists(secret) and self._writers.is_creating(self._mount, secret, authorizer)
        if is_new:
            value = SecretValue.of_file(b"")
        else:
            value, stamp = await self.read_stamped(authorizer, secret)
        for file in self._writers.of(self._mount, secret, authorizer):
            if file.writing.is_new:
                file.check_locks()  # or it would empty the target, and then store nothing
        source = None if is_new else Source(secret, stamp)
        seen = None if may_replace else await self.absent_since(target)
        with authorizer.record(SecretsOperation.DELETE, self._data_path(secret)):
            # For anybody else the write fails, and must not reveal what the target holds.
            if authorizer.may(SecretsOperation.UPDATE, self._data_path(target)):
                may_read = partial(self.may_read, authorizer, target)
                await self._lost_fields.check_rename(authorizer, target, value.content, may_read)
            new_stamp = await self.write(authorizer, target, value, seen, sends_cas=False, source=source)
        await self._remember_emptied_parents(path)
        creator = authorizer if is_new else None
        await self._writers.renamed(self._mount, (secret, stamp), (target, new_stamp), creator)


def secret_of(path: str) -> str:
    """Returns the path of the secret that a file represents, by removing a final `/%value`."""
    return path.removesuffix(f"/{VALUE_NAME}")


def _parent(secret: str) -> str:
    return secret.rpartition("/")[0] + "/" if "/" in secret else ""
