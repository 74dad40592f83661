"""An engine's own rows: names in clear, values sealed before they are proposed.

`SealedStorage` lays them into the replicated store below `s/e/` and the id of the engine's mount. Log, state,
snapshots and other nodes only ever have the ciphertext; what evaluates the log needs no key. A value is bound
to its place: one that was copied to another name, mount or cluster does not open.

    value = 01 | term u32 | salt 24 B | AES-256-GCM(row key, nonce 0, plaintext, associated data)

The nonce may be constant because each row key seals one text (`keyring.py`).
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors, limits
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, Operation, Record, compare_mod_revision, delete, prefix_end, put
from aspenfs.seams import Entropy
from aspenfs.secrets.keyring import SALT_BYTES, Derivation, RowKeys
from aspenfs.secrets.listing import names_below

ENTRIES: Final = b"s/e/"
ENTRIES_END: Final = prefix_end(ENTRIES)
MOUNT_BYTES: Final = 8
PATH_BYTES_MAX: Final = limits.KEY_BYTES_MAX
HEADER_BYTES: Final = 1 + 4 + SALT_BYTES
OVERHEAD_BYTES: Final = HEADER_BYTES + 16
VALUE_BYTES_MAX: Final = limits.VALUE_BYTES_MAX - OVERHEAD_BYTES
_FORMAT: Final = 1
_NONCE: Final = bytes(12)
_PAGE: Final = 256  # names read at a time


class Entry(NamedTuple):
    """`revision`: that of the last change, for `Storage.commit`."""

    value: bytes
    revision: int


class Stat(NamedTuple):
    """Of a row, without opening it. `size`: bytes of its value."""

    revision: int
    size: int


class Storage(Protocol):
    """The rows of one mount of an engine. Paths are text with '/' between the parts, and none at either end.

    Each call raises Sealed while this node is sealed."""

    async def get(self, path: str) -> Entry | None: ...

    async def get_many(self, paths: Sequence[str]) -> list[Entry | None]:
        """As `get` for each, in one turn: the way to read many."""

    def stat(self, path: str) -> Stat | None:
        """Needs no key and no waiting: the revision says whether what was read before still holds."""

    def names(self, prefix: str = "", *, after: str = "", limit: int = 0) -> list[str]:
        """What lies directly below `prefix` (which is '' or ends with '/'), in order: what has rows below it
        ends with '/'. Those behind `after`; `limit` 0 = all. Costs what it returns, not what lies below."""

    def walk(self, prefix: str = "", *, after: str = "") -> Iterator[str]:
        """All paths that begin with `prefix`, in order, those behind `after`."""

    async def commit(
        self, changes: Mapping[str, bytes | None], expected: Mapping[str, int] | None = None
    ) -> int:
        """Writes all `changes` at once (None: deletes), if each path of `expected` still has that revision
        (0: is absent); Conflict otherwise: read again, and decide again. Returns when a majority of the
        nodes has it on disk; the revision. TooLarge."""


class SealedStorage:
    """`Storage` for the mount with the id `mount` (8 bytes, never used twice) of the secrets `realm` (16
    random bytes, made once; a restored backup has the same)."""

    def __init__(self, store: Store, keys: RowKeys, entropy: Entropy, realm: bytes, mount: bytes) -> None:
        self._store, self._keys, self._entropy = store, keys, entropy
        self._prefix = ENTRIES + mount
        self._bound = b"aspenfs secrets row 1\0" + realm + mount

    def _key(self, path: str) -> bytes:
        encoded = path.encode()
        if len(encoded) > PATH_BYTES_MAX:
            raise errors.NameTooLong(f"a path of {len(encoded)} bytes; {PATH_BYTES_MAX} are possible")
        return self._prefix + encoded

    def _check_open(self) -> None:
        if not self._keys.term:
            raise errors.Sealed

    async def get(self, path: str) -> Entry | None:
        return (await self.get_many([path]))[0]

    async def get_many(self, paths: Sequence[str]) -> list[Entry | None]:
        self._check_open()
        while True:
            guards, records = self._keys.guards, [self._store.get(self._key(path)) for path in paths]
            wanted = [derivation_of(record.value) for record in records if record is not None]
            try:
                keys = iter(await self._keys.derive(wanted))
                break
            except errors.Corrupt:  # a term is missing: it may be new, or dropped since the rows were read
                if not await self._has_new_keyring(guards):
                    raise
        return [
            Entry(self._open(path, record, next(keys)), record.mod_revision) if record is not None else None
            for path, record in zip(paths, records, strict=True)
        ]

    def stat(self, path: str) -> Stat | None:
        self._check_open()
        record = self._store.get(self._key(path))
        return Stat(record.mod_revision, len(record.value) - OVERHEAD_BYTES) if record is not None else None

    def opens(self, path: str, record: Record, key: bytes) -> bool:
        """Whether `key` opens a row of this mount."""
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
            raise _damaged(self._key(path), "it does not open") from None

    def _associated(self, path: str, header: bytes) -> bytes:
        return self._bound + header[:HEADER_BYTES] + path.encode()

    def names(self, prefix: str = "", *, after: str = "", limit: int = 0) -> list[str]:
        self._check_open()
        assert not prefix or prefix.endswith("/")
        return names_below(self._store, self._key(prefix), after, limit)

    def walk(self, prefix: str = "", *, after: str = "") -> Iterator[str]:
        self._check_open()
        begin = self._key(prefix)
        start, end = max(begin, self._key(after) + b"\0") if after else begin, prefix_end(begin)
        while page := self._store.range(start, end, limit=_PAGE, keys_only=True):
            for key, _ in page:
                yield key[len(self._prefix) :].decode()
            start = page[-1][0] + b"\0"

    async def commit(
        self, changes: Mapping[str, bytes | None], expected: Mapping[str, int] | None = None
    ) -> int:
        self._check_open()
        for path, value in changes.items():
            if value is not None and len(value) > VALUE_BYTES_MAX:
                raise errors.TooLarge(f"{path}: {len(value)} bytes; {VALUE_BYTES_MAX} are possible")
        compares = [compare_mod_revision(self._key(path), EQUAL, at) for path, at in (expected or {}).items()]
        while True:
            guards = self._keys.guards  # of the keyring whose term seals: no await before that is read
            try:
                operations = await self._sealed(changes)
            except errors.Corrupt:  # a keyring without that term may have been loaded meanwhile
                if await self._has_new_keyring(guards):
                    continue
                raise
            result = await self._store.txn([*compares, *guards], operations)
            if result.succeeded:
                await self._store.committed(result.revision)  # which returns a later one if there is one
                return result.revision
            if not await self._has_new_keyring(guards):
                raise errors.Conflict("somebody else has changed it")

    async def _has_new_keyring(self, guards: Sequence[Compare]) -> bool:
        """Since `guards` were read; another request may have loaded it already."""
        return await self._keys.refresh() or self._keys.guards != guards

    async def _sealed(self, changes: Mapping[str, bytes | None]) -> list[Operation]:
        term = self._keys.term
        written = {path: value for path, value in changes.items() if value is not None}
        salts = [self._entropy.random_bytes(SALT_BYTES) for _ in written]
        keys = await self._keys.derive([(term, salt) for salt in salts])
        operations = [delete(self._key(path)) for path, value in changes.items() if value is None]
        for (path, value), salt, key in zip(written.items(), salts, keys, strict=True):
            header = bytes([_FORMAT]) + term.to_bytes(4, "big") + salt
            sealed = AESGCM(key).encrypt(_NONCE, value, self._associated(path, header))
            operations.append(put(self._key(path), header + sealed))
        return operations


def place_of(key: bytes) -> tuple[bytes, str]:
    """The id of the mount, and the path, of a sealed row."""
    rest = key[len(ENTRIES) :]
    return rest[:MOUNT_BYTES], rest[MOUNT_BYTES:].decode()


def term_of(value: bytes) -> int:
    """By which term a row is sealed."""
    return derivation_of(value)[0]


def derivation_of(value: bytes) -> Derivation:
    if len(value) < OVERHEAD_BYTES or value[0] != _FORMAT:
        raise _damaged(b"s/", "not a format that this release knows")
    return int.from_bytes(value[1:5], "big"), value[5:HEADER_BYTES]


def _damaged(key: bytes, cause: str) -> errors.Corrupt:
    return errors.Corrupt("secrets", 0, cause, "run `aspen check`", key=key)
