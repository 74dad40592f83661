"""What a page is about: a secret, a key or a folder of either, with its visitor and its paths in policies."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.key_record import describe_key
from aspenfs.features.access.core.decision import decide
from aspenfs.features.access.core.request import JSON, ExactPath, SecretsEngine, SecretsOperation, from_root
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.access.core.writers import token_writer
from aspenfs.features.secrets.core.kv.copies import is_copy_of
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.rows import METADATA, RAW, SecretValue, check_path
from aspenfs.features.secrets.core.kv.unversioned import UnversionedEngine
from aspenfs.features.secrets.core.kv.versions import SecretVersion
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.service.changes import may_find
from aspenfs.features.secrets.tree.key_names import as_bytes, as_text
from aspenfs.features.secrets.web.addresses import address_of
from aspenfs.features.secrets.web.entry_facts import EntryFacts
from aspenfs.features.site.api import Visit, no_page
from aspenfs.limits import KEY_BYTES_MAX, KIB
from aspenfs.state_machine.history import history
from aspenfs.state_machine.history.attribution import WritingAs
from aspenfs.state_machine.history.endings import written_ns
from aspenfs.state_machine.history.lazy_values import LazyValues
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end
from aspenfs.stored.rollback import is_scratch

EDITED_BYTES_MAX: Final = 64 * KIB  # of the values in a form, whose encoding can take six times as much


class SecretPlace:
    """A secret or folder in a KV mount. `name` lacks the mount, which `top` has."""

    def __init__(self, authorizer: Authorizer, mount: str, name: str, engine: SecretsEngine) -> None:
        assert isinstance(engine, KvEngine | UnversionedEngine)
        if name != name.encode(errors="replace").decode():
            raise no_page()
        if name:
            check_path(name.removesuffix("/"))
        self.authorizer = authorizer
        self.mount = mount
        self.name = name
        self.top = f"{mount}/"
        self.versions = engine.versions
        self.folders = engine.folders
        self.has_versions = isinstance(engine, KvEngine)
        self.is_folder = not name or name.endswith("/")
        self.address = address_of(self.top + name, "secrets")

    def path(self, name: str, kind: str = "data") -> str:
        return (f"{self.top}{kind}/{name}" if self.has_versions else self.top + name).rstrip("/")

    def listing(self, folder: str) -> str:
        return self.path(folder, "metadata")

    def may(self, operation: SecretsOperation, kind: str = "data", data: JSON | None = None) -> bool:
        return self.authorizer.may(operation, self.path(self.name, kind), data)

    async def may_read_version(self, number: int) -> bool:
        """Whether the visitor may read a version, or for 0 the newest one."""

        def may_read(path: str) -> bool:
            return self.authorizer.may(SecretsOperation.READ, from_root(self.mount, path))

        if not self.may(SecretsOperation.READ, data={"version": number} if number else {}):
            return False
        if number and await self.is_for_root(number):
            return False
        return not await self.versions.is_withheld(self.name, number, may_read)

    async def is_for_root(self, number: int) -> bool:
        return await self.versions.is_for_root(self.name, number, self.authorizer.identity)

    async def live_copies(self) -> list[str]:
        """Returns the paths of the editors' copies beside this secret, if the visitor may list them."""
        folder, slash, _ = self.name.rpartition("/")
        if not self.authorizer.may(SecretsOperation.LIST, self.listing(folder)):
            return []
        beside = (folder + slash + name for name in self.versions.storage.names(METADATA + folder + slash))
        copies = [name for name in beside if is_copy_of(name, self.name)]
        return [self.top + name for name in copies if await self.folders.is_live(name)]

    async def request(self, operation: SecretsOperation, kind: str, /, **data: Any) -> Any:
        return (await self.authorizer.request(operation, self.path(self.name, kind), data)).data

    def may_write(self, found: SecretVersion | None) -> bool:
        """Whether the visitor can save a form, which needs the stored fields to keep the untouched ones."""
        if found is None:
            return self.may(SecretsOperation.CREATE)
        return self.may(SecretsOperation.READ) and self.may(SecretsOperation.UPDATE)

    async def look(self, number: int = 0) -> SecretVersion | None:
        """Returns a version for a page that shows only the names of its fields, and audits that as a list."""
        if not self.may(SecretsOperation.CREATE):
            self.authorizer.require(SecretsOperation.READ, self.path(self.name))
        with self.authorizer.record(SecretsOperation.LIST, self.path(self.name)):
            return await self.versions.read(self.name, number)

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

    async def described(self, names: Sequence[str]) -> dict[str, EntryFacts]:
        """Returns a remark and the time of the last write for secrets of this folder."""
        await self.versions.load(self.name[:-1], names)
        facts = {}
        for name in names:
            metadata = await self.versions.metadata(self.name + name)
            if metadata and (newest := metadata.versions.get(metadata.current)):
                remark = f"version {metadata.current}" if self.has_versions else ""
                is_live = newest.is_readable(self.versions.clock.time_ns())
                facts[name] = EntryFacts(newest.created_ns / 1e9, remark if is_live else "deleted")
        return facts


