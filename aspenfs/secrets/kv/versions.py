"""Secrets and their versions: what may be written, read and removed, whoever asks.

Each change is one commit that fails if the secret has changed since it was read; then it is decided again. So
a check-and-set is right on every node at once.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors, limits
from aspenfs.lru import Lru
from aspenfs.seams import Clock
from aspenfs.secrets import fields
from aspenfs.secrets.kv.rows import (
    CONFIG,
    EXPIRIES,
    METADATA,
    Metadata,
    Settings,
    Value,
    Version,
    check_path,
    expiry_row,
    split_expiry,
    value_row,
)
from aspenfs.secrets.request import JSON, Response
from aspenfs.secrets.storage import Entry, Storage

ATTEMPTS: Final = 100
TIDIED_MAX: Final = 1_000  # versions by one call
CAS_MISMATCH: Final = "check-and-set parameter did not match the current version"
CAS_REQUIRED: Final = "check-and-set parameter required for this call"


class SecretVersion(NamedTuple):
    """`value` None: the version is deleted or destroyed."""

    number: int
    version: Version
    metadata: Metadata
    value: Value | None


Changes = dict[str, bytes | None]


class Versions:
    """`defaults`: the settings of the mount as long as none are stored."""

    def __init__(self, storage: Storage, clock: Clock, defaults: Settings | None = None) -> None:
        self.storage, self.clock, self._defaults = storage, clock, defaults or Settings()
        # By path, with the revision of the row.
        self._known: Lru[str, tuple[int, Metadata]] = Lru.of_bytes(limits.SECRET_METADATA_BYTES_KEPT)
        self._settings: tuple[int, Settings] = 0, Settings()

    async def settings(self) -> Settings:
        """Of the mount."""
        stat = self.storage.stat(CONFIG)
        if stat is None:
            return self._defaults
        if stat.revision != self._settings[0]:
            entry = await self.storage.get(CONFIG)
            assert entry is not None
            self._settings = entry.revision, Settings.unpacked(entry.value)
        return self._settings[1]

    async def configure(self, settings: Settings) -> None:
        await self.storage.commit({CONFIG: settings.packed()})

    async def metadata(self, path: str) -> Metadata | None:
        """For reading only: it may be shared."""
        row = METADATA + check_path(path)
        stat, known = self.storage.stat(row), self._known.get(path)
        if stat is None:
            return None
        if known is not None and known[0] == stat.revision:
            return known[1]
        entry = await self.storage.get(row)
        return self._keep(path, entry) if entry is not None else None

    async def load(self, directory: str, names: Sequence[str]) -> None:
        """Before `metadata` of many secrets: opens their rows by one request to the key process."""
        paths = [f"{directory}/{name}" if directory else name for name in names]
        missing = [path for path in paths if path not in self._known]
        entries = await self.storage.get_many([METADATA + path for path in missing])
        for path, entry in zip(missing, entries, strict=True):
            if entry is not None:
                self._keep(path, entry)

    def _keep(self, path: str, entry: Entry) -> Metadata:
        known = entry.revision, Metadata.unpacked(entry.value)
        return self._known.keep(path, known, 3 * len(entry.value))[1]  # objects are larger than their JSON

    def has(self, path: str) -> bool:
        """Whether there is a secret, deleted or not. Nothing is decrypted."""
        return self.storage.stat(METADATA + check_path(path)) is not None

    def listed(self, path: str, data: JSON) -> Response:
        """Answers a request for the names in a directory, with its fields `after` and `limit`. NotFound."""
        prefix = METADATA + (path.strip("/") + "/" if path.strip("/") else "")
        limit = fields.integer(data, "limit")
        keys = self.storage.names(prefix, after=fields.text(data, "after", ""), limit=max(limit, 0))
        if not keys:
            raise errors.NotFound
        return Response(data={"keys": keys})

    def size(self, path: str, number: int) -> int:
        """Of a version's file; 0 if its value is gone. Nothing is decrypted."""
        stat = self.storage.stat(value_row(path, number))
        return stat.size - 1 if stat is not None else 0

    async def read(self, path: str, number: int = 0) -> SecretVersion | None:
        """A version; 0: the newest. None: there is none of that number."""
        metadata = await self.metadata(path)
        if metadata is None or not metadata.current:
            return None
        number = number or metadata.current
        version = metadata.versions.get(number)
        if version is None:
            return None
        if not version.is_readable(self.clock.time_ns()):
            return SecretVersion(number, version, metadata, None)
        entry = await self.storage.get(value_row(path, number))
        if entry is None:  # pruned or destroyed since
            return SecretVersion(number, version, metadata, None)
        return SecretVersion(number, version, metadata, Value(entry.value[0], entry.value[1:]))

    async def write(
        self, path: str, make: Callable[[], Value], cas: int | None = None
    ) -> tuple[int, Metadata]:
        """A new version; its number. `cas`: the number that must be the newest now, 0: there must be none."""
        mount = await self.settings()

        def change(metadata: Metadata) -> Changes:
            holds = metadata.settings.below(mount)
            if cas is None and holds.cas_required:
                raise errors.InvalidArgument(CAS_REQUIRED)
            if cas is not None and cas != metadata.current:
                raise errors.InvalidArgument(CAS_MISMATCH)
            now_ns = self.clock.time_ns()
            number = metadata.current = metadata.current + 1
            ends_ns = now_ns + holds.delete_after_s * 1_000_000_000 if holds.delete_after_s else 0
            metadata.versions[number] = Version(now_ns, ends_ns)
            value = make()
            changes: Changes = {value_row(path, number): bytes([value.kind]) + value.content}
            if ends_ns:
                changes[expiry_row(path, number, ends_ns)] = b""
            for old in [old for old in metadata.versions if old <= number - holds.max_versions]:
                changes |= without_value(path, old, metadata.versions.pop(old))
            return changes

        metadata = await self._change(path, change, create=True)
        assert metadata is not None
        return metadata.current, metadata

    async def merge(
        self, path: str, merge: Callable[[SecretVersion], Value], cas: int | None
    ) -> tuple[int, Metadata]:
        """A new version made of the newest one. NotFound if that cannot be read."""
        for _ in range(ATTEMPTS):
            found = await self.read(path)
            if found is None or found.value is None:
                raise errors.NotFound
            if cas is None and found.metadata.settings.below(await self.settings()).cas_required:
                raise errors.InvalidArgument(CAS_REQUIRED)
            if cas is not None and cas != found.number:
                raise errors.InvalidArgument(CAS_MISMATCH)
            value = merge(found)
            try:
                return await self.write(path, lambda value=value: value, found.number)  # type: ignore[misc]
            except errors.InvalidArgument as refused:
                if str(refused) != CAS_MISMATCH:
                    raise
        raise errors.Conflict(path)

    async def delete(self, path: str, numbers: Sequence[int] = ()) -> None:
        """Marks versions as deleted (default: the newest); `undelete` brings them back."""

        def change(metadata: Metadata) -> Changes:
            now_ns = self.clock.time_ns()
            for number in numbers or [metadata.current]:
                version = metadata.versions.get(number)
                if version is not None and version.is_readable(now_ns):
                    version.deletion_ns = now_ns
            return {}

        await self._change(path, change)

    async def undelete(self, path: str, numbers: Sequence[int]) -> None:
        def change(metadata: Metadata) -> Changes:
            for number in numbers:
                version = metadata.versions.get(number)
                if version is not None and not version.destroyed:
                    version.deletion_ns = 0
            return {}

        await self._change(path, change)

    async def destroy(self, path: str, numbers: Sequence[int]) -> None:
        """Removes the values for good; the metadata says so."""

        def change(metadata: Metadata) -> Changes:
            changes: Changes = {}
            for number in numbers:
                version = metadata.versions.get(number)
                if version is not None and not version.destroyed:
                    changes |= without_value(path, number, version)
                    version.destroyed = True
            return changes

        await self._change(path, change)

    async def change_metadata(self, path: str, change: Callable[[Metadata], None], *, create: bool) -> None:
        """NotFound, unless it may be made."""

        def changed(metadata: Metadata) -> Changes:
            change(metadata)
            return {}

        if await self._change(path, changed, create=create) is None:
            raise errors.NotFound

    async def remove(self, path: str) -> None:
        """The secret with all its versions."""
        for _ in range(ATTEMPTS):
            entry = await self.storage.get(METADATA + check_path(path))
            if entry is None:
                return
            changes: Changes = {METADATA + path: None}
            for number, version in Metadata.unpacked(entry.value).versions.items():
                changes |= without_value(path, number, version)
            try:
                await self.storage.commit(changes, {METADATA + path: entry.revision})
                return
            except errors.Conflict:
                continue
        raise errors.Conflict(path)

    async def _change(
        self, path: str, change: Callable[[Metadata], Mapping[str, bytes | None]], *, create: bool = False
    ) -> Metadata | None:
        """Commits what `change` does to the metadata, with the other rows that it returns."""
        row = METADATA + check_path(path)
        for _ in range(ATTEMPTS):
            entry, now_ns = await self.storage.get(row), self.clock.time_ns()
            if entry is None and not create:
                return None
            metadata = Metadata(now_ns, now_ns) if entry is None else Metadata.unpacked(entry.value)
            others = change(metadata)
            metadata.updated_ns = now_ns
            try:
                await self.storage.commit(
                    {row: metadata.packed(), **others}, {row: entry.revision if entry is not None else 0}
                )
                return metadata
            except errors.Conflict:
                continue
        raise errors.Conflict(f"{path} changes all the time: try again")

    async def tidy(self, now_ns: int) -> None:
        """Destroys the versions whose time is over."""
        due: list[tuple[str, int, int, str]] = []
        for row in self.storage.walk(EXPIRIES):
            ends_ns, number, path = split_expiry(row)
            if ends_ns > now_ns or len(due) == TIDIED_MAX:
                break
            due.append((row, ends_ns, number, path))
        for row, ends_ns, number, path in due:

            def change(metadata: Metadata, row: str = row, ends_ns: int = ends_ns, number: int = number,
                       path: str = path) -> Changes:  # fmt: skip
                version = metadata.versions.get(number)
                if version is None or version.deletion_ns != ends_ns or version.destroyed:
                    return {row: None}  # somebody has brought it back, or it went some other way
                version.destroyed = True
                return {row: None, **without_value(path, number, version)}

            if await self._change(path, change) is None:
                await self.storage.commit({row: None})


def without_value(path: str, number: int, version: Version) -> Changes:
    """The rows that go with a version's value."""
    changes: Changes = {value_row(path, number): None}
    if version.deletion_ns > version.created_ns:
        changes[expiry_row(path, number, version.deletion_ns)] = None
    return changes
