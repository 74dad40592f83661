"""The rows of an engine: names in clear, values encrypted before they are proposed.

`SealedStorage` keeps them in the replicated store, below `s/e/` and the storage id of the engine's mount. The
log, the state, state transfers and other nodes see only ciphertext, and applying the log needs no key. A
value is bound to its location: copied to another name, mount or cluster, it cannot be decrypted.

    value = 01 | term u32 | salt 24 B | AES-256-GCM(row key, nonce 0, plaintext, associated data)

The nonce can be constant because each row key encrypts one plaintext only (`seal/keyring.py`).
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors, limits
from aspenfs.features.access.core.listing import names_below
from aspenfs.features.access.core.revision_cache import RevisionCache, RowParts, Rows
from aspenfs.features.access.core.seal.keyring import SALT_BYTES, Derivation, RowKeys
from aspenfs.seams import Entropy
from aspenfs.state_machine import levels, slots
from aspenfs.state_machine.history.attribution import Writer
from aspenfs.state_machine.key_files import folder_times
from aspenfs.state_machine.key_files.folder_times import FolderTime
from aspenfs.state_machine.state import size_of
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    Record,
    compare_mod_revision,
    delete,
    prefix_end,
    put,
    touch,
)

ENTRIES: Final = b"s/e/"
ENTRIES_END: Final = prefix_end(ENTRIES)
MOUNT_BYTES: Final = 8
PATH_BYTES_MAX: Final = limits.KEY_BYTES_MAX
HEADER_BYTES: Final = 1 + 4 + SALT_BYTES
OVERHEAD_BYTES: Final = HEADER_BYTES + 16
VALUE_BYTES_MAX: Final = limits.VALUE_BYTES_MAX - OVERHEAD_BYTES
_FORMAT: Final = 1
_NONCE: Final = bytes(12)
_LARGE_BYTES: Final = 32 * 1024
_DATE: Final = "mtime"  # the attribute of a `Dated` row
_PAGE: Final = 256  # names read at a time

GuardedChanges = tuple[Mapping[str, bytes | None], Mapping[str, int]]  # the arguments of a commit
# Takes the place of `EngineStorage.commit`, for a caller that adds rows of its own to the transaction.
Commit = Callable[[Mapping[str, bytes | None], Mapping[str, int]], Awaitable[int]]


class StorageEntry(NamedTuple):
    """A decrypted row. `revision` is that of its last change, to pass to `EngineStorage.commit`."""

    value: bytes
    revision: int


class StorageStat(NamedTuple):
    """The revision of a row and the size of its plaintext in bytes, known without decrypting it."""

    revision: int
    size: int


class Dated(bytes):
    """A value whose row shows `time_ns` in clear, so that recent rows are found without decrypting all.
    A rotation of the keys rewrites each row, and leaves that time as it is.
    """

    time_ns: int

    def __new__(cls, value: bytes, time_ns: int) -> Dated:
        new = super().__new__(cls, value)
        new.time_ns = time_ns
        return new


class EngineStorage(Protocol):
    """The rows of one mounted engine. Paths are text with '/' between the segments and none at either end.

    Each method raises Sealed while this node is sealed.
    """

    async def get(self, path: str) -> StorageEntry | None: ...

    async def get_many(self, paths: Sequence[str]) -> list[StorageEntry | None]:
        """Reads several rows with one request to the key process, which is faster than repeated `get`."""

    def decrypter(self, path: str) -> Callable[[], bytes] | None:
        """Returns a function that decrypts a row which was just read, or None if its key is not at hand. The
        function has that key, so it must be dropped at a seal.
        """

    def stat(self, path: str) -> StorageStat | None:
        """Returns a row's revision and size without decrypting or waiting; None if it is absent. Useful to
        validate caches.
        """

    def names(self, prefix: str = "", *, after: str = "", limit: int = 0) -> list[str]:
        """Returns the sorted names directly below `prefix`, which is '' or ends with '/'. Directories end
        with '/'.

        The list starts after `after`; a `limit` of 0 means all. The cost depends only on the number of names
        returned.
        """

    def walk(self, prefix: str = "", *, after: str = "") -> Iterator[str]:
        """Yields all paths that begin with `prefix` in order, starting after `after`."""

    def dates(self, prefix: str) -> Iterator[list[tuple[str, int]]]:
        """Yields the paths of `walk` in pages, each with the time of its last `Dated` value, or 0."""

    @property
    def revision(self) -> int:
        """A revision since which none of the rows has changed."""

    def changed_since(self, prefix: str, revision: int) -> Iterator[list[str]]:
        """Yields the paths of `walk` whose rows have changed after `revision`, in pages that may be empty."""

    def folder_time(self, prefix: str) -> FolderTime | None:
        """Returns the times of the existing folder of KV secrets whose rows begin with `prefix`.

        Returns None below the feature level that records them (`state_machine/key_files/folder_times.py`).
        """

    def touch(self, prefix: str, mtime_ns: int | None = None) -> Operation:
        """Returns an operation for the `touches` of a commit, which advances or sets that folder's time."""

    def current_writer(self) -> Writer | None:
        """Returns `Store.current_writer`."""

    async def commit(
        self,
        changes: Mapping[str, bytes | None],
        expected: Mapping[str, int] | None = None,
        *fence: Compare,
        touches: Sequence[Operation] = (),
    ) -> int:
        """Writes all `changes` atomically (None deletes), and returns the revision once a majority has them
        on disk.

        Raises Conflict unless each path in `expected` still has that revision (0 means absent), and the
        `fence` of a lock holds; the caller should then read again and retry. Raises TooLarge for an oversized
        value.
        """


