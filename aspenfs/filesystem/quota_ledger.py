"""Ledger: admits the transactions that change the usage of a quota, and adds that change to them.

A usage row is a counter that all nodes add to, so reads show it without this node's uncommitted work. The
ledger keeps the sum of that work, and bounds it, because other nodes cannot see it (docs/design/quotas.md).
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.filesystem import quota_rows
from aspenfs.filesystem.layout import Inode, orphan_key
from aspenfs.filesystem.quota_rows import NOTHING, Amount, Charges
from aspenfs.kv.ahead import PROVISIONAL
from aspenfs.kv.store import Store
from aspenfs.kv.types import Operation, TxnResult
from aspenfs.limits import QUOTA_AHEAD_BYTES, QUOTA_AHEAD_SHARE, QUOTA_FREEING_MS

_POLL_S: Final = 0.02
_FREEING_NS: Final = QUOTA_FREEING_MS * 1_000_000


class Ledger:
    """One node's view of the usage of all quotas."""

    def __init__(
        self, store: Store, monotonic_ns: Callable[[], int], sleep: Callable[[float], Awaitable[None]] | None
    ) -> None:
        """`sleep` takes seconds. Without it, no writer waits for space."""
        self._store, self._now, self._sleep = store, monotonic_ns, sleep
        self._queue: deque[tuple[int, Charges]] = deque()  # accepted transactions, with their positions
        self._accepted: dict[int, Amount] = {}  # the sums of `_queue`
        self._reserved: dict[int, Amount] = {}  # growth by runs, and by transactions that have not returned
        self._freeing: dict[int, tuple[int, int]] = {}  # quota -> its newest orphan, and a deadline

    def usage(self, quota: int) -> Amount:
        """With this node's uncommitted work."""
        return quota_rows.usage_of(self._store, quota).plus(self._uncommitted(quota))

    def note_orphan(self, ino: int, inode: Inode) -> None:
        """This node has removed the last name of a file, which counts until all nodes have let go of it."""
        if inode.quota:
            self._freeing[inode.quota] = ino, self._now() + _FREEING_NS

    async def txn(self, run: Callable[[Sequence[Operation]], Awaitable[TxnResult]], then: Sequence[Operation],
                  charges: Charges, allowance: Charges) -> TxnResult:  # fmt: skip
        """Runs a transaction with its charges, whose inputs its compares must fix. QuotaExceeded if they do
        not fit without their `allowance`: what was reserved for it, or is about to be freed by it."""
        wanted = {
            quota: _growth(one.plus(allowance.get(quota, NOTHING), -1)) for quota, one in charges.items()
        }
        for quota, amount in wanted.items():
            if _growth(charges[quota]) != NOTHING:
                await self.admit(quota, amount)
        _add(self._reserved, wanted, 1)
        try:
            result = await run([*then, *quota_rows.charging(charges)])
        finally:
            _add(self._reserved, wanted, -1)
        if result.succeeded and result.revision >= PROVISIONAL:
            self._drop_settled()
            self._queue.append((self._store.ahead.position, charges))
            _add(self._accepted, charges, 1)
        return result

    async def admit(self, quota: int, wanted: Amount) -> None:
        """Returns when `wanted` fits into a quota; as a rule without suspending. QuotaExceeded."""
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
        """Whether a quota has room for so many more bytes, as far as this node knows."""
        return not quota or not self._exceeded(quota, Amount(size_bytes))

    def reserve(self, quota: int, size_bytes: int) -> None:
        """Counts bytes that fit as used, until `release`. Their transaction has them as its allowance."""
        if quota:
            _add(self._reserved, {quota: Amount(size_bytes)}, 1)

    def release(self, quota: int, size_bytes: int) -> None:
        """Ends a reservation whose bytes are written or given up."""
        self.reserve(quota, -size_bytes)

    def must_commit(self, quota: int) -> bool:
        """Whether this node has as much uncommitted growth in a quota as it may hide from other nodes."""
        limits = quota_rows.limits_of(self._store, quota) if quota else None
        return limits is not None and self._is_far_ahead(limits, self._uncommitted(quota))

    @staticmethod
    def _is_far_ahead(limits: Amount, ahead: Amount) -> bool:
        """Whether that much uncommitted growth would break the bound on the overshoot."""
        if limits.bytes and ahead.bytes > min(limits.bytes // QUOTA_AHEAD_SHARE, QUOTA_AHEAD_BYTES):
            return True
        return 0 < limits.inodes < ahead.inodes * QUOTA_AHEAD_SHARE

    def _exceeded(self, quota: int, wanted: Amount) -> str:
        """The limit that `wanted` would exceed: "bytes", "inodes", or empty."""
        limits, after = quota_rows.limits_of(self._store, quota) or NOTHING, self.usage(quota).plus(wanted)
        if wanted.bytes and 0 < limits.bytes < after.bytes:
            return "bytes"
        return "inodes" if wanted.inodes and 0 < limits.inodes < after.inodes else ""

    def _may_shrink(self, quota: int) -> bool:
        """Whether the usage is likely to fall soon. A reservation counts twice once it is applied."""
        ino, until_ns = self._freeing.get(quota, (0, 0))
        is_freeing = self._now() < until_ns and self._store.get(orphan_key(ino)) is not None
        return is_freeing or quota in self._reserved

    def _uncommitted(self, quota: int) -> Amount:
        self._drop_settled()
        accepted = self._accepted.get(quota, NOTHING)
        return accepted.plus(self._reserved[quota]) if quota in self._reserved else accepted

    def _drop_settled(self) -> None:
        while self._queue and self._queue[0][0] <= self._store.ahead.settled:
            _add(self._accepted, self._queue.popleft()[1], -1)


def _growth(change: Amount) -> Amount:
    return Amount(max(change.bytes, 0), max(change.inodes, 0))


def _add(sums: dict[int, Amount], charges: Charges, times: int) -> None:
    for quota, amount in charges.items():
        if (total := sums.pop(quota, NOTHING).plus(amount, times)) != NOTHING:
            sums[quota] = total
