"""A transaction on names and inodes under construction, and how an inode ends in one."""

from aspenfs.filesystem.layout import HAS_XATTRS, USAGE_KEY, XATTR_PREFIX, Inode, inode_key
from aspenfs.filesystem.references import References
from aspenfs.filesystem.volume import Volume
from aspenfs.kv.keys import pack_u64
from aspenfs.kv.types import Compare, Operation, add, delete, delete_range, merge, prefix_end


class Transaction:
    """Compares, and the operations that run if they hold. `references`: to chunks, which it drops."""

    def __init__(self) -> None:
        self.compares: list[Compare] = []
        self.then: list[Operation] = []
        self.references: list[References] = []
        self.locked = False  # it changes the lock of renames
        self.deleting = 0  # the inode that it destroys because this node does not have it open

    def destroy(self, ino: int, inode: Inode, released: list[Operation]) -> None:
        """Ends an inode whose extents `released` drops, but for its names and the count of inodes."""
        self.then.append(delete(inode_key(ino)))
        self.then += released
        if inode.flags & HAS_XATTRS:
            prefix = XATTR_PREFIX + pack_u64(ino)
            self.then.append(delete_range(prefix, prefix_end(prefix)))

    def count(self, inodes: int) -> None:
        """Adds to the count of inodes."""
        self.then.append(merge(USAGE_KEY, add(0, inodes)))

    async def apply(self, volume: Volume, *, is_upkeep: bool = False) -> bool:
        """False if a compare did not hold: nothing has happened then."""
        succeeded = (await volume.txn(self.compares, self.then, is_upkeep=is_upkeep)).succeeded
        if succeeded:
            for references in self.references:
                volume.unreference(references.lost())
        return succeeded