class SealedStorage:
    """The `EngineStorage` that encrypts values into the replicated store.

    `mount` is the storage id (8 bytes, never reused). `realm` identifies these secrets (16 random bytes,
    chosen at init and kept by a restored backup). With `parts`, only a change of this mount's rows empties
    the cache of `stat`.
    """

    # Once `stat` has met a large row, it reads rows without their values. That is slower for small rows.
    _has_large_rows = False

    def __init__(
        self,
        store: Store,
        keys: RowKeys,
        entropy: Entropy,
        realm: bytes,
        mount: bytes,
        parts: RowParts | None = None,
    ) -> None:
        self._store = store
        self._keys = keys
        self._entropy = entropy
        self._prefix = ENTRIES + mount
        # The start of each row's associated data, which binds the row to these secrets and this mount.
        self._bound = b"aspenfs secrets row 1\0" + realm + mount
        self._rows: Rows = parts.below(self._prefix) if parts else store
        # By path. The tuple lets the cache hold None for an absent row.
        self._stats: RevisionCache[str, tuple[StorageStat | None]] = RevisionCache(self._rows)

    @property
    def revision(self) -> int:
        return self._rows.revision

    def _key(self, path: str) -> bytes:
        encoded = path.encode()
        if len(encoded) > PATH_BYTES_MAX:
            raise errors.NameTooLong(
                f"the path is too long: {len(encoded)} bytes, the limit is {PATH_BYTES_MAX}"
            )
        return self._prefix + encoded

    def _check_open(self) -> None:
        if not self._keys.term:
            raise errors.Sealed

    async def get(self, path: str) -> StorageEntry | None:
        return (await self.get_many([path]))[0]

    async def get_many(self, paths: Sequence[str]) -> list[StorageEntry | None]:
        self._check_open()
        while True:
            guards = self._keys.guards
            records = [self._store.get(self._key(path)) for path in paths]
            wanted = [derivation_of(record.value) for record in records if record is not None]
            try:
                keys = iter(await self._keys.derive(wanted))
                break
            except errors.Corrupt:  # a term is missing: it may be new, or dropped since the rows were read
                if not await self._has_new_keyring(guards):
                    raise
        return [  # `keys` has one key for each row that exists
            StorageEntry(self._open(path, record, next(keys)), record.mod_revision)
            if record is not None
            else None
            for path, record in zip(paths, records, strict=True)
        ]

    def decrypter(self, path: str) -> Callable[[], bytes] | None:
        self._check_open()
        record = self._store.get(self._key(path))
        if record is None or (key := self._keys.known_key(derivation_of(record.value))) is None:
            return None
        return partial(
            AESGCM(key).decrypt, _NONCE, record.value[HEADER_BYTES:], self._associated(path, record.value)
        )

    def stat(self, path: str) -> StorageStat | None:
        self._check_open()
        if (known := self._stats.get(path)) is None:
            key = self._key(path)
            status = None
            if self._has_large_rows:
                _, row = next(self._store.heads(key, key + b"\0"), (key, None))
            else:
                row = self._store.get(key)
            if row is not None:
                status = StorageStat(row.mod_revision, size_of(row.value) - OVERHEAD_BYTES)
                self._has_large_rows |= status.size > _LARGE_BYTES
            known = self._stats.keep(path, (status,), self._store.revision)
        return known[0]

    def opens(self, path: str, record: Record, key: bytes) -> bool:
        """Whether the row key `key` decrypts `record`, the row at `path`."""
        try:
            self._open(path, record, key)
        except errors.Corrupt:
            return False
        return True

    def _open(self, path: str, record: Record, key: bytes) -> bytes:
        try:
            return AESGCM(key).decrypt(
                _NONCE, record.value[HEADER_BYTES:], self._associated(path, record.value)
            )
        except InvalidTag:
            raise _damaged(self._key(path), "the value cannot be decrypted") from None

    def _associated(self, path: str, header: bytes) -> bytes:
        return self._bound + header[:HEADER_BYTES] + path.encode()

    def names(self, prefix: str = "", *, after: str = "", limit: int = 0) -> list[str]:
        self._check_open()
        assert not prefix or prefix.endswith("/")
        return names_below(self._store, self._key(prefix), after, limit)

    def walk(self, prefix: str = "", *, after: str = "") -> Iterator[str]:
        self._check_open()
        start = self._key(prefix)
        end = prefix_end(start)
        if after:
            start = max(start, self._key(after) + b"\0")
        while page := self._store.range(start, end, limit=_PAGE, keys_only=True):
            for key, _ in page:
                yield key[len(self._prefix) :].decode()
            start = page[-1][0] + b"\0"

    def dates(self, prefix: str) -> Iterator[list[tuple[str, int]]]:
        for page in self._heads(prefix):
            yield [(path, int(row.attributes.get(_DATE, 0))) for path, row in page]

    def changed_since(self, prefix: str, revision: int) -> Iterator[list[str]]:
        for page in self._heads(prefix):
            yield [path for path, row in page if row.mod_revision > revision]

    def _heads(self, prefix: str) -> Iterator[list[tuple[str, Record]]]:
        """Yields the paths of `walk` in pages, each with its row. Large values are left out."""
        self._check_open()
        start = self._key(prefix)
        end = prefix_end(start)
        path_at = len(self._prefix)
        while page := list(islice(self._store.heads(start, end), _PAGE)):
            yield [(key[path_at:].decode(), row) for key, row in page]
            start = page[-1][0] + b"\0"

    def folder_time(self, prefix: str) -> FolderTime | None:
        if self._store.level < levels.FOLDER_TIMES:
            return None
        if (stored := folder_times.read(self._store, self._prefix + prefix.encode())) is not None:
            return stored
        since_ns = levels.folder_times_since_ns(self._store.all_rows())
        return FolderTime(since_ns, since_ns)

    def touch(self, prefix: str, mtime_ns: int | None = None) -> Operation:
        return touch(self._prefix + prefix.encode(), mtime_ns)

    def current_writer(self) -> Writer | None:
        return self._store.current_writer()

    async def commit(
        self,
        changes: Mapping[str, bytes | None],
        expected: Mapping[str, int] | None = None,
        *fence: Compare,
        touches: Sequence[Operation] = (),
    ) -> int:
        return await self.commit_together({self: (changes, expected or {})}, *fence, touches=touches)

    async def commit_together(
        self,
        parts: Mapping[SealedStorage, GuardedChanges],
        *fence: Compare,
        touches: Sequence[Operation] = (),
    ) -> int:
        """Commits the changes of several mounts in one transaction, and otherwise works like `commit`.

        The transaction also compares the keyring. If a rotation has changed that, the values are encrypted
        again with the new term, and the caller notices nothing.
        """
        self._check_open()
        compares = list(fence)
        for storage, (changes, expected) in parts.items():
            for path, value in changes.items():
                if value is not None and len(value) > VALUE_BYTES_MAX:
                    raise errors.TooLarge(
                        f"{path} is too large: {len(value)} bytes, the limit is {VALUE_BYTES_MAX}"
                    )
            compares += [compare_mod_revision(storage._key(path), EQUAL, at) for path, at in expected.items()]  # noqa: SLF001 – of this class
        while True:
            # `_sealed` reads the term before its first await, so these are the guards of that term's keyring.
            guards = self._keys.guards
            try:
                operations: list[Operation] = []
                for storage, (changes, _) in parts.items():
                    operations += await storage._sealed(changes)  # noqa: SLF001 – of this class
            except errors.Corrupt:  # a keyring without that term may have been loaded meanwhile
                if await self._has_new_keyring(guards):
                    continue
                raise
            if touches and self._store.level >= levels.FOLDER_TIMES:
                operations += touches
            if (slot := slots.CURRENT.get()) is not None and slot.is_completing:
                operations += slots.outcome()  # so that a client mount's repeated call has no second effect
            result = await self._store.txn([*compares, *guards, *slots.fence()], operations)
            if result.succeeded:
                await self._store.committed(result.revision)  # its own result may be a later revision
                return result.revision
            if not await self._has_new_keyring(guards):
                slots.fence()  # raises OutcomeUnknown if the cause is that the client has reconnected
                raise errors.Conflict("another request changed the entry at the same time")

    async def _has_new_keyring(self, guards: Sequence[Compare]) -> bool:
        """Refreshes the keyring, and returns whether it has changed since `guards` were read.

        Another request may have loaded the new keyring already.
        """
        return await self._keys.refresh() or self._keys.guards != guards

    async def _sealed(self, changes: Mapping[str, bytes | None]) -> list[Operation]:
        """Returns the store's operations for `changes`, with each value encrypted by a new row key."""
        term = self._keys.term
        written = {path: value for path, value in changes.items() if value is not None}
        salts = [self._entropy.random_bytes(SALT_BYTES) for _ in written]
        keys = await self._keys.derive([(term, salt) for salt in salts])
        operations = [delete(self._key(path)) for path, value in changes.items() if value is None]
        for (path, value), salt, key in zip(written.items(), salts, keys, strict=True):
            header = bytes([_FORMAT]) + term.to_bytes(4, "big") + salt
            sealed = AESGCM(key).encrypt(_NONCE, value, self._associated(path, header))
            attributes = {_DATE: value.time_ns} if isinstance(value, Dated) else None
            operations.append(put(self._key(path), header + sealed, 0, attributes))
        return operations


def split_row_key(key: bytes) -> tuple[bytes, str]:
    """Splits the store key of a sealed row into its mount's storage id and its path."""
    rest = key[len(ENTRIES) :]
    return rest[:MOUNT_BYTES], rest[MOUNT_BYTES:].decode()


def term_of(value: bytes) -> int:
    """Returns the keyring term with which a stored value is encrypted."""
    return derivation_of(value)[0]


def derivation_of(value: bytes) -> Derivation:
    if len(value) < OVERHEAD_BYTES or value[0] != _FORMAT:
        raise _damaged(b"s/", "the value has an unknown format, which this release cannot read")
    return int.from_bytes(value[1:5], "big"), value[5:HEADER_BYTES]


def _damaged(key: bytes, cause: str) -> errors.Corrupt:
    return errors.Corrupt("secrets", 0, cause, "run `aspen check`", key=key)
