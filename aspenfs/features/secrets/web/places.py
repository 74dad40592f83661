"""What a page is about: a secret, a key or a folder of either, with its visitor and its paths in policies."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.access.core.request import JSON, ExactPath, SecretsEngine, SecretsOperation
from aspenfs.access.core.router import Authorizer
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.rows import METADATA, check_path
from aspenfs.features.secrets.core.kv.unversioned import UnversionedEngine
from aspenfs.features.secrets.core.kv.versions import SecretVersion
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.tree.key_names import as_bytes, as_text
from aspenfs.features.secrets.web.addresses import address_of
from aspenfs.features.site.api import Visit, no_page
from aspenfs.limits import KEY_BYTES_MAX, KIB
from aspenfs.state_machine.endings import written_ns

EDITED_BYTES_MAX: Final = 64 * KIB  # of a value in a form, whose encoding can take six times as much


class SecretPlace:
    """A secret or folder in a KV mount. `name` lacks the mount, which `top` has."""

    def __init__(self, who: Authorizer, mount: str, name: str, engine: SecretsEngine) -> None:
        assert isinstance(engine, KvEngine | UnversionedEngine)
        if name != name.encode(errors="replace").decode():
            raise no_page()
        if name:
            check_path(name.removesuffix("/"))
        self.who, self.mount, self.name, self.top = who, mount, name, f"{mount}/"
        self.versions, self.folders = engine.versions, engine.folders
        self.has_versions = isinstance(engine, KvEngine)
        self.is_folder = not name or name.endswith("/")
        self.address = address_of(self.top + name, "secrets")

    def path(self, name: str, kind: str = "data") -> str:
        return (f"{self.top}{kind}/{name}" if self.has_versions else self.top + name).rstrip("/")

    def listing(self, folder: str) -> str:
        return self.path(folder, "metadata")

    def may(self, operation: SecretsOperation, kind: str = "data", data: JSON | None = None) -> bool:
        return self.who.may(operation, self.path(self.name, kind), data)

    async def request(self, operation: SecretsOperation, kind: str, /, **data: Any) -> Any:
        return (await self.who.request(operation, self.path(self.name, kind), data)).data

    def heading(self, visit: Visit) -> dict[str, Any]:
        """Returns the values of `secret.html`, which all pages of one secret extend."""
        has_history = self.has_versions and self.may(SecretsOperation.READ, "metadata")
        return {"path": self.top + self.name, "has_history": has_history, "is_recent": visit.is_recent}

    def has(self, name: str) -> bool:
        return self.folders.has_below(name[:-1]) if name.endswith("/") else self.versions.has(name)

    async def names(self, after: str, limit: int) -> Sequence[str]:
        with suppress(errors.NotFound):
            return list(
                (await self.request(SecretsOperation.LIST, "metadata", after=after, limit=limit))["keys"]
            )
        return []

    def walk(self, after: str) -> Iterator[str]:
        start = METADATA + self.name
        return (row[len(start) :] for row in self.versions.storage.walk(start, after=after and start + after))

    async def described(self, names: Sequence[str]) -> dict[str, tuple[str, float]]:
        """Returns a remark and the time of the last write for secrets of this folder."""
        await self.versions.load(self.name[:-1], names)
        found = {}
        for name in names:
            metadata = await self.versions.metadata(self.name + name)
            if metadata and (newest := metadata.versions.get(metadata.current)):
                remark = f"version {metadata.current}" if self.has_versions else ""
                is_live = newest.is_readable(self.versions.clock.time_ns())
                found[name] = remark if is_live else "deleted", newest.created_ns / 1e9
        return found


class KeyPlace:
    """A key or folder of kv/. Its methods are those that `folders.py` uses of a `SecretPlace`."""

    top = ""

    def __init__(self, who: Authorizer, name: str, keys: PlainKeys) -> None:
        if len(as_bytes(name)) > KEY_BYTES_MAX:
            raise errors.NameTooLong(f"a key has at most {KEY_BYTES_MAX} bytes")
        self.who, self.name, self._keys = who, name, keys

    def path(self, name: str) -> str:
        return ExactPath(f"keys/{name}")

    def listing(self, folder: str) -> str:
        return self.path(folder)

    def has(self, name: str) -> bool:
        if name.endswith("/"):
            return next(self._keys.components(as_bytes(name)), None) is not None
        return self._keys.get(name) is not None

    async def names(self, after: str, limit: int) -> Sequence[str]:
        await self.who.check(SecretsOperation.LIST, self.listing(self.name))  # the API's list has no pages
        found = map(as_text, self._keys.components(as_bytes(self.name), as_bytes(after)))
        return list(islice((name for name in found if not after or name != after), limit))

    def walk(self, after: str) -> Iterator[str]:
        return map(as_text, self._keys.walk(as_bytes(self.name), as_bytes(after)))

    async def described(self, names: Sequence[str]) -> dict[str, tuple[str, float]]:
        found = {}
        for name in names:
            await trio.lowlevel.checkpoint()  # each value may have a megabyte
            if record := self._keys.get(self.name + name):
                found[name] = f"{len(record.value):,} B", written_ns(record) / 1e9
        return found


def mark_of(found: SecretVersion | None) -> str:
    """Returns what a form notes of the version that it has shown. A number alone can be used again."""
    return f"{found.number}.{found.version.created_ns}" if found and found.value else ""


def require_recent(visit: Visit) -> None:
    """Guards every form of a secret, since a week-old cookie could otherwise share it or replace it."""
    if not visit.is_recent:
        raise errors.NotPermitted("nothing was revealed or changed, because that needs a recent sign-in")
