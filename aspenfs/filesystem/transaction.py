"""A transaction on names and inodes under construction, and how an inode ends in one."""

from aspenfs.filesystem.layout import HAS_XATTRS, USAGE_KEY, XATTR_PREFIX, Inode, inode_key
from aspenfs.filesystem.quota_rows import NOTHING, Amount, limits_key, weight
from aspenfs.filesystem.references import References
from aspenfs.filesystem.volume import Volume
from aspenfs.kv.keys import pack_u64
from aspenfs.kv.types import (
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
    """Compares, and the operations that run if they hold. `references`: to chunks, which it drops."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.then: list[Operation] = []
        self.references: list[References] = []
        self.charges: dict[int, Amount] = {}  # by quota; each takes one more operation
        self.allowance: dict[int, Amount] = {}  # the weight of the orphan that it makes, which is freed later
        self.locked = False  # it changes the lock of renames
        self.deleting = 0  # the inode that it destroys because this node does not have it open

    def destroy(self, ino: int, inode: Inode, released: list[Operation]) -> None:
        """Ends an inode whose extents `released` drops, but for its names and the count of inodes."""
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
        """Adds to the count of inodes."""
        self.then.append(merge(USAGE_KEY, add(0, inodes)))

    def charge(self, quota: int, amount: Amount, times: int = 1) -> None:
        """Adds to the usage of a quota, unless that is 0."""
        if quota:
            self.charges[quota] = self.charges.get(quota, NOTHING).plus(amount, times)

    def require_unchanged(self, volume: Volume, key: bytes) -> None:
        """Compares that a row stays as it is now, or absent."""
        row = volume.store.get(key)
        self.compares.append(compare_mod_revision(key, EQUAL, 0 if row is None else row.mod_revision))

    async def apply(self, volume: Volume, *, is_upkeep: bool = False) -> bool:
        """False if a compare did not hold: nothing has happened then."""
        result = await volume.txn(
            self.compares, self.then, is_upkeep=is_upkeep, charges=self.charges, allowance=self.allowance
        )
        if result.succeeded:
            for references in self.references:
                volume.unreference(references.lost())
        return result.succeeded
