"""The seal state of this node: initializing, unsealing, sealing and key rotation.

The inputs are rows that are readable while sealed: the share sets (`share_sets.py`), the init marker
(`init_state.py`) and the encrypted keyring in `s/c/keyring`. The plain keys stay behind `KeyHolderClient`.

Shares open the root key, the root key opens the keyring, and the keyring has one key for each *term*. A
`root` in this file is the root key as a set of shares has encrypted it, and so also identifies that set.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.features.access.core.revision_cache import clear_revision_caches
from aspenfs.features.access.core.seal import init_state
from aspenfs.features.access.core.seal.keyring import Derivation, check_shares, has_former_terms
from aspenfs.features.access.core.seal.root_row import ROOT, Replacement, last_replacement, put_replacement
from aspenfs.features.access.core.seal.share_sets import (
    NO_SECRETS,
    SEAL,
    SPARE,
    SealConfig,
    ShareSet,
    ShareSets,
    digest,
    put_config,
    unchanged,
)
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    compare_mod_revision,
    delete,
    delete_range,
    put,
)
from aspenfs.state_machine.watch import Signal

KEYRING: Final = b"s/c/keyring"
REALM_BYTES: Final = 16
ROW_KEYS_KEPT: Final = 4_096
_STATE: Final = "state"  # a key in `inherited`, whose value is one of the next two, or None
_OPEN: Final = "open"
_SEALED_BY_REQUEST: Final = "sealed by request"
_REMOVED: Final = "this node was removed from the cluster, so its secrets stay sealed: use a member"
_OUTDATED: Final = (
    "the root key was replaced without this node: run `aspen secrets unseal` with the new key shares"
)


class KeyHolderClient(Protocol):
    """The daemon's interface to the `KeyHolder` in the key process."""

    @property
    def term(self) -> int:
        """The keyring's current term; 0 while sealed."""

    @property
    def progress(self) -> int:
        """The number of shares submitted so far in the current unseal attempt."""

    @property
    def opening(self) -> AbstractAsyncContextManager[None]:
        """The lock that an init and each attempt of `unseal=` hold, since a failure ends the key process."""

    @property
    def has_exited(self) -> bool:
        """Whether the key process has exited, and no call has found that out yet."""

    @property
    def swap_warning(self) -> str:
        """The cause and the remedy if the process has keys that could be swapped to a disk, otherwise ""."""

    async def ask(self, method: str, *arguments: Any) -> Any:
        """Calls a method of `KeyHolder`."""

    async def end(self) -> None:
        """Discards every key; the node has to be unsealed again."""


class InitResult(NamedTuple):
    """The shares and the root token of a new init.

    `is_confirmed` is False if the outcome of the last commit is unknown. The shares work either way.
    """

    shares: Sequence[bytes]
    root_token: str
    is_confirmed: bool


