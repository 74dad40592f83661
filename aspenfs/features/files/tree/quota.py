"""Applies quotas to statfs(2) and fallocate(2)."""

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.quotas.rows import QuotaAmount, limits_of
from aspenfs.features.files.core.volume import Volume
from aspenfs.vfs.tree import Usage


def within_quota(volume: Volume, ino: int, usage: Usage) -> Usage:
    """Returns the disk's `usage` reduced to the limits of an inode's quota. The free space never exceeds the
    disk's.
    """
    row = volume.store.get(layout.inode_key(ino))
    quota = 0 if row is None else layout.unpack_inode(row.value).quota
    limits = limits_of(volume.store, quota)
    if limits is None:
        return usage
    used = volume.quota_accounting.usage(quota)
    if limits.bytes:
        blocks, used_blocks = (-(-size // usage.block_bytes) for size in (limits.bytes, used.bytes))
        blocks = min(blocks, used_blocks + usage.blocks_free)
        usage = usage._replace(blocks=blocks, blocks_free=max(0, blocks - used_blocks))
    if limits.inodes:
        usage = usage._replace(inodes=limits.inodes, inodes_free=max(0, limits.inodes - used.inodes))
    return usage


async def check_quota(volume: Volume, ino: int, offset: int, length: int) -> None:
    """Raises QuotaExceeded if filling this range of a file certainly exceeds its quota. Reserves nothing."""
    inode = volume.opened(ino)
    missing = length - min(inode.allocated, max(0, inode.size - offset))
    if inode.quota and missing > 0:
        await volume.quota_accounting.admit(inode.quota, QuotaAmount(missing))
