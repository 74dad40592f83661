"""Seal: whether this node can read the secrets, and how it gets there.

Two rows of the store, in clear, say how: `s/c/seal` (the root key, sealed, and how many shares open it) and
`s/c/keyring`. The keys themselves are where `Keys` keeps them.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgpack

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, absent, compare_mod_revision, put
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.keyring import Derivation

SEAL: Final = b"s/c/seal"
KEYRING: Final = b"s/c/keyring"
REALM_BYTES: Final = 16
ROW_KEYS_KEPT: Final = 4_096


class Keys(Protocol):
    """The process with the keys."""

    @property
    def term(self) -> int:
        """0 while it is sealed."""

    @property
    def progress(self) -> int:
        """Shares that were offered and wait for others."""

    async def ask(self, method: str, *arguments: Any) -> Any:
        """Calls a method of `KeyHolder`."""

    async def end(self) -> None:
        """Forgets every key, for good."""


class Config(NamedTuple):
    """`realm` names these secrets; it is a part of what each value is bound to. `wraps`: the root key for
    identities that open a node at its start, name -> sealed."""

    realm: bytes
    shares: int
    threshold: int
    root: bytes
    created_ns: int
    wraps: Mapping[str, bytes]


class Seal:
    """Of this node: the others are sealed and unsealed by themselves. It is the `RowKeys` of all storage."""

    def __init__(self, store: Store, keys: Keys, clock: Clock, entropy: Entropy) -> None:
        self._store, self.keys, self._clock, self._entropy = store, keys, clock, entropy
        self._config: tuple[int, Config] | None = None
        self._keyring_at = 0
        self._row_keys: dict[Derivation, bytes] = {}

    @property
    def is_open(self) -> bool:
        return self.keys.term != 0

    @property
    def config(self) -> Config | None:
        """None: there are no secrets yet."""
        row = self._store.get(SEAL)
        if row is None:
            return None
        if self._config is None or self._config[0] != row.mod_revision:
            self._config = row.mod_revision, Config(**msgpack.unpackb(row.value))
        return self._config[1]

    def needed(self) -> Config:
        config = self.config
        if config is None:
            raise errors.InvalidArgument("there are no secrets yet: run `aspen secrets init`")
        return config

    async def init(self, shares: int, threshold: int) -> Sequence[bytes]:
        """Makes the keys. The shares are nowhere else: who loses them loses the secrets with the last node
        that is open."""
        if self.config is not None:
            raise errors.InvalidArgument("Vault is already initialized")
        parts, root, keyring = await self.keys.ask("found", shares, threshold)
        await self._found(shares, threshold, root, keyring)
        return list(parts)

    async def init_by_file(self, path: str) -> Mapping[str, Any]:
        """The same with the key of a SOPS file; what else stands in that."""
        (_, root, keyring), others = await self.keys.ask("found_by_file", path)
        await self._found(1, 1, root, keyring)
        found: Mapping[str, Any] = others
        return found

    async def _found(self, shares: int, threshold: int, root: bytes, keyring: bytes) -> None:
        config = Config(self._entropy.random_bytes(REALM_BYTES), shares, threshold, root,
                        self._clock.time_ns(), {})  # fmt: skip
        result = await self._store.txn(
            [absent(SEAL)], [put(SEAL, msgpack.packb(config._asdict())), put(KEYRING, keyring)]
        )
        if not result.succeeded:
            await self.keys.ask("seal")
            raise errors.InvalidArgument("Vault is already initialized")
        self._keyring_at = result.revision
        await self._store.committed(result.revision)

    async def unseal(self, share: bytes) -> None:
        """Takes a share; with `threshold` of them this node is open."""
        config = self.needed()
        ring = self._store.get(KEYRING)
        assert ring is not None
        if await self.keys.ask("offer_share", share, config.threshold, config.root, ring.value) == 0:
            await self._load_keyring()

    async def unseal_by_file(self, path: str) -> None:
        """Opens with a file of this host: age identities, or a SOPS file. AccessDenied if the identities are
        nobody's that `add_opener` was told of."""
        config, ring = self.needed(), self._store.get(KEYRING)
        assert ring is not None
        await self.keys.ask("open_by_file", path, config.root, list(config.wraps.values()), ring.value)
        await self._load_keyring()

    async def _load_keyring(self) -> None:
        """After an unseal. The key process may have been open already, with any keyring."""
        self._keyring_at = 0
        await self.refresh()

    async def add_opener(self, name: str, recipient: str) -> None:
        """Whoever has the identity of that age recipient can open any node alone."""
        await self.refresh()
        wrapped = await self.keys.ask("wrap_root", recipient)
        await self._change_config(lambda config: config._replace(wraps={**config.wraps, name: wrapped}))

    async def remove_opener(self, name: str) -> None:
        """Who has it and an old backup can still open that."""
        await self._change_config(
            lambda config: config._replace(
                wraps={key: config.wraps[key] for key in config.wraps if key != name}
            )
        )

    async def _change_config(self, change: Callable[[Config], Config]) -> None:
        config, row = self.needed(), self._store.get(SEAL)
        assert row is not None
        same = compare_mod_revision(SEAL, EQUAL, row.mod_revision)
        result = await self._store.txn([same], [put(SEAL, msgpack.packb(change(config)._asdict()))])
        if not result.succeeded:
            raise errors.Conflict("another node changes how the secrets are opened: try again")
        await self._store.committed(result.revision)

    async def seal(self) -> None:
        self._row_keys.clear()
        await self.keys.end()

    # --- `RowKeys` ---

    @property
    def term(self) -> int:
        return self.keys.term

    @property
    def guards(self) -> Sequence[Compare]:
        return (compare_mod_revision(KEYRING, EQUAL, self._keyring_at),)

    async def refresh(self) -> bool:
        if not self.is_open:
            raise errors.Sealed
        ring = self._store.get(KEYRING)
        if ring is None or ring.mod_revision == self._keyring_at:
            return False
        await self.keys.ask("load", ring.value)
        self._keyring_at = ring.mod_revision
        self._row_keys.clear()  # they would hide that a term is gone
        return True

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        """Keys that were asked for lately are kept: each opens one row alone, whose value is here anyway."""
        if not self.is_open:
            self._row_keys.clear()
            raise errors.Sealed
        kept = self._row_keys
        if len(kept) + len(wanted) > ROW_KEYS_KEPT:
            kept.clear()
        found = {each: kept[each] for each in wanted if each in kept}  # others may clear `kept` meanwhile
        missing = [each for each in wanted if each not in found]
        if missing:
            for each, key in zip(missing, await self.keys.ask("derive", missing), strict=True):
                kept[each] = found[each] = key
        return [found[each] for each in wanted]

    # --- changing keys ---

    async def prove(self, purpose: str, share: bytes) -> int:
        """As `KeyHolder.prove`."""
        config = self.needed()
        waiting: int = await self.keys.ask("prove", purpose, share, config.threshold, config.root)
        return waiting

    async def terms(self) -> Sequence[int]:
        """Those by which rows may be sealed; the last one seals."""
        await self.refresh()
        terms: Sequence[int] = await self.keys.ask("terms")
        return terms

    async def rotate(self) -> int:
        """A new term, by which rows are sealed from now on; it."""
        return await self._change_keyring("rotated")

    async def drop_term(self, term: int) -> int:
        return await self._change_keyring("without", term)

    async def _change_keyring(self, method: str, *arguments: Any) -> int:
        await self.refresh()
        (same,) = self.guards  # before the await, in which another request may load a newer keyring
        changed = await self.keys.ask(method, *arguments)
        result = await self._store.txn([same], [put(KEYRING, changed)])
        if not result.succeeded:
            raise errors.Conflict("another node changes the keyring: try again")
        await self._store.committed(result.revision)
        await self.refresh()
        return self.keys.term

    async def share_anew(self, shares: int, threshold: int) -> Sequence[bytes]:
        """New shares; the former ones open nothing any more, but old backups."""
        await self.refresh()
        parts, root, _ = await self.keys.ask("share_anew", shares, threshold)
        await self._change_config(
            lambda config: config._replace(shares=shares, threshold=threshold, root=root)
        )
        return list(parts)

    def status(self) -> Mapping[str, Any]:
        """As Vault's sys/seal-status."""
        config = self.config
        return {
            "type": "shamir",
            "initialized": config is not None,
            "sealed": not self.is_open,
            "t": config.threshold if config else 0,
            "n": config.shares if config else 0,
            "progress": self.keys.progress,
            "nonce": "",
            "migration": False,
            "recovery_seal": False,
            "storage_type": "aspenfs",
        }