class Seal:
    """Initializes, unseals and seals the secrets on this node; each node is unsealed separately.

    It is also the `RowKeys` of all sealed storage. `inherited` is a table that the daemon's successor gets.
    """

    def __init__(
        self,
        store: Store,
        keys: KeyHolderClient,
        clock: Clock,
        entropy: Entropy,
        inherited: dict[str, Any] | None = None,
    ) -> None:
        self._store = store
        self.keys = keys
        self._clock = clock
        self._entropy = entropy
        self._inherited = {} if inherited is None else inherited
        self.sets = ShareSets(store, self._inherited)
        self.takeover: Signal | None = None  # requests wait for it, while a successor opens the secrets
        # Each returns operations that void a feature's credentials in the commit of `replace_root`.
        self.voiding: list[Callable[[], Awaitable[Sequence[Operation]]]] = []
        self._keyring_at = 0  # the revision of the keyring that the key process has loaded; 0 for none
        self._row_keys: Lru[Derivation, bytes] = Lru(ROW_KEYS_KEPT)
        self._is_initializing = False
        self._is_removed = False
        self.is_outdated = False  # it has sealed itself, since its root key was replaced
        self.file_failure = ""  # why the file of `unseal=` does not open the secrets
        self.file_warning = ""  # why that file would fail at the next start
        self.on_unsealed: list[Callable[[], object]] = []  # called after each unseal
        self._offered_root = b""  # identifies the set to which the last submitted share belonged

    @property
    def is_open(self) -> bool:
        """Whether this node is unsealed.

        It is False during an init, since nothing may be stored before somebody has the shares.
        """
        return self.keys.term != 0 and not self._is_initializing

    @property
    def config(self) -> SealConfig | None:
        """The stored seal configuration; None if the secrets are not initialized."""
        return self.sets.config if self.is_open or not init_state.is_vacant(self._store) else None

    def needed(self) -> SealConfig:
        """Returns the stored seal configuration. Raises InvalidArgument if there is none."""
        return self.sets.needed()

    def refusal(self) -> errors.Sealed:
        """Returns the Sealed error to raise, with the advice to unseal or to initialize."""
        if self._is_removed:
            return errors.Sealed(_REMOVED)
        if self.is_outdated:
            return errors.Sealed(_OUTDATED)
        return errors.Sealed() if self.config is not None else errors.Sealed(NO_SECRETS)

    # --- making the secrets ---

    async def init(
        self,
        shares: int,
        threshold: int,
        write_first_rows: Callable[[], Awaitable[str]],
        *,
        again: bool = False,
    ) -> InitResult:
        """Generates and stores the keys. Returns the only copy of the shares, and the root token.

        `write_first_rows` writes the initial rows and returns the root token. With `again`, existing secrets
        are replaced if they are unchanged since their init. After an error, this node is sealed and init can
        be repeated.
        """
        async with self.keys.opening:
            return await self._init(shares, threshold, write_first_rows, again)

    async def _init(
        self, shares: int, threshold: int, write_first_rows: Callable[[], Awaitable[str]], again: bool
    ) -> InitResult:
        store = self._store
        if self._is_initializing or (self.config is not None and not again):
            raise init_state.already_initialized()
        is_vacant = init_state.is_vacant(store)
        conditions = init_state.still_vacant(store) if is_vacant else init_state.still_unused(store)
        check_shares(shares, threshold)
        realm = self._entropy.random_bytes(REALM_BYTES)
        is_made = False
        self._is_initializing = True
        try:
            if self.keys.term:  # with `again`, it may have the keys of the secrets that are replaced
                await self.seal()
            new_shares, root, keyring = await self.keys.ask("found", shares, threshold)  # founds new keys
            share_set = ShareSet(shares, threshold, root)
            await self._store_new_keys(conditions, realm, share_set, keyring, init_state.BEGUN)
            token = await write_first_rows()
            try:
                await self._finish_init()
                is_confirmed = True
            except errors.ClusterError, errors.NoSpace:  # the next request repeats this step
                is_confirmed = False
            is_made = True
            return InitResult(list(new_shares), token, is_confirmed)
        except errors.Sealed:
            if (config := self.sets.config) is not None and config.realm != realm:
                raise init_state.already_initialized() from None  # by another node, meanwhile
            raise
        finally:
            self._is_initializing = False
            if not is_made:
                await self.seal()

    async def init_by_file(self, path: str) -> Mapping[str, Any]:
        """Initializes the secrets with the unseal key in a SOPS file. Returns the other parts of the file."""
        conditions = init_state.still_vacant(self._store)
        realm = self._entropy.random_bytes(REALM_BYTES)
        is_made = False
        self._is_initializing = True
        try:
            (_, root, keyring), others = await self.keys.ask("found_by_file", path)
            await self._store_new_keys(conditions, realm, ShareSet(1, 1, root), keyring, init_state.DONE)
            is_made = True
        finally:
            self._is_initializing = False
            if not is_made:
                await self.seal()
        other_parts: Mapping[str, Any] = others
        return other_parts

    async def _store_new_keys(
        self, conditions: Sequence[Compare], realm: bytes, first: ShareSet, keyring: bytes, state: bytes
    ) -> None:
        """Commits the keys of an init with its marker `state`, and deletes all rows of any earlier init."""
        config = SealConfig(realm, first.shares, first.threshold, first.root, self._clock.time_ns(), {})
        rows = put_config(config), put(KEYRING, keyring), put(init_state.INIT, state)
        result = await self._store.txn(conditions, [delete_range(ENTRIES, ENTRIES_END), delete(SPARE), *rows])
        if not result.succeeded:
            raise init_state.already_initialized()
        await self._store.committed(result.revision)
        await self._load_keyring()

    async def _finish_init(self) -> None:
        """Marks the init as done if it is not yet.

        Raises Sealed if another init has replaced these secrets.
        """
        store = self._store
        await self.refresh()
        while init_state.is_begun(store):
            conditions = unchanged(store, init_state.INIT), *self.guards
            result = await store.txn(conditions, [put(init_state.INIT, init_state.DONE)])
            if result.succeeded:
                await store.committed(result.revision)
            else:  # the marker or the keyring has changed meanwhile
                await store.barrier()
            await self.refresh()

    # --- opening and closing ---

    async def prepare(self) -> None:
        """Loads the newest keyring before a request. Raises Sealed if the node is sealed.

        It also finishes a begun init, so that no other init can replace what the request stores.
        """
        if not self.is_open:
            raise self.refusal()
        await self._finish_init()

    async def unseal(self, share: bytes) -> None:
        """Submits one key share. The node is unsealed when the threshold is reached."""
        self._check_member()
        chosen = self.sets.set_of(share)
        ring = self._store.get(KEYRING)
        assert ring is not None
        if self.keys.term:
            return
        self._offered_root = chosen.root
        progress = await self.keys.ask("offer_share", share, chosen.threshold, chosen.root, ring.value)
        if progress == 0:  # the threshold is reached
            await self._load_keyring()
            self.sets.note_shown(chosen.root)

    async def unseal_by_file(self, path: str) -> None:
        """Unseals with a local file: age identities, or a SOPS file.

        Raises AccessDenied if none of the identities was registered with `add_opener`.
        """
        self._check_member()
        await self._use_file("open_by_file", path)
        await self._load_keyring()

    async def check_file(self, path: str) -> None:
        """Raises what `unseal_by_file` would on a sealed node, and changes nothing."""
        await self._use_file("check_file", path)

    async def _use_file(self, method: str, path: str) -> None:
        config = self.needed()
        ring = self._store.get(KEYRING)
        assert ring is not None
        await self.keys.ask(method, path, config.root, list(config.wraps.values()), ring.value)

    async def _load_keyring(self) -> None:
        """Completes an unseal: reloads the keyring, notes that the node is open, and calls `on_unsealed`.

        The key process may have been unsealed already, with an older keyring.
        """
        if self._is_removed:  # since the unseal began
            await self.seal(by_request=True)
        self._keyring_at = 0
        self.is_outdated = False
        await self.refresh()
        self._inherited[_STATE] = _OPEN
        for callback in self.on_unsealed:
            callback()

    def note_removal(self) -> None:
        """Refuses every later unseal: a removed member learns of no revocation."""
        self._is_removed = True

    def _check_member(self) -> None:
        if self._is_removed:
            raise self.refusal()

    async def add_opener(self, name: str, recipient: str) -> None:
        """Stores the root key encrypted for an age recipient, whose identity can then unseal any node."""
        before = last_replacement(self._store)
        await self.refresh()
        wrapped = await self.keys.ask("wrap_root", recipient)
        if last_replacement(self._store) != before:
            raise errors.Conflict("the root key has just been replaced: try again")
        await self.sets.change(lambda config: config._replace(wraps={**config.wraps, name: wrapped}))

    async def remove_opener(self, name: str) -> None:
        """Removes an opener. Its identity can still unseal older backups."""

        def without_opener(config: SealConfig) -> SealConfig:
            others = {opener: wrapped for opener, wrapped in config.wraps.items() if opener != name}
            return config._replace(wraps=others)

        await self.sets.change(without_opener)

    async def seal(self, *, by_request: bool = False) -> None:
        """Discards the keys. After a seal `by_request`, no successor of this daemon unseals by itself."""
        self._inherited[_STATE] = _SEALED_BY_REQUEST if by_request else None
        self._forget_keys()
        await self.keys.end()

    async def notice_loss(self) -> bool:
        """Returns whether the key process has died with the keys. It reports each loss only once.

        It then drops the row keys that were derived from them.
        """
        if self.keys.has_exited:
            with suppress(errors.Sealed):
                await self.keys.ask("terms")  # any call makes the client notice the exit
        is_lost = bool(self.was_open and self._keyring_at and not self.keys.term)
        if is_lost:
            self._forget_keys()
        return is_lost

    def _forget_keys(self) -> None:
        self._row_keys.clear()
        clear_revision_caches()  # with the decisions and engines in them
        self._keyring_at = 0

    # --- takeover ---

    @property
    def was_open(self) -> bool:
        """Whether a daemon of this mount has unsealed, and none has sealed since."""
        return self._inherited.get(_STATE) == _OPEN

    @property
    def is_sealed_by_request(self) -> bool:
        return self._inherited.get(_STATE) == _SEALED_BY_REQUEST

    def forget_open(self) -> None:
        """Makes `was_open` false, after a takeover that could not unseal."""
        self._inherited[_STATE] = None

    def begin_takeover(self, ended: Signal) -> None:
        """Makes requests wait until `end_takeover`."""
        self.takeover = ended

    def end_takeover(self) -> None:
        if self.takeover is not None:
            self.takeover.set()
        self.takeover = None

    async def unseal_by_handover(self, predecessor: object) -> None:
        """Unseals with the root key that the previous daemon's key process has left in `predecessor`.

        Raises AccessDenied if an init has replaced the secrets since.
        """
        ring = self._store.get(KEYRING)
        if ring is None:
            raise self.refusal()
        await self.keys.ask("take_over", predecessor, ring.value, last_replacement(self._store).for_members)
        await self._load_keyring()

    # --- `RowKeys` ---

    @property
    def term(self) -> int:
        return self.keys.term

    @property
    def guards(self) -> Sequence[Compare]:
        """The compares by which a transaction fails if the keyring has changed since it was loaded."""
        return (compare_mod_revision(KEYRING, EQUAL, self._keyring_at),)

    async def refresh(self) -> bool:
        """Loads the stored keyring if it has changed, and returns whether it had. Raises Sealed."""
        if not self.keys.term:
            raise self.refusal()
        ring = self._store.get(KEYRING)
        if ring is None or ring.mod_revision == self._keyring_at:
            return False
        try:
            await self.keys.ask("load", ring.value, last_replacement(self._store).for_members)
        except errors.AccessDenied:  # an init or `replace_root` has ended the root key that this node has
            self.is_outdated = self._is_root_newer()
            await self.seal()
            raise self.refusal() from None
        self._keyring_at = ring.mod_revision
        self._row_keys.clear()  # they would hide that a term is gone
        return True

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        """Returns the row key for each (term, salt), from a cache if possible.

        Caching is safe: each key decrypts only one row, whose plaintext has been in this process anyway.
        """
        if not self.keys.term:
            self._row_keys.clear()
            raise errors.Sealed
        cache = self._row_keys
        # They are copied, since other requests may evict them from the cache during the await.
        keys = {derivation: key for derivation in wanted if (key := cache.get(derivation))}
        missing = [derivation for derivation in wanted if derivation not in keys]
        if missing:
            for derivation, key in zip(missing, await self.keys.ask("derive", missing), strict=True):
                keys[derivation] = cache.keep(derivation, key)
        return [keys[derivation] for derivation in wanted]

    def known_key(self, wanted: Derivation) -> bytes | None:
        return self._row_keys.get(wanted)

    # --- changing keys ---

    async def prove(self, purpose: str, share: bytes) -> tuple[int, bytes]:
        """Submits a share to authorize the operation `purpose`, such as a rekey.

        Returns the number of shares so far, which is 0 once they are complete, and their set's `root`.
        """
        chosen = self.sets.set_of(share)
        waiting: int = await self.keys.ask("prove", purpose, share, chosen.threshold, chosen.root)
        if not waiting:
            await self.sets.settle(chosen.root, is_shown=True)
        return waiting, chosen.root

    @property
    def is_resealing(self) -> bool:
        """Whether rows may still be sealed with an older term, so that a resealing pass is due or running."""
        ring = self._store.get(KEYRING)
        return ring is not None and has_former_terms(ring.value)

    async def terms(self) -> Sequence[int]:
        """Returns the keyring's terms in ascending order. New rows use the last one."""
        await self.refresh()
        terms: Sequence[int] = await self.keys.ask("terms")
        return terms

    async def rotate(self) -> int:
        """Adds a term to the keyring for all new rows, and returns it.

        Raises Conflict if another node changes the keyring.
        """
        return await self._change_keyring("rotated")

    async def drop_term(self, term: int) -> int:
        return await self._change_keyring("without", term)

    async def _change_keyring(self, method: str, *arguments: Any) -> int:
        await self.refresh()
        (same,) = self.guards  # before the await, in which another request may load a newer keyring
        changed = await self.keys.ask(method, *arguments)
        result = await self._store.txn([same], [put(KEYRING, changed)])
        if not result.succeeded:
            raise errors.Conflict("another node is changing the keyring: try again")
        await self._store.committed(result.revision)
        await self.refresh()
        return self.keys.term

    async def replace_root(
        self,
        current: Sequence[bytes],
        new: Sequence[bytes],
        check: bytes,
        openers: Mapping[str, str],
        members: Sequence[str],
        also: Sequence[Operation],
    ) -> None:
        """Replaces the root key, the shares and the openers, and adds a term, in one commit with `also`.

        `current` and `new` are shares. `check` is what `KeyHolder.next_shares` has returned with the new
        ones. `openers` and `members` have age recipients.

        Raises AccessDenied for wrong current shares, InvalidArgument for wrong new ones, and Conflict if the
        keys change meanwhile.
        """
        store = self._store
        await self.refresh()
        config = self.needed()
        same = (*self.guards, unchanged(store, SEAL), unchanged(store, SPARE))
        await self.keys.ask("check_set", current, self.sets.set_of(current[0]).root)
        (_, root, keyring), wraps, for_members = await self.keys.ask(
            "replaced", new, check, config.root, openers, members
        )
        also = list(also)
        for void in self.voiding:
            also += await void()
        share_set = ShareSet(shares=check[0], threshold=check[1], root=root)
        config = config.opened_by(share_set)._replace(wraps=wraps)
        record = put_replacement(Replacement(self._clock.time_ns(), check, root, for_members))
        result = await store.txn(
            same, [put_config(config), put(KEYRING, keyring), delete(SPARE), record, *also]
        )
        if not result.succeeded:
            raise errors.Conflict("another request has changed the keys meanwhile: try again")
        await store.committed(result.revision)
        await self.refresh()

    async def recipient(self) -> str:
        """Returns the age recipient at which this node gets the next root key. Raises Sealed."""
        await self._store.barrier()
        await self.refresh()  # an earlier replacement must not use this recipient up
        return str(await self.keys.ask("recipient"))

    async def follow_root(self) -> None:
        """Loads the root key if it was replaced. Seals this node and raises Sealed if it did not get it."""
        while self.keys.term and self._is_root_newer() and await self.refresh():
            pass

    def _is_root_newer(self) -> bool:
        row = self._store.get(ROOT)
        return row is not None and row.mod_revision > self._keyring_at

    async def share_anew(self, shares: int, threshold: int) -> tuple[Sequence[bytes], ShareSet]:
        """Returns new shares with their set. They unseal nothing before `ShareSets.replace`."""
        new_shares, root, _ = await self.keys.ask("share_anew", shares, threshold)
        return list(new_shares), ShareSet(shares, threshold, root, [digest(share) for share in new_shares])

    def status(self) -> Mapping[str, Any]:
        """Returns the fields of Vault's sys/seal-status."""
        config = self.config
        spare = self.sets.next
        is_spare_offered = spare is not None and spare.root == self._offered_root
        shown = spare if is_spare_offered else config  # the set whose numbers are reported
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
