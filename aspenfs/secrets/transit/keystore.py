"""KeyStore: finds keys, and changes them so that no change of another node is lost.

Each change is conditional on the revision of the key's row; who comes second reads again and decides again.
What was read is kept for as long as the row has the same revision, so nothing stale is ever used.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile
from typing import Final

from aspenfs import errors
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.storage import Storage
from aspenfs.secrets.transit.keys import (
    ID_BYTES,
    KEYS,
    REMAINS,
    ROTATIONS,
    VERSION_MAX,
    VERSIONS,
    Key,
    Remains,
    Version,
    check_name,
    rows_of,
    version_row,
)
from aspenfs.secrets.transit.keytypes import HMAC_KEY_BYTES, KeyType
from aspenfs.secrets.work import Work

ATTEMPTS: Final = 32  # of a change, each after somebody else's has come first
KEYS_KEPT_MAX: Final = 1_024  # read and parsed; then the least recently used one goes
VERSIONS_KEPT_MAX: Final = 20_000  # of all keys, some 10 MB
ROWS_AT_ONCE: Final = 100  # limits.TXN_OPS_MAX, with room for the rows of the key
BYTES_AT_ONCE: Final = 512 * 1024
RESTORE_NS_MAX: Final = 3_600 * 10**9  # how long a restore may take
GENERATION_US_MAX: Final = 2_000  # a key that takes longer is made elsewhere

Rows = Mapping[str, bytes | None]


@dataclass(slots=True)
class StoredKey:
    """A key as of `revision`, with those versions that were read."""

    key: Key
    revision: int
    versions: dict[int, Version] = field(default_factory=dict)


class KeyStore:
    def __init__(self, storage: Storage, clock: Clock, entropy: Entropy, work: Work) -> None:
        self.storage, self._clock, self._entropy, self._work = storage, clock, entropy, work
        self._kept: Lru[str, StoredKey] = Lru(VERSIONS_KEPT_MAX)

    # --- reading ---

    async def find(self, name: str) -> StoredKey | None:
        check_name(name)
        path = KEYS + name
        try:
            stat = self.storage.stat(path)
        except errors.Sealed:
            self._kept.clear()  # no keys in memory that nobody may use
            raise
        kept = self._kept.get(name)
        if stat is None:
            self._kept.drop(name)
            return None
        if kept is not None and kept.revision == stat.revision:
            return kept
        entry = await self.storage.get(path)
        if entry is None:
            return None
        found = StoredKey(Key.unpacked(name, entry.value), entry.revision)
        if kept is not None and kept.key.id == found.key.id:
            found.versions = {
                number: version
                for number, version in kept.versions.items()
                if number >= found.key.oldest_version
            }
        return self._keep(found)

    def _keep(self, found: StoredKey) -> StoredKey:
        """A key counts by its versions, but as so many at least that `KEYS_KEPT_MAX` keys fill the cache."""
        size = max(len(found.versions), -(-VERSIONS_KEPT_MAX // KEYS_KEPT_MAX))
        return self._kept.keep(found.key.name, found, size)

    async def versions(self, found: StoredKey, numbers: Iterable[int]) -> Mapping[int, Version]:
        """Those of `numbers` that exist and may be used."""
        wanted = {
            number for number in numbers if found.key.oldest_version <= number <= found.key.latest_version
        }
        result = {number: found.versions[number] for number in wanted if number in found.versions}
        missing = sorted(wanted - result.keys())
        if not missing:
            return result
        result.update(await self._read(found.key, missing))
        found.versions.update(result)
        if self._kept.get(found.key.name) is found:
            self._keep(found)
        return result

    async def all_versions(self, key: Key) -> Mapping[int, Version]:
        """Those too that the policy does not allow to be used now."""
        return await self._read(key, range(max(key.min_available_version, 1), key.latest_version + 1))

    async def _read(self, key: Key, numbers: Sequence[int]) -> Mapping[int, Version]:
        result: dict[int, Version] = {}
        for begin in range(0, len(numbers), ROWS_AT_ONCE):
            page = numbers[begin : begin + ROWS_AT_ONCE]
            paths = [version_row(key.id, number) for number in page]
            for number, path, entry in zip(page, paths, await self.storage.get_many(paths), strict=True):
                if entry is not None:  # otherwise it was trimmed in this moment
                    result[number] = Version.unpacked(path, entry.value)
        return result

    async def version(self, found: StoredKey, number: int) -> Version:
        version = (await self.versions(found, [number])).get(number)
        if version is None:
            raise errors.InvalidArgument("no such key version")
        return version

    # --- changing ---

    async def create(self, key: Key, secret: bytes = b"") -> bool:
        """With its first version. False if there is such a key already: it stays as it is.

        `secret`: what the version is made of, if it comes from outside."""
        if await self.find(key.name) is not None:  # before seconds go into another RSA key
            return False
        version = await self._new_version(key, secret)
        key = replace(key, id=self._entropy.random_bytes(ID_BYTES).hex(), rotated_ns=version.created_ns)
        rows = {**rows_of(key), version_row(key.id, 1): version.packed()}
        try:
            await self.storage.commit(rows, {KEYS + key.name: 0})
        except errors.Conflict:
            return False
        return True

    async def change(self, name: str, decide: Callable[[Key], Key], absent: str) -> Key:
        """What `decide` makes of the key; it is asked again when somebody else was faster.

        `absent`: the message if there is no such key."""
        return await self._change(name, lambda key: (decide(key), {}), absent)

    async def rotate(
        self, name: str, absent: str, is_due: Callable[[Key], bool] = lambda key: True, secret: bytes = b""
    ) -> None:
        """With one more version, unless `is_due` finds, with the key as it is by then, that it needs none.

        `secret`: as for `create`."""
        found = await self.find(name)
        if found is None:
            raise errors.InvalidArgument(absent)
        if not is_due(found.key):
            return
        if not found.key.may_rotate and not secret:
            raise errors.InvalidArgument(f"imported key {name} does not allow rotation within Vault")
        version = await self._new_version(found.key, secret)

        def decide(key: Key) -> tuple[Key, Rows]:
            if key.id != found.key.id:
                raise errors.Conflict(f"key {name} was made again meanwhile")
            if not is_due(key):
                return key, {}
            number = key.latest_version + 1
            if number > VERSION_MAX:
                raise errors.InvalidArgument(f"key {name} has {VERSION_MAX} versions, more may not be")
            turned = replace(key, latest_version=number, rotated_ns=version.created_ns, imported=bool(secret))
            return turned, {version_row(key.id, number): version.packed()}

        await self._change(name, decide, absent)

    async def trim(self, name: str, decide: Callable[[Key], Key], absent: str) -> Key:
        """As `change`; the versions before the new `min_available_version` are gone then."""

        def with_remains(key: Key) -> tuple[Key, Rows]:
            trimmed = decide(key)
            return trimmed, {REMAINS + key.id: Remains(trimmed.min_available_version).packed()}

        key = await self._change(name, with_remains, absent)
        await self._purge(key.id)
        return key

    async def remove(self, name: str, check: Callable[[Key], None], absent: str) -> None:
        """For good. `check` may raise."""
        for _ in range(ATTEMPTS):
            found = await self.find(name)
            if found is None:
                raise errors.InvalidArgument(absent)
            check(found.key)
            rows = {KEYS + name: None, ROTATIONS + name: None, **_leave(found.key)}
            if await self._commits(rows, {KEYS + name: found.revision}):
                await self._purge(found.key.id)
                return
        raise _changes_all_the_time(name)

    async def restore(self, key: Key, versions: Sequence[tuple[int, Version]], *, force: bool) -> bool:
        """A key with the versions that it had. False if there is one of that name, unless by `force`.

        The versions come first, under an id that no key has yet; then the key's row makes them count."""
        check_name(key.name)
        key = replace(key, id=self._entropy.random_bytes(ID_BYTES).hex())
        remains = Remains(key.latest_version + 1, self._clock.time_ns() + RESTORE_NS_MAX)
        revision = await self.storage.commit({REMAINS + key.id: remains.packed()}, {REMAINS + key.id: 0})
        for page in _pages(key.id, versions):
            await self.storage.commit(page)
        for _ in range(ATTEMPTS):
            former = await self.find(key.name)
            if former is not None and not force:
                await self._purge(key.id)
                return False
            rows = {**rows_of(key, former.key if former else None), REMAINS + key.id: None}
            if former is not None:
                rows.update(_leave(former.key))
            expected = {KEYS + key.name: former.revision if former else 0, REMAINS + key.id: revision}
            if await self._commits(rows, expected):
                if former is not None:
                    await self._purge(former.key.id)
                return True
        # `finish_removals` may have removed the note before the last versions were written.
        await self.storage.commit(_leave(key))
        await self._purge(key.id)
        raise _changes_all_the_time(key.name)

    async def finish_removals(self, now_ns: int) -> None:
        """What was interrupted: a node stopped while it removed versions, or restored a key."""
        for key_id in self.storage.names(REMAINS):
            path = REMAINS + key_id
            entry = await self.storage.get(path)
            if entry is None:
                continue
            remains = Remains.unpacked(path, entry.value)
            if remains.from_ns > now_ns:
                continue
            # Written anew, so that a restore that still goes on cannot succeed any more.
            if await self._commits({path: Remains(remains.below).packed()}, {path: entry.revision}):
                await self._purge(key_id)

    async def _change(self, name: str, decide: Callable[[Key], tuple[Key, Rows]], absent: str) -> Key:
        for _ in range(ATTEMPTS):
            found = await self.find(name)
            if found is None:
                raise errors.InvalidArgument(absent)
            key, rows = decide(found.key)
            if key == found.key:
                return key
            if await self._commits({**rows_of(key, found.key), **rows}, {KEYS + name: found.revision}):
                return key
        raise _changes_all_the_time(name)

    async def _commits(self, rows: Rows, expected: Mapping[str, int]) -> bool:
        try:
            await self.storage.commit(rows, expected)
        except errors.Conflict:
            return False
        return True

    async def _purge(self, key_id: str) -> None:
        """Removes the versions that `Remains` names, then the note itself."""
        path = REMAINS + key_id
        entry = await self.storage.get(path)
        if entry is None:
            return
        end = version_row(key_id, Remains.unpacked(path, entry.value).below)
        while page := list(
            islice(takewhile(lambda row: row < end, self.storage.walk(f"{VERSIONS}{key_id}/")), ROWS_AT_ONCE)
        ):
            await self.storage.commit(dict.fromkeys(page))
        await self._commits({path: None}, {path: entry.revision})

    async def _new_version(self, key: Key, secret: bytes) -> Version:
        secret = secret or await self._generate(key.key_type, key.key_size)
        hmac_key = secret if key.type == "hmac" else self._entropy.random_bytes(HMAC_KEY_BYTES)
        return Version(self._clock.time_ns(), secret, hmac_key)

    async def _generate(self, key_type: KeyType, size: int) -> bytes:
        if size:
            return self._entropy.random_bytes(size)
        if key_type.generation_us > GENERATION_US_MAX:
            return await self._work(lambda: key_type.generate(self._entropy))
        return key_type.generate(self._entropy)


def _leave(key: Key) -> Rows:
    """Notes that all versions of a key have to go."""
    return {REMAINS + key.id: Remains(key.latest_version + 1).packed()}


def _pages(key_id: str, versions: Sequence[tuple[int, Version]]) -> Iterable[Rows]:
    """The rows of versions, as many together as one commit takes."""
    page: dict[str, bytes | None] = {}
    size = 0
    for number, version in versions:
        row = version.packed()
        if page and (len(page) == ROWS_AT_ONCE or size + len(row) > BYTES_AT_ONCE):
            yield page
            page, size = {}, 0
        page[version_row(key_id, number)] = row
        size += len(row)
    yield page


def _changes_all_the_time(name: str) -> errors.Conflict:
    return errors.Conflict(f"key {name} changes all the time: try again")