class KeyPlace:
    """A key or folder of kv/. It has the methods that `folders.py` uses of a `SecretPlace`."""

    top = ""

    def __init__(self, authorizer: Authorizer, name: str, keys: PlainKeys, store: Store) -> None:
        if len(as_bytes(name)) > KEY_BYTES_MAX:
            raise errors.NameTooLong(f"a key name must be at most {KEY_BYTES_MAX} bytes long")
        self.authorizer = authorizer
        self.name = name
        self._keys = keys
        self._store = store

    def path(self, name: str) -> str:
        return ExactPath(f"keys/{name}")

    def listing(self, folder: str) -> str:
        return self.path(folder)

    def has(self, name: str) -> bool:
        if name.endswith("/"):
            return next(self._keys.components(as_bytes(name)), None) is not None
        return self._keys.get(name) is not None

    async def names(self, after: str, limit: int) -> Sequence[str]:
        await self.authorizer.check(
            SecretsOperation.LIST, self.listing(self.name)
        )  # the API's list has no pages
        components = map(as_text, self._keys.components(as_bytes(self.name), as_bytes(after)))
        return list(islice((name for name in components if not after or name != after), limit))

    def walk(self, after: str) -> Iterator[str]:
        return map(as_text, self._keys.walk(as_bytes(self.name), as_bytes(after)))

    async def described(self, names: Sequence[str]) -> dict[str, EntryFacts]:
        facts = {}
        for name in names:
            await trio.lowlevel.checkpoint()  # each value may have a megabyte
            if row := self._keys.get(self.name + name):
                record = describe_key(as_bytes(self.name + name), row, with_value=False)
                facts[name] = EntryFacts(written_ns(row) / 1e9, record=record)
        return facts

    def may_read(self, name: str, value: PastValue) -> bool:
        """Judges a value of a key that the visitor may read. An earlier one needs `sudo`, unless etcd's API
        would give it, by a read at an old revision. So does one that has moved, perhaps into secrets/.
        """
        if not value.ended or self.authorizer.may_sudo(SecretsOperation.READ, self.path(name)):
            return True
        with suppress(errors.Compacted):
            rows = LazyValues(self._store.all_rows())
            history.check_readable(rows, value.ended - 1, value.ended)
            served = history.get_at(rows, KEYS + as_bytes(name), value.ended - 1)
            is_served = served is not None and served.value == value.record.value and not value.has_left
            return is_served and self.authorizer.may_freely(SecretsOperation.READ, self.path(name))
        return False

    def require_readable(self, value: PastValue) -> None:
        """Raises AccessDenied, and audits that, unless `may_read` allows this value of the key."""
        if not self.may_read(self.name, value):
            with self.authorizer.record(SecretsOperation.READ, self.path(self.name)):
                raise errors.AccessDenied(
                    f"reading this earlier value requires sudo on {self.path(self.name)}"
                )

    def shows_history(self, key: bytes) -> bool:
        """Whether the visitor may read a key, and has either named it or could find it."""
        name = as_text(key)
        is_found = name == self.name or may_find(self.authorizer, self.path(name))
        return is_found and self.authorizer.may(SecretsOperation.READ, self.path(name))

    def readable(self, key: bytes, values: list[PastValue]) -> list[PastValue]:
        """Returns those values of any key that the visitor may see."""
        if not self.shows_history(key):
            return []
        return [value for value in values if self.may_read(as_text(key), value)]

    def require_change(self, value: bytes | None, *, exists: bool) -> None:
        """Raises AccessDenied unless the visitor may write this value to the key, or for None delete it."""
        path = self.path(self.name)
        if value is None:
            decide(self.authorizer.subject, SecretsOperation.DELETE, path, data={}).require()
            return
        operation = SecretsOperation.UPDATE if exists else SecretsOperation.CREATE
        decide(self.authorizer.subject, operation, path, data=SecretValue(RAW, value).fields()).require()

    @contextmanager
    def changing(self, value: bytes | None, *, exists: bool) -> Iterator[None]:
        """Checks, audits and attributes a rollback's change of the key, which is no request to keys/."""
        operation = SecretsOperation.DELETE if value is None else SecretsOperation.UPDATE
        with (
            self.authorizer.record(operation, self.path(self.name)),
            WritingAs(token_writer(self.authorizer.identity)),
        ):
            self.require_change(value, exists=exists)
            yield

    async def deleted(self, words: Sequence[str], after: str, limit: int) -> list[str]:
        """Returns the deleted keys below this folder whose last value the visitor may read, and whose own
        folder it may list. Like a folder's rollback, it omits leased and renamed keys and editors' files.
        """
        begin = KEYS + as_bytes(self.name)
        names = list[str]()
        start = begin + as_bytes(after) + b"\0"
        while len(names) < limit and (key := self._store.first_with_history(start, prefix_end(begin))):
            await trio.lowlevel.checkpoint()
            start = key + b"\0"
            below = as_text(key[len(begin) :])
            if all(map(below.casefold().__contains__, words)) and self._can_return(self.name + below):
                names.append(below)
        return names

    def _can_return(self, name: str) -> bool:
        """Whether a key is deleted, and `deleted` should list it for this visitor."""
        listing = self.listing(name[: name.rfind("/") + 1])
        if not self.authorizer.may(SecretsOperation.LIST, listing):
            return False
        if self._keys.get(name) or is_scratch(as_bytes(name)):
            return False
        values = self._store.past_values(KEYS + as_bytes(name))
        if not values:
            return False
        last = values[0]
        if last.ending is None or last.ending.moved_to or last.record.lease:
            return False
        return self.may_read(name, last)


def version_id(found: SecretVersion) -> str:
    """Returns what tells a version from all others. A number alone can be used again."""
    return f"{found.number}.{found.version.created_ns}"


def mark_of(found: SecretVersion | None) -> str:
    """Returns the id of a version that can be read, and otherwise an empty text."""
    return version_id(found) if found and found.value else ""


def state_of(found: SecretVersion | None) -> str:
    """Returns what a button declares of the version that its page shows, which may be a deleted one."""
    if found is None:
        return ""
    return f"{version_id(found)} {'readable' if found.value else 'deleted'}"


def require_recent(visit: Visit) -> None:
    """Guards the editor. `section.py` leads the other forms of a secret through the sign-in."""
    if not visit.is_recent:
        raise errors.NotPermitted(
            "nothing was revealed or changed, because this action requires a recent sign-in"
        )
