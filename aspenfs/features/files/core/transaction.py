"""A builder for transactions on names and inodes, with their quota charges and chunk references."""

from collections.abc import Sequence

from aspenfs.chunks.core.references import References
from aspenfs.features.files.core.layout import HAS_XATTRS, USAGE_KEY, XATTR_PREFIX, Inode, inode_key
from aspenfs.features.files.core.quotas.rows import NOTHING, QuotaAmount, limits_key, weight
from aspenfs.features.files.core.volume import Volume
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Operation,
    add,
    compare_mod_revision,
    delete,
    delete_range,
    merge,
    prefix_end,
)


class Transaction:
    """A transaction under construction: compares, and the operations that run if they hold. `references`
    lists the chunk references that it drops.
    """

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.then: list[Operation] = []
        self.references: list[References] = []
        self.charges: dict[int, QuotaAmount] = {}  # by quota; each takes one more operation
        # The weight of the orphan that it makes, which is freed later.
        self.allowance: dict[int, QuotaAmount] = {}
        self.locked = False  # it changes the lock of renames
        self.deleting = 0  # the inode that it destroys because this node does not have it open

    def destroy(self, ino: int, inode: Inode, released: list[Operation]) -> None:
        """Adds the deletion of an inode; `released` are the operations that delete its extents. The caller
        removes its names and updates the inode count.
        """
        self.then.append(delete(inode_key(ino)))
        self.then += released
        if quota := inode.quota:
            self.charge(quota, weight(inode), -1)
            if quota == ino:
                self.then.append(delete(limits_key(ino)))
        if inode.flags & HAS_XATTRS:
            prefix = XATTR_PREFIX + pack_u64(ino)
            self.then.append(delete_range(prefix, prefix_end(prefix)))

    def count(self, inodes: int) -> None:
        """Adds a change of the volume's inode count."""
        self.then.append(merge(USAGE_KEY, add(0, inodes)))

    def charge(self, quota: int, amount: QuotaAmount, times: int = 1) -> None:
        """Adds `amount` times `times` to the usage of a quota. Does nothing for quota 0, which means none."""
        if quota:
            self.charges[quota] = self.charges.get(quota, NOTHING).plus(amount, times)

    def require_unchanged(self, volume: Volume, key: bytes) -> None:
        """Adds a compare that a row keeps its current revision, or stays absent."""
        row = volume.store.get(key)
        self.compares.append(compare_mod_revision(key, EQUAL, 0 if row is None else row.mod_revision))

    async def apply(
        self, volume: Volume, fences: Sequence[Compare] = (), *, is_maintenance: bool = False
    ) -> bool:
        """Runs the transaction. Returns False, with nothing changed, if a compare failed."""
        result = await volume.txn(
            self.compares,
            self.then,
            fences,
            is_maintenance=is_maintenance,
            charges=self.charges,
            allowance=self.allowance,
        )
        if result.succeeded:
            for references in self.references:
                volume.chunks.unreference(references.lost())
        return result.succeeded
