"""The older versions and the metadata of KV secrets, as files.

.versions/<mount>/<path>/3    one version; removing the file deletes the version
.metadata/<mount>/<path>      settings, custom metadata and the list of versions, as writable JSON
"""

import json
import os
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest, SecretsResponse, from_root
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core.kv.engine import METADATA_FIELDS, KvEngine, check_metadata
from aspenfs.features.secrets.core.kv.rows import METADATA, SecretValue, UnlinkFields
from aspenfs.features.secrets.tree.engine_view import (
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    dated,
    directory,
    value_file,
)
from aspenfs.features.secrets.tree.request_files import SubmissionFile
from aspenfs.formats.text import decode_text
from aspenfs.formats.unfinished_text import decode_start, is_settled_json
from aspenfs.state_machine.key_files.folder_times import FolderTime
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import OpenFile

_SHOWN_ONLY: Final = (
    "created_time",
    "updated_time",
    "current_version",
    "oldest_version",
    "versions",
    "last_updated_by",
)


class _HistoryView(EngineView):
    """The base of the .versions and .metadata views, which both mirror the directories of a KV mount."""

    def __init__(self, place: ViewContext) -> None:
        assert isinstance(place.engine, KvEngine)
        self.mount = place.mount
        self.engine = place.engine
        self.versions = place.engine.versions

    def is_directory(self, path: str) -> bool:
        return not path or bool(self.versions.storage.names(f"{METADATA}{path}/", limit=1))

    @override
    async def prepare(self, path: str, names: Sequence[str]) -> None:
        await self.versions.load(path, names)

    def listed_at(self, path: str) -> str:
        return f"{self.mount}/metadata/{path}".rstrip("/") + "/"

    def directory(self, authorizer: Authorizer, path: str) -> ViewStat:
        if path and not authorizer.may_reach(self.listed_at(path)):
            raise errors.NotFound(path)
        found = directory(listed=authorizer.may(SecretsOperation.LIST, self.listed_at(path)))
        return dated(found, self.versions.directories.times(path))

    def names_in(self, path: str, after: str, limit: int) -> tuple[Sequence[str], str | None]:
        below = f"{path}/" if path else ""
        names = self.versions.storage.names(METADATA + below, after=after, limit=limit)
        # A secret that is also a directory is listed as the directory, which may be on a later page.
        shown = [
            name.rstrip("/") for name in names if name.endswith("/") or not self.is_directory(below + name)
        ]
        return shown, names[-1] if len(names) == limit else None


class VersionsView(_HistoryView):
    """Shows each secret as a directory with one read-only file for each version number."""

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        secret, _, number = path.rpartition("/")
        if number.isdecimal() and secret:
            metadata = await self.versions.metadata(secret)
            version = metadata.versions.get(int(number)) if metadata is not None else None
            if version is not None and version.is_readable(self.versions.clock.time_ns()):
                data = f"{self.mount}/data/{secret}"
                reads = authorizer.may(SecretsOperation.READ, data, {"version": int(number)})
                reads = reads and not await self._is_withheld(authorizer, secret, int(number))
                deletes = authorizer.may(SecretsOperation.UPDATE, f"{self.mount}/delete/{secret}")
                if not (reads or deletes or authorizer.may(SecretsOperation.LIST, self.listed_at(secret))):
                    raise authorizer.hide(data)
                size = self.versions.size(secret, int(number))
                return value_file(size, version.created_ns, reads=reads, writes=False)
        if (metadata := await self.versions.metadata(path) if path else None) is not None:
            found = self.directory(authorizer, path)
            changed_ns = max(found.time_ns, metadata.updated_ns)  # the versions are among its names
            return dated(found, FolderTime(changed_ns, changed_ns))
        if self.is_directory(path):
            return self.directory(authorizer, path)
        raise errors.NotFound(path)

    async def _is_withheld(self, authorizer: Authorizer, secret: str, number: int) -> bool:
        def may_read(path: str) -> bool:
            return authorizer.may(SecretsOperation.READ, from_root(self.mount, path))

        if await self.versions.is_for_root(secret, number, authorizer.identity):
            return True
        return await self.versions.is_withheld(secret, number, may_read)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        authorizer.require(SecretsOperation.LIST, self.listed_at(path))
        metadata = await self.versions.metadata(path) if path else None
        numbers = [str(number) for number in metadata.versions] if metadata is not None else []

        def listed(after: str, limit: int) -> tuple[Sequence[str], str | None]:
            names, next_after = self.names_in(path, after, limit)
            return [*(() if after else numbers), *names], next_after  # the first page has the versions

        return listed

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        if flags & os.O_ACCMODE != os.O_RDONLY:
            raise errors.AccessDenied("cannot write to a version of a secret: versions are read-only")
        secret, _, number = path.rpartition("/")
        response = await authorizer.request(
            SecretsOperation.READ, f"{self.mount}/data/{secret}", {"version": int(number)}
        )
        if response.data is None or response.data["data"] is None:
            raise errors.NotFound(path)
        return FrozenFile(SecretValue.of_fields(response.data["data"]).content)

    @override
    async def remove(self, authorizer: Authorizer, path: str) -> None:
        secret, _, number = path.rpartition("/")
        await authorizer.request(
            SecretsOperation.UPDATE, f"{self.mount}/delete/{secret}", UnlinkFields(versions=[number])
        )


