"""Stores which key shares unseal the secrets, and switches sets so that somebody always holds a valid one.

`s/c/seal` holds the current set. `s/c/spare` holds at most one more, during and after a rekey:

    next      unseals like the current set; its holders may never have received it
    former    unseals nothing, but `undo` restores it if the response with the current set was lost

The spare set is deleted when shares of the new set are used (docs/dev/design/secrets.md). Release 0.2.0 reads
only `s/c/seal`, and accepts no additional field in it. Shares are verified in `state.py`.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Compare, Operation, compare_mod_revision, delete, put

SEAL: Final = b"s/c/seal"
SPARE: Final = b"s/c/spare"
NO_SECRETS: Final = "there are no secrets yet: run `aspen secrets init --output FILE`"
_UNSETTLED: Final = "unsettled"  # the arguments of `settle`, for `catch_up`
_CHANGED: Final = "another request has changed how the secrets are unsealed: try again"


class ShareSet(NamedTuple):
    """The stored description of one set of key shares.

    `root` is the root key, sealed by the key that the shares combine to; it is unique to the set. `digests`
    are the hashes of the shares of a set that is not current yet, to distinguish them from the current
    shares.
    """

    shares: int
    threshold: int
    root: bytes
    digests: Sequence[bytes] = ()


class SealConfig(NamedTuple):
    """The row `s/c/seal`: the current share set and the openers.

    `realm` is a random id of these secrets, to which each encrypted value is bound. `wraps` maps the name of
    each opener to the root key encrypted for its age recipient.
    """

    realm: bytes
    shares: int
    threshold: int
    root: bytes
    created_ns: int
    wraps: Mapping[str, bytes]

    @property
    def current(self) -> ShareSet:
        return ShareSet(self.shares, self.threshold, self.root)

    def opened_by(self, new: ShareSet) -> SealConfig:
        return self._replace(shares=new.shares, threshold=new.threshold, root=new.root)


class ShareSets:
    def __init__(self, store: Store, inherited: dict[str, Any]) -> None:
        self._store = store
        self._inherited = inherited
        self._config: tuple[int, SealConfig] | None = None

    @property
    def config(self) -> SealConfig | None:
        """The stored seal configuration; None if the secrets are not initialized."""
        row = self._store.get(SEAL)
        if row is None:
            return None
        # `_config` caches the parsed row, with its revision.
        if self._config is None or self._config[0] != row.mod_revision:
            self._config = row.mod_revision, SealConfig(**msgpack.unpackb(row.value))
        return self._config[1]

    def needed(self) -> SealConfig:
        """Returns `config`. Raises InvalidArgument if the secrets are not initialized."""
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
        """Returns the spare set if it has this `role` and was written for the current set. A rekey by 0.2.0
        leaves a stale row.
        """
        row = self._store.get(SPARE)
        config = self.config
        if row is None or config is None:
            return None
        stored_role, for_root, spare = msgpack.unpackb(row.value)
        return ShareSet(*spare) if (stored_role, for_root) == (role, config.root) else None

    def set_of(self, share: bytes) -> ShareSet:
        """Returns the set to try `share` against: the next set if it lists the share's digest, else the
        current one.
        """
        spare = self.next
        return spare if spare is not None and digest(share) in spare.digests else self.needed().current

    async def change(self, change: Callable[[SealConfig], SealConfig]) -> None:
        if not await self._commit(put_config(change(self.needed()))):
            raise errors.Conflict(_CHANGED)

    async def replace(self, proven: bytes, new: ShareSet, *, is_shown: bool) -> bool:
        """Replaces the share set whose root is `proven` with `new`. `is_shown`: the new shares have been
        verified.

        If it raises, the current set is unchanged. If it returns, `new` unseals the secrets. Returns False if
        the old set may do so too, until `catch_up` succeeds or the new shares are used.
        """
        root = self.needed().root
        if root != new.root:  # or else `new` is current already
            if root != proven:
                raise errors.Conflict(_CHANGED)
            if not await self._commit(_put_spare("next", root, new)):
                raise errors.Conflict(_CHANGED)
        try:
            await self.settle(new.root, is_shown=is_shown)
        except errors.AspenError:
            self._inherited[_UNSETTLED] = new.root, is_shown
            return False
        if self.needed().root != new.root:
            raise errors.Conflict(_CHANGED)
        return True

    async def settle(self, root: bytes, *, is_shown: bool) -> None:
        """Makes the set with this `root` current if it is the next set.

        `is_shown` means that its shares have been used, so the former set is deleted.
        """
        while operations := self._settling(root, is_shown):
            if await self._commit(*operations):
                return
            await self._store.barrier()

    def _settling(self, root: bytes, is_shown: bool) -> Sequence[Operation]:
        """Returns the writes that `settle` still has to make; none if all is done."""
        config = self.needed()
        spare = self.next
        if spare is not None and spare.root == root:
            former = delete(SPARE) if is_shown else _put_spare("former", root, config.current)
            return put_config(config.opened_by(spare)), former
        if is_shown and config.root == root and self.former is not None:
            return (delete(SPARE),)
        return ()

    def note_shown(self, root: bytes) -> None:
        """Notes that the shares of `root` were used. `catch_up` commits that later, since unsealing must work
        without a majority.
        """
        if self._settling(root, True):
            self._inherited[_UNSETTLED] = root, True

    async def catch_up(self) -> None:
        """Runs the `settle` that `replace` or `note_shown` has left for later, if there is one."""
        if (unsettled := self._inherited.get(_UNSETTLED)) is not None:
            root, is_shown = unsettled
            await self.settle(root, is_shown=is_shown)
            if self._inherited.get(_UNSETTLED) == unsettled:  # no newer one was noted meanwhile
                del self._inherited[_UNSETTLED]

    async def undo(self, former: ShareSet) -> None:
        """Makes the former set current again. The caller must have verified its shares."""
        config = self.needed().opened_by(former)
        if self.former != former or not await self._commit(put_config(config), delete(SPARE)):
            raise errors.Conflict(_CHANGED)

    async def _commit(self, *operations: Operation) -> bool:
        """Commits `operations` if neither the seal row nor the spare row has changed. Returns
        whether it did.
        """
        result = await self._store.txn([unchanged(self._store, key) for key in (SEAL, SPARE)], operations)
        if result.succeeded:
            await self._store.committed(result.revision)
        return result.succeeded


def unchanged(store: Store, key: bytes) -> Compare:
    """Returns a compare that holds while the row `key` keeps its present revision, or stays absent."""
    row = store.get(key)
    return compare_mod_revision(key, EQUAL, row.mod_revision if row is not None else 0)


def digest(share: bytes) -> bytes:
    """Returns a hash that identifies a share. It reveals nothing, since a share has 256 random bits."""
    return hashlib.sha256(b"aspenfs secrets share 1\0" + share).digest()[:16]


def put_config(config: SealConfig) -> Operation:
    return put(SEAL, msgpack.packb(config._asdict()))


def _put_spare(role: str, beside: bytes, spare: ShareSet) -> Operation:
    return put(SPARE, msgpack.packb((role, beside, spare)))
