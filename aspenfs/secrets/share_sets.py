"""Which shares open the secrets, and how one set replaces another without a moment in which nobody has one.

`s/c/seal` has the current set. `s/c/spare` has at most one more, during and after a rekey:

    next      opens the secrets like the current set; its holders may never have received it
    former    opens nothing, but `undo` makes it current again: the answer with the current set may be lost

The spare set goes when somebody shows shares of the new set (docs/design/secrets.md). Release 0.2.0 reads
`s/c/seal` only, and accepts no further field in it.

Belongs here: the two rows. Not here: keys, and whether shares are right (`seal.py`).
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.kv.types import EQUAL, Compare, Operation, compare_mod_revision, delete, put

SEAL: Final = b"s/c/seal"
SPARE: Final = b"s/c/spare"
NO_SECRETS: Final = "there are no secrets yet: run `aspen secrets init`"
_CHANGED: Final = "another request has changed how the secrets are opened: try again"


class ShareSet(NamedTuple):
    """`root`: the root key, sealed by the key that the shares give; no two sets have the same. `digests`: of
    the shares of a set that is not current yet, to tell them from the current ones."""

    shares: int
    threshold: int
    root: bytes
    digests: Sequence[bytes] = ()


class Config(NamedTuple):
    """`realm` names these secrets; it is a part of what each value is bound to. `wraps`: the root key for
    identities that open a node at its start, name -> sealed."""

    realm: bytes
    shares: int
    threshold: int
    root: bytes
    created_ns: int
    wraps: Mapping[str, bytes]

    @property
    def current(self) -> ShareSet:
        return ShareSet(self.shares, self.threshold, self.root)

    def opened_by(self, new: ShareSet) -> "Config":
        return self._replace(shares=new.shares, threshold=new.threshold, root=new.root)


class ShareSets:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._config: tuple[int, Config] | None = None
        self._unsettled: tuple[bytes, bool] | None = None  # the arguments of `settle`, for `catch_up`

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
            raise errors.InvalidArgument(NO_SECRETS)
        return config

    @property
    def next(self) -> ShareSet | None:
        return self._spare("next")

    @property
    def former(self) -> ShareSet | None:
        return self._spare("former")

    def _spare(self, role: str) -> ShareSet | None:
        """It counts only beside the set with which it was written: a rekey by 0.2.0 leaves the row."""
        row, config = self._store.get(SPARE), self.config
        if row is None or config is None:
            return None
        found, beside, spare = msgpack.unpackb(row.value)
        return ShareSet(*spare) if (found, beside) == (role, config.root) else None

    def set_of(self, share: bytes) -> ShareSet:
        """The set against which a share is to be tried."""
        spare = self.next
        return spare if spare is not None and digest(share) in spare.digests else self.needed().current

    async def change(self, change: Callable[[Config], Config]) -> None:
        if not await self._commit(put_config(change(self.needed()))):
            raise errors.Conflict(_CHANGED)

    async def replace(self, proven: bytes, new: ShareSet, *, is_shown: bool) -> bool:
        """Puts `new` in place of the set with the root `proven`. `is_shown`: its holders have shown it back.

        If it raises, it has not replaced the current set. If it returns, `new` opens the secrets; False: the
        former set may do so too, until `catch_up` succeeds or the new shares are used."""
        root = self.needed().root
        if root != new.root and (root != proven or not await self._commit(_put_spare("next", root, new))):
            raise errors.Conflict(_CHANGED)
        try:
            await self.settle(new.root, is_shown=is_shown)
        except errors.AspenError:
            self._unsettled = new.root, is_shown
            return False
        if self.needed().root != new.root:
            raise errors.Conflict(_CHANGED)
        return True

    async def settle(self, root: bytes, *, is_shown: bool) -> None:
        """Makes the set with this root current if it is the next one. `is_shown`: somebody has shown its
        shares, so the former set is not kept."""
        while operations := self._settling(root, is_shown):
            if await self._commit(*operations):
                return
            await self._store.barrier()

    def _settling(self, root: bytes, is_shown: bool) -> Sequence[Operation]:
        config, spare = self.needed(), self.next
        if spare is not None and spare.root == root:
            former = delete(SPARE) if is_shown else _put_spare("former", root, config.current)
            return put_config(config.opened_by(spare)), former
        return (delete(SPARE),) if is_shown and config.root == root and self.former is not None else ()

    def note_shown(self, root: bytes) -> None:
        """Leaves `settle` to `catch_up`: a node is unsealed also while it reaches no majority."""
        if self._settling(root, True):
            self._unsettled = root, True

    async def catch_up(self) -> None:
        if (unsettled := self._unsettled) is not None:
            await self.settle(unsettled[0], is_shown=unsettled[1])
            if self._unsettled == unsettled:
                self._unsettled = None

    async def undo(self, former: ShareSet) -> None:
        """Makes the former set current again; the caller has seen its shares."""
        config = self.needed().opened_by(former)
        if self.former != former or not await self._commit(put_config(config), delete(SPARE)):
            raise errors.Conflict(_CHANGED)

    async def _commit(self, *operations: Operation) -> bool:
        """On condition that both rows stay as they are now; whether they did."""
        result = await self._store.txn([unchanged(self._store, key) for key in (SEAL, SPARE)], operations)
        if result.succeeded:
            await self._store.committed(result.revision)
        return result.succeeded


def unchanged(store: Store, key: bytes) -> Compare:
    """The condition that a row stays as it is now, or absent."""
    row = store.get(key)
    return compare_mod_revision(key, EQUAL, row.mod_revision if row is not None else 0)


def digest(share: bytes) -> bytes:
    """A share has 256 random bits, so this gives nothing of it away."""
    return hashlib.sha256(b"aspenfs secrets share 1\0" + share).digest()[:16]


def put_config(config: Config) -> Operation:
    return put(SEAL, msgpack.packb(config._asdict()))


def _put_spare(role: str, beside: bytes, spare: ShareSet) -> Operation:
    return put(SPARE, msgpack.packb((role, beside, spare)))