class MetadataView(_HistoryView):
    """Shows each secret's metadata as a JSON file. A secret with other secrets below it appears only as a
    directory.
    """

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        if self.is_directory(path):
            return self.directory(authorizer, path)
        policy_path = f"{self.mount}/metadata/{path}"
        reads = authorizer.may(SecretsOperation.READ, policy_path)
        writes = authorizer.may(SecretsOperation.UPDATE, policy_path)
        metadata = await self.versions.metadata(path)
        if metadata is None or not (reads or writes):
            raise errors.NotFound(path)
        shown = await self.engine.handle(SecretsRequest(SecretsOperation.READ, f"metadata/{path}"))
        return value_file(len(_text(shown)), metadata.updated_ns, reads=reads, writes=writes)

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        authorizer.require(SecretsOperation.LIST, self.listed_at(path))
        return partial(self.names_in, path)

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        policy_path = f"{self.mount}/metadata/{path}"
        if flags & os.O_ACCMODE == os.O_RDONLY:
            return FrozenFile(_text(await authorizer.request(SecretsOperation.READ, policy_path)))
        await authorizer.check(SecretsOperation.UPDATE, policy_path)
        return SubmissionFile(partial(self._change_settings, authorizer, path), _check_start)

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        """Does nothing, so that a shell's `>`, which truncates first, works."""

    @override
    async def remove(self, authorizer: Authorizer, path: str) -> None:
        """Permanently deletes the secret with all its versions."""
        await authorizer.request(SecretsOperation.DELETE, f"{self.mount}/metadata/{path}", UnlinkFields())

    async def _change_settings(self, authorizer: Authorizer, path: str, text: bytes) -> None:
        """Applies the JSON written to a metadata file."""
        data = _settings(text)
        policy_path = f"{self.mount}/metadata/{path}"
        is_refused = not authorizer.may(SecretsOperation.UPDATE, policy_path, data)
        if is_refused and authorizer.may(SecretsOperation.READ, policy_path):
            # An editor writes all settings back, also those that a share does not let it change.
            stored = (await authorizer.request(SecretsOperation.READ, policy_path)).data or {}
            data = {name: value for name, value in data.items() if value != stored.get(name)}
        await authorizer.request(SecretsOperation.UPDATE, policy_path, data)


def _text(shown: SecretsResponse) -> bytes:
    return json.dumps(shown.data, indent=2, ensure_ascii=False).encode() + b"\n"


def _settings(text: bytes) -> dict[str, Any]:
    """Parses a metadata file. Unknown fields are refused, since a write cannot return a warning."""
    data = {name: value for name, value in _object(text).items() if name not in _SHOWN_ONLY}
    if unknown := [name for name in data if name not in METADATA_FIELDS]:
        raise errors.InvalidArgument(f"{unknown[0][:80]!r} is not a setting of a secret")
    return data


def _check_start(text: bytes) -> None:
    if is_settled_json(decode_start(text)):
        check_metadata(_settings(text))


def _object(text: bytes) -> Mapping[str, Any]:
    try:
        data = json.loads(decode_text(text))
    except (ValueError, RecursionError) as error:
        raise errors.InvalidArgument(f"the settings are not valid JSON: {error}") from None
    if not isinstance(data, dict):
        raise errors.InvalidArgument("the settings must be a JSON object")
    return data
