"""Reads, caches and changes transit keys without losing the concurrent changes of other nodes.

Each change is conditional on the revision of the key's row, and is decided again after a conflict. A cached
key is used only while its row has the same revision, so it is never stale.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, takewhile
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.executor import Executor, KeyGeneration
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.transit.keys import (
    ID_BYTES,
    KEYS,
    PENDING_PURGES,
    ROTATIONS,
    VERSION_MAX,
    VERSIONS,
    KeyVersion,
    PendingPurge,
    TransitKey,
    check_name,
    rows_of,
    version_row,
)
from aspenfs.features.secrets.core.transit.keytypes import HMAC_KEY_BYTES, KeyType
from aspenfs.limits import TXN_ATTEMPTS_MAX
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

KEYS_KEPT_MAX: Final = 1_024  # parsed keys in the LRU cache
VERSIONS_KEPT_MAX: Final = 20_000  # of all keys, some 10 MB
ROWS_AT_ONCE: Final = 100  # limits.TXN_OPS_MAX, with room for the rows of the key
BYTES_AT_ONCE: Final = 512 * 1024
RESTORE_NS_MAX: Final = 3_600 * 10**9  # how long a restore may take
GENERATION_US_MAX: Final = 2_000  # slower keys are generated off the event loop

Rows = Mapping[str, bytes | None]


@dataclass(slots=True)
class StoredKey:
    """A key at `revision`, with a cache of the versions that have been read so far."""

    key: TransitKey
    revision: int
    versions: dict[int, KeyVersion] = field(default_factory=dict)


class KeyStore:
    def __init__(self, storage: EngineStorage, clock: Clock, entropy: Entropy, work: Executor) -> None:
        self.storage = storage
        self._clock = clock
        self._entropy = entropy
        self._work = work
        self._kept: Lru[str, StoredKey] = Lru(VERSIONS_KEPT_MAX)  # a cache of parsed keys, by name

    # --- reading ---

    async def find(self, name: str) -> StoredKey | None:
        check_name(name)
        path = KEYS + name
        try:
            stat = self.storage.stat(path)
        except errors.Sealed:
            self._kept.clear()  # a sealed node keeps no keys in its cache
            raise
        cached = self._kept.get(name)
        if stat is None:
            self._kept.drop(name)
            return None
        if cached is not None and cached.revision == stat.revision:
            return cached
        entry = await self.storage.get(path)
        if entry is None:
            return None
        stored = StoredKey(TransitKey.unpacked(name, entry.value), entry.revision)
        if cached is not None and cached.key.id == stored.key.id:
            stored.versions = {
                number: version
                for number, version in cached.versions.items()
                if number >= stored.key.oldest_version
            }
        return self._keep(stored)

    def _keep(self, found: StoredKey) -> StoredKey:
        """Caches a key. Its size is its number of versions, with a minimum that limits the cache to
        `KEYS_KEPT_MAX` keys.
        """
        size_min = -(-VERSIONS_KEPT_MAX // KEYS_KEPT_MAX)  # rounded up
        size = max(len(found.versions), size_min)
        return self._kept.keep(found.key.name, found, size)

    async def versions(self, found: StoredKey, numbers: Iterable[int]) -> Mapping[int, KeyVersion]:
        """Returns the versions among `numbers` that exist and that the key's policy allows."""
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

    async def all_versions(self, key: TransitKey) -> Mapping[int, KeyVersion]:
        """Returns all untrimmed versions of a key, including those that its policy currently forbids."""
        return await self._read(key, range(max(key.min_available_version, 1), key.latest_version + 1))

    async def _read(self, key: TransitKey, numbers: Sequence[int]) -> Mapping[int, KeyVersion]:
        result: dict[int, KeyVersion] = {}
        for begin in range(0, len(numbers), ROWS_AT_ONCE):
            page = numbers[begin : begin + ROWS_AT_ONCE]
            paths = [version_row(key.id, number) for number in page]
            for number, path, entry in zip(page, paths, await self.storage.get_many(paths), strict=True):
                if entry is not None:  # otherwise it was trimmed in this moment
                    result[number] = KeyVersion.unpacked(path, entry.value)
        return result

    async def version(self, found: StoredKey, number: int) -> KeyVersion:
        version = (await self.versions(found, [number])).get(number)
        if version is None:
            raise errors.InvalidArgument("no such key version")
        return version

    # --- changing ---

    async def create(self, key: TransitKey, secret: bytes = b"") -> bool:
        """Creates a key with its first version. Returns False, and changes nothing, if the name is taken.

        `secret` is the key material of an imported key; by default it is generated.
        """
        if await self.find(key.name) is not None:  # checked first, since an RSA key takes seconds
            return False
        version = await self._new_version(key, secret)
        key = replace(key, id=self._entropy.random_bytes(ID_BYTES).hex(), rotated_ns=version.created_ns)
        rows = {**rows_of(key), version_row(key.id, 1): version.packed()}
        try:
            await self.storage.commit(rows, {KEYS + key.name: 0})
        except errors.Conflict:
            return False
        return True

    async def change(self, name: str, decide: Callable[[TransitKey], TransitKey], absent: str) -> TransitKey:
        """Replaces a key by `decide(key)`, which is called again after a conflict. Returns the new key.

        Raises InvalidArgument with the message `absent` if there is no such key.
        """
        return await self._change(name, lambda key: (decide(key), {}), absent)

    async def rotate(
        self,
        name: str,
        absent: str,
        is_due: Callable[[TransitKey], bool] = lambda key: True,
        secret: bytes = b"",
    ) -> None:
        """Adds a version to a key, unless `is_due`, which is checked again before the commit, returns False.

        `secret` is the key material of an imported version; by default it is generated.
        """
        stored = await self.find(name)
        if stored is None:
            raise errors.InvalidArgument(absent)
        if not is_due(stored.key):
            return
        if not stored.key.may_rotate and not secret:
            raise errors.InvalidArgument(f"imported key {name} does not allow rotation within Vault")
        version = await self._new_version(stored.key, secret)

        def decide(key: TransitKey) -> tuple[TransitKey, Rows]:
            if key.id != stored.key.id:
                raise errors.Conflict(f"key {name} was recreated meanwhile")
            if not is_due(key):
                return key, {}
            number = key.latest_version + 1
            if number > VERSION_MAX:
                raise errors.InvalidArgument(f"key {name} has reached the limit of {VERSION_MAX} versions")
            rotated = replace(
                key, latest_version=number, rotated_ns=version.created_ns, imported=bool(secret)
            )
            return rotated, {version_row(key.id, number): version.packed()}

        await self._change(name, decide, absent)

    async def trim(self, name: str, decide: Callable[[TransitKey], TransitKey], absent: str) -> TransitKey:
        """Changes a key like `change`, then removes the versions before its new `min_available_version`."""

        def with_remains(key: TransitKey) -> tuple[TransitKey, Rows]:
            trimmed = decide(key)
            return trimmed, {PENDING_PURGES + key.id: PendingPurge(trimmed.min_available_version).packed()}

        key = await self._change(name, with_remains, absent)
        await self._purge(key.id)
        return key

    async def remove(self, name: str, check: Callable[[TransitKey], None], absent: str) -> None:
        """Deletes a key and all its versions permanently. `check` is called first, and may raise to
        refuse.
        """
        retry = Retry(_contended(name))
        while retry.attempt():
            stored = await self.find(name)
            if stored is None:
                raise errors.InvalidArgument(absent)
            check(stored.key)
            rows = {KEYS + name: None, ROTATIONS + name: None, **_purge_marker(stored.key)}
            if await self._commits(rows, {KEYS + name: stored.revision}):
                await self._purge(stored.key.id)
                return

    async def restore(
        self, key: TransitKey, versions: Sequence[tuple[int, KeyVersion]], *, force: bool
    ) -> bool:
        """Stores a key with the versions from its backup. Returns False if the name is taken and `force` is
        not set.

        The versions are written first, under a new id; writing the key's row then makes them visible.
        """
        check_name(key.name)
        key = replace(key, id=self._entropy.random_bytes(ID_BYTES).hex())
        # If this node stops before the end, this row lets `finish_removals` clean up after it.
        remains = PendingPurge(key.latest_version + 1, self._clock.time_ns() + RESTORE_NS_MAX)
        revision = await self.storage.commit(
            {PENDING_PURGES + key.id: remains.packed()}, {PENDING_PURGES + key.id: 0}
        )
        for page in _pages(key.id, versions):
            await self.storage.commit(page)
        for _ in range(TXN_ATTEMPTS_MAX):
            former = await self.find(key.name)
            if former is not None and not force:
                await self._purge(key.id)
                return False
            rows = {**rows_of(key, former.key if former else None), PENDING_PURGES + key.id: None}
            if former is not None:
                rows.update(_purge_marker(former.key))
            expected = {KEYS + key.name: former.revision if former else 0, PENDING_PURGES + key.id: revision}
            if await self._commits(rows, expected):
                if former is not None:
                    await self._purge(former.key.id)
                return True
        # `finish_removals` may have removed that row before the last versions were written.
        await self.storage.commit(_purge_marker(key))
        await self._purge(key.id)
        raise errors.Conflict(_contended(key.name))

    async def finish_removals(self, now_ns: int) -> None:
        """Removes the versions left behind by a node that stopped during a trim, a deletion or a restore."""
        for key_id in self.storage.names(PENDING_PURGES):
            path = PENDING_PURGES + key_id
            entry = await self.storage.get(path)
            if entry is None:
                continue
            remains = PendingPurge.unpacked(path, entry.value)
            if remains.from_ns > now_ns:
                continue
            # Written anew, so that a restore that still goes on cannot succeed any more.
            if await self._commits({path: PendingPurge(remains.below).packed()}, {path: entry.revision}):
                await self._purge(key_id)

    async def _change(
        self, name: str, decide: Callable[[TransitKey], tuple[TransitKey, Rows]], absent: str
    ) -> TransitKey:
        retry = Retry(_contended(name))
        while retry.attempt():
            stored = await self.find(name)
            if stored is None:
                raise errors.InvalidArgument(absent)
            key, rows = decide(stored.key)
            if key == stored.key:
                return key
            if await self._commits({**rows_of(key, stored.key), **rows}, {KEYS + name: stored.revision}):
                return key

    async def _commits(self, rows: Rows, expected: Mapping[str, int]) -> bool:
        try:
            await self.storage.commit(rows, expected)
        except errors.Conflict:
            return False
        return True

    async def _purge(self, key_id: str) -> None:
        """Removes the versions that the key's `PendingPurge` row names, then that row itself."""
        path = PENDING_PURGES + key_id
        entry = await self.storage.get(path)
        if entry is None:
            return
        end = version_row(key_id, PendingPurge.unpacked(path, entry.value).below)
        while True:
            below_end = takewhile(lambda row: row < end, self.storage.walk(f"{VERSIONS}{key_id}/"))
            page = list(islice(below_end, ROWS_AT_ONCE))
            if not page:
                break
            await self.storage.commit(dict.fromkeys(page))
        await self._commits({path: None}, {path: entry.revision})

    async def _new_version(self, key: TransitKey, secret: bytes) -> KeyVersion:
        secret = secret or await self._generate(key.key_type, key.key_size)
        hmac_key = secret if key.type == "hmac" else self._entropy.random_bytes(HMAC_KEY_BYTES)
        return KeyVersion(self._clock.time_ns(), secret, hmac_key)

    async def _generate(self, key_type: KeyType, size: int) -> bytes:
        if size:
            return self._entropy.random_bytes(size)
        if key_type.generation_us > GENERATION_US_MAX:
            return await self._work(KeyGeneration(lambda: key_type.generate(self._entropy)))
        return key_type.generate(self._entropy)


def _purge_marker(key: TransitKey) -> Rows:
    """Returns the row that marks all versions of `key` for removal."""
    return {PENDING_PURGES + key.id: PendingPurge(key.latest_version + 1).packed()}


def _pages(key_id: str, versions: Sequence[tuple[int, KeyVersion]]) -> Iterable[Rows]:
    """Yields the rows of `versions` in groups that each fit into one commit."""
    page: dict[str, bytes | None] = {}
    size = 0
    for number, version in versions:
        row = version.packed()
        if page and (len(page) == ROWS_AT_ONCE or size + len(row) > BYTES_AT_ONCE):
            yield page
            page = {}
            size = 0
        page[version_row(key_id, number)] = row
        size += len(row)
    yield page


def _contended(name: str) -> str:
    return f"key {name} keeps changing: try again"
