"""Seal: whether this node can read the secrets, and how it gets there.

Rows of the store, in clear, say how: those of the shares (`share_sets.py`), that of init (`init_state.py`)
and `s/c/keyring`. The keys themselves are where `Keys` keeps them.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.kv.levels import SAFE_PASSES
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, compare_mod_revision, delete, delete_range, put
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets import init_state
from aspenfs.secrets.keyring import Derivation, check_shares, has_former_terms
from aspenfs.secrets.share_sets import (
    NO_SECRETS,
    SPARE,
    Config,
    ShareSet,
    ShareSets,
    digest,
    put_config,
    unchanged,
)
from aspenfs.secrets.storage import ENTRIES, ENTRIES_END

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


class Initialized(NamedTuple):
    """`is_confirmed`: False if the outcome of the last commit is unknown. The shares work either way."""

    shares: Sequence[bytes]
    root_token: str
    is_confirmed: bool


class Seal:
    """Of this node: the others are sealed and unsealed by themselves. It is the `RowKeys` of all storage."""

    def __init__(self, store: Store, keys: Keys, clock: Clock, entropy: Entropy) -> None:
        self._store, self.keys, self._clock, self._entropy = store, keys, clock, entropy
        self.sets = ShareSets(store)
        self._keyring_at = 0
        self._row_keys: Lru[Derivation, bytes] = Lru(ROW_KEYS_KEPT)
        self._is_founding = False
        self._offered_root = b""  # of the set to which the last share belonged

    @property
    def is_open(self) -> bool:
        """False during an init on this node: nothing may be stored until somebody has the shares."""
        return self.keys.term != 0 and not self._is_founding

    @property
    def config(self) -> Config | None:
        """None: there are no secrets yet."""
        return self.sets.config if self.is_open or not init_state.is_vacant(self._store) else None

    def needed(self) -> Config:
        return self.sets.needed()

    def refusal(self) -> errors.Sealed:
        """The error of a node that is not open, with the next step."""
        return errors.Sealed() if self.config is not None else errors.Sealed(NO_SECRETS)

    # --- making the secrets ---

    async def init(
        self, shares: int, threshold: int, furnish: Callable[[], Awaitable[str]], *, again: bool = False
    ) -> Initialized:
        """Makes the keys; `furnish` writes the first rows and returns the root token. The shares are nowhere
        else. If it raises, this node is sealed and init can be repeated.

        `again`: also in place of secrets that nobody has changed since their init."""
        store = self._store
        if self._is_founding or (self.config is not None and not again):
            raise init_state.already_initialized()
        is_vacant = init_state.is_vacant(store)
        conditions = init_state.still_vacant(store) if is_vacant else init_state.still_unused(store)
        check_shares(shares, threshold)
        realm, is_made = self._entropy.random_bytes(REALM_BYTES), False
        self._is_founding = True
        try:
            if self.keys.term:
                await self.seal()
            parts, root, keyring = await self.keys.ask("found", shares, threshold)
            await self._found(conditions, realm, ShareSet(shares, threshold, root), keyring, init_state.BEGUN)
            token = await furnish()
            try:
                await self._finish_init()
                is_confirmed = True
            except (errors.ClusterError, errors.NoSpace):  # whoever uses the secrets first repeats it
                is_confirmed = False
            is_made = True
            return Initialized(list(parts), token, is_confirmed)
        except errors.Sealed:
            if (config := self.sets.config) is not None and config.realm != realm:
                raise init_state.already_initialized() from None  # by another node, meanwhile
            raise
        finally:
            self._is_founding = False
            if not is_made:
                await self.seal()

    async def init_by_file(self, path: str) -> Mapping[str, Any]:
        """Makes the keys with the key of a SOPS file, which its owner has; what else stands in the file."""
        conditions, realm = init_state.still_vacant(self._store), self._entropy.random_bytes(REALM_BYTES)
        is_made, self._is_founding = False, True
        try:
            (_, root, keyring), others = await self.keys.ask("found_by_file", path)
            await self._found(conditions, realm, ShareSet(1, 1, root), keyring, init_state.DONE)
            is_made = True
        finally:
            self._is_founding = False
            if not is_made:
                await self.seal()
        found: Mapping[str, Any] = others
        return found

    async def _found(
        self, conditions: Sequence[Compare], realm: bytes, first: ShareSet, keyring: bytes, state: bytes
    ) -> None:
        config = Config(realm, first.shares, first.threshold, first.root, self._clock.time_ns(), {})
        rows = put_config(config), put(KEYRING, keyring), put(init_state.INIT, state)
        result = await self._store.txn(conditions, [delete_range(ENTRIES, ENTRIES_END), delete(SPARE), *rows])
        if not result.succeeded:
            raise init_state.already_initialized()
        await self._store.committed(result.revision)
        await self._load_keyring()

    async def _finish_init(self) -> None:
        """Sealed: another init has replaced these secrets."""
        store = self._store
        await self.refresh()
        while init_state.is_begun(store):
            conditions = unchanged(store, init_state.INIT), *self.guards
            result = await store.txn(conditions, [put(init_state.INIT, init_state.DONE)])
            await (store.committed(result.revision) if result.succeeded else store.barrier())
            await self.refresh()

    # --- opening and closing ---

    async def prepare(self) -> None:
        """Before each request: this node has the newest keyring, and no init can replace what the request
        stores. Sealed."""
        if not self.is_open:
            raise self.refusal()
        await self._finish_init()

    async def unseal(self, share: bytes) -> None:
        """Takes a share; with `threshold` of them this node is open."""
        chosen, ring = self.sets.set_of(share), self._store.get(KEYRING)
        assert ring is not None
        if self.keys.term:
            return
        self._offered_root = chosen.root
        if await self.keys.ask("offer_share", share, chosen.threshold, chosen.root, ring.value) == 0:
            await self._load_keyring()
            self.sets.note_shown(chosen.root)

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
        await self.sets.change(lambda config: config._replace(wraps={**config.wraps, name: wrapped}))

    async def remove_opener(self, name: str) -> None:
        """Who has it and an old backup can still open that."""
        await self.sets.change(
            lambda config: config._replace(
                wraps={key: config.wraps[key] for key in config.wraps if key != name}
            )
        )

    async def seal(self) -> None:
        self._row_keys.clear()
        self._keyring_at = 0
        await self.keys.end()

    # --- `RowKeys` ---

    @property
    def term(self) -> int:
        return self.keys.term

    @property
    def guards(self) -> Sequence[Compare]:
        return (compare_mod_revision(KEYRING, EQUAL, self._keyring_at),)

    async def refresh(self) -> bool:
        if not self.keys.term:
            raise self.refusal()
        ring = self._store.get(KEYRING)
        if ring is None or ring.mod_revision == self._keyring_at:
            return False
        try:
            await self.keys.ask("load", ring.value)
        except errors.AccessDenied:  # an init has replaced the secrets whose root key this node has
            await self.seal()
            raise self.refusal() from None
        self._keyring_at = ring.mod_revision
        self._row_keys.clear()  # they would hide that a term is gone
        return True

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        """Keys that were asked for lately are kept: each opens one row alone, whose value is here anyway."""
        if not self.keys.term:
            self._row_keys.clear()
            raise errors.Sealed
        kept = self._row_keys
        found = {each: key for each in wanted if (key := kept.get(each))}  # others may drop them meanwhile
        missing = [each for each in wanted if each not in found]
        if missing:
            for each, key in zip(missing, await self.keys.ask("derive", missing), strict=True):
                found[each] = kept.keep(each, key)
        return [found[each] for each in wanted]

    # --- changing keys ---

    async def prove(self, purpose: str, share: bytes) -> tuple[int, bytes]:
        """As `KeyHolder.prove`; how many shares are waiting, and the root of their set."""
        chosen = self.sets.set_of(share)
        waiting: int = await self.keys.ask("prove", purpose, share, chosen.threshold, chosen.root)
        if not waiting:
            await self.sets.settle(chosen.root, is_shown=True)
        return waiting, chosen.root

    @property
    def is_resealing(self) -> bool:
        """Whether rows may still be sealed by a former term: a pass is due or under way."""
        ring = self._store.get(KEYRING)
        return ring is not None and has_former_terms(ring.value)

    async def terms(self) -> Sequence[int]:
        """Those by which rows may be sealed; the last one seals."""
        await self.refresh()
        terms: Sequence[int] = await self.keys.ask("terms")
        return terms

    async def rotate(self) -> int:
        """A new term, by which rows are sealed from now on; it. Conflict."""
        if self.is_resealing and not self._store.alone and self._store.level < SAFE_PASSES:
            raise errors.Conflict(
                "the rows are being sealed anew, and a member with release 0.2.0 or older could lose them by "
                "a second rotation: wait until `aspen status` shows no pass, or upgrade all members"
            )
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

    async def share_anew(self, shares: int, threshold: int) -> tuple[Sequence[bytes], ShareSet]:
        """New shares, and their set. They open nothing before `ShareSets.replace`."""
        parts, root, _ = await self.keys.ask("share_anew", shares, threshold)
        return list(parts), ShareSet(shares, threshold, root, [digest(part) for part in parts])

    def status(self) -> Mapping[str, Any]:
        """As Vault's sys/seal-status."""
        config, spare = self.config, self.sets.next
        shown = spare if spare is not None and spare.root == self._offered_root else config
        return {
            "type": "shamir",
            "initialized": config is not None,
            "sealed": not self.is_open,
            "t": shown.threshold if shown else 0,
            "n": shown.shares if shown else 0,
            "progress": self.keys.progress,
            "nonce": "",
            "migration": False,
            "recovery_seal": False,
            "storage_type": "aspenfs",
        }
