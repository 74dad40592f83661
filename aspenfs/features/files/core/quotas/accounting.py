"""Enforces quotas: admits the transactions that change a quota's usage, and adds the usage update to them.

A usage row is a counter that all nodes add to, so reads show it without this node's uncommitted changes. This
module keeps the sum of those changes and bounds it, because other nodes cannot see it
(docs/dev/design/files.md).
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core.layout import Inode, orphan_key
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.quotas.rows import NOTHING, Charges, QuotaAmount
from aspenfs.limits import QUOTA_AHEAD_BYTES, QUOTA_AHEAD_SHARE, QUOTA_FREEING_MS
from aspenfs.state_machine.speculative.writes import PROVISIONAL
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, TxnResult

_POLL_S: Final = 0.02
_FREEING_NS: Final = QUOTA_FREEING_MS * 1_000_000


class QuotaAccounting:
    """Tracks the usage of all quotas as this node sees it, and enforces their limits."""

    def __init__(
        self, store: Store, monotonic_ns: Callable[[], int], sleep: Callable[[float], Awaitable[None]] | None
    ) -> None:
        """`sleep` takes seconds. Without it, no writer waits for space."""
        self._store = store
        self._now = monotonic_ns
        self._sleep = sleep
        self._queue: deque[tuple[int, Charges]] = deque()  # accepted transactions, with their positions
        self._accepted: dict[int, QuotaAmount] = {}  # the sums of `_queue`
        # Growth by runs, and by transactions that have not returned.
        self._reserved: dict[int, QuotaAmount] = {}
        self._freeing: dict[int, tuple[int, int]] = {}  # quota -> its newest orphan, and a deadline

    def usage(self, quota: int) -> QuotaAmount:
        """Returns a quota's usage, including this node's uncommitted changes."""
        return quota_rows.usage_of(self._store, quota).plus(self._uncommitted(quota))

    def note_orphan(self, ino: int, inode: Inode) -> None:
        """Records that this node removed a file's last name. The file stays charged until all nodes have
        released it, so writers over the limit wait briefly for that space.
        """
        if inode.quota:
            self._freeing[inode.quota] = ino, self._now() + _FREEING_NS

    async def txn(
        self,
        run: Callable[[Sequence[Operation]], Awaitable[TxnResult]],
        then: Sequence[Operation],
        charges: Charges,
        allowance: Charges,
    ) -> TxnResult:
        """Runs a transaction and adds its `charges` to the usage rows. Its compares must cover what the
        charges were computed from.

        Raises QuotaExceeded if the charges do not fit, not counting the `allowance`: what was reserved for
        the transaction, or is about to be freed by it.
        """
        wanted = {
            quota: _growth(charge.plus(allowance.get(quota, NOTHING), -1))
            for quota, charge in charges.items()
        }
        for quota, amount in wanted.items():
            if _growth(charges[quota]) != NOTHING:
                await self.admit(quota, amount)
        _add(self._reserved, wanted, 1)
        try:
            result = await run([*then, *quota_rows.charge_operations(charges)])
        finally:
            _add(self._reserved, wanted, -1)
        if result.succeeded and result.revision >= PROVISIONAL:
            self._drop_settled()
            self._queue.append((self._store.ahead.position, charges))
            _add(self._accepted, charges, 1)
        return result

    async def admit(self, quota: int, wanted: QuotaAmount) -> None:
        """Returns once `wanted` fits into a quota, normally without suspending. Raises QuotaExceeded if it
        does not.
        """
        limits = quota_rows.limits_of(self._store, quota)
        if limits is None:
            return
        if self._queue and self._is_far_ahead(limits, self._uncommitted(quota).plus(wanted)):
            await self._store.ahead.wait()
        if self._exceeded(quota, wanted):
            await self._store.barrier()  # another node may have made room, or raised the limit
            deadline_ns = self._now() + _FREEING_NS
            while unit := self._exceeded(quota, wanted):
                if self._sleep is None or self._now() > deadline_ns or not self._may_shrink(quota):
                    raise errors.QuotaExceeded(f"the directory's quota of {unit} is used up")
                await self._sleep(_POLL_S)

    def fits(self, quota: int, size_bytes: int) -> bool:
        """Whether a quota has room for `size_bytes` more, according to the local state."""
        return not quota or not self._exceeded(quota, QuotaAmount(size_bytes))

    def reserve(self, quota: int, size_bytes: int) -> None:
        """Counts bytes as used until `release`. Check `fits` first; the transaction that writes them passes
        them as its allowance.
        """
        if quota:
            _add(self._reserved, {quota: QuotaAmount(size_bytes)}, 1)

    def release(self, quota: int, size_bytes: int) -> None:
        """Ends a reservation whose bytes are written or given up."""
        self.reserve(quota, -size_bytes)

    def must_commit(self, quota: int) -> bool:
        """Whether this node's uncommitted growth in a quota is the most that it may hide from other nodes."""
        limits = quota_rows.limits_of(self._store, quota) if quota else None
        return limits is not None and self._is_far_ahead(limits, self._uncommitted(quota))

    @staticmethod
    def _is_far_ahead(limits: QuotaAmount, ahead: QuotaAmount) -> bool:
        """Whether the uncommitted growth `ahead` exceeds the bound on how far a quota may be overshot."""
        if limits.bytes and ahead.bytes > min(limits.bytes // QUOTA_AHEAD_SHARE, QUOTA_AHEAD_BYTES):
            return True
        return 0 < limits.inodes < ahead.inodes * QUOTA_AHEAD_SHARE

    def _exceeded(self, quota: int, wanted: QuotaAmount) -> str:
        """Returns the limit that `wanted` would exceed: "bytes", "inodes", or "" for none."""
        limits = quota_rows.limits_of(self._store, quota) or NOTHING
        after = self.usage(quota).plus(wanted)
        if wanted.bytes and 0 < limits.bytes < after.bytes:
            return "bytes"
        return "inodes" if wanted.inodes and 0 < limits.inodes < after.inodes else ""

    def _may_shrink(self, quota: int) -> bool:
        """Whether the usage is likely to fall soon.

        That is so if an orphan is being freed, or if there is a reservation, which counts twice between its
        write's commit and its release.
        """
        ino, until_ns = self._freeing.get(quota, (0, 0))
        is_freeing = self._now() < until_ns and self._store.get(orphan_key(ino)) is not None
        return is_freeing or quota in self._reserved

    def _uncommitted(self, quota: int) -> QuotaAmount:
        self._drop_settled()
        accepted = self._accepted.get(quota, NOTHING)
        return accepted.plus(self._reserved[quota]) if quota in self._reserved else accepted

    def _drop_settled(self) -> None:
        """Stops counting the charges of the accepted transactions whose positions are settled."""
        while self._queue and self._queue[0][0] <= self._store.ahead.settled:
            _, charges = self._queue.popleft()
            _add(self._accepted, charges, -1)


def _growth(change: QuotaAmount) -> QuotaAmount:
    return QuotaAmount(max(change.bytes, 0), max(change.inodes, 0))


def _add(sums: dict[int, QuotaAmount], charges: Charges, times: int) -> None:
    for quota, amount in charges.items():
        if (total := sums.pop(quota, NOTHING).plus(amount, times)) != NOTHING:
            sums[quota] = total
