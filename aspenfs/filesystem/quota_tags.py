"""How an inode gets the tag of its directory, and which names may cross the border of a quota.

Each transaction that gives an inode a name also gives it the directory's tag. So a walk that tags a tree
(`quotas.py`) misses nothing, whatever is renamed meanwhile. See docs/design/quotas.md.
"""

from collections.abc import Iterator

from aspenfs import errors
from aspenfs.filesystem import quota_rows
from aspenfs.filesystem.layout import DIRECTORY, FLAGS, MAY_STRADDLE, QUOTA_PREFIX, ROOT, Inode, inode_key
from aspenfs.filesystem.quota_rows import limits_of, same_tag, weight
from aspenfs.filesystem.transaction import Transaction
from aspenfs.filesystem.volume import Volume
from aspenfs.kv.types import merge, patch, prefix_end, put


def ancestry(volume: Volume, directory: int) -> Iterator[int]:
    """The directory, and those above it up to the root."""
    yield directory
    while directory != ROOT:
        directory = volume.inode(directory).parent
        yield directory


def quota_over(volume: Volume, directory: int) -> int:
    """The quota of a directory or of one above it, or 0. Unlike the tag, it is right during a walk too."""
    if not volume.store.range(QUOTA_PREFIX, prefix_end(QUOTA_PREFIX), limit=1):
        return 0
    return next((at for at in ancestry(volume, directory) if limits_of(volume.store, at)), 0)


def renamed(volume: Volume, change: Transaction, ino: int, parent: int, new_parent: int) -> None:
    """Adds to a rename what it does to quotas, and compares that the inode and its new parent exist.

    CrossTree for a directory or a file with several names that would cross a border: mv(1) then copies."""
    inode, above = volume.inode(ino), volume.inode(new_parent)
    change.compares += same_tag(ino, inode), same_tag(new_parent, above)
    if inode.quota == above.quota and inode.mode >> 12 != DIRECTORY:
        return
    crosses = parent != new_parent and quota_over(volume, parent) != quota_over(volume, new_parent)
    if crosses and inode.nlink > 1:
        raise errors.CrossTree("only a file with one name can be renamed across the border of a quota")
    follow(volume, change, ino, inode, above.quota, is_limited=crosses)


def linked(volume: Volume, change: Transaction, ino: int, inode: Inode, parent: int) -> None:
    """The same for a further name, or a first one. CrossTree if the other names are beyond a border."""
    above = volume.directory(parent)
    change.compares.append(same_tag(parent, above))
    if inode.quota == above.quota:
        return
    if inode.nlink:
        own = inode.quota if limits_of(volume.store, inode.quota) else 0
        if own != quota_over(volume, parent):
            raise errors.CrossTree("a hard link cannot cross the border of a quota")
    follow(volume, change, ino, inode._replace(nlink=inode.nlink + 1), above.quota, is_limited=True)


def follow(
    volume: Volume, change: Transaction, ino: int, inode: Inode, quota: int, *, is_limited: bool = False
) -> None:
    """Gives an inode the tag of its directory, unless it has a quota itself or by another of its names."""
    if inode.quota == quota:
        return
    if inode.mode >> 12 == DIRECTORY:
        if limits_of(volume.store, ino):
            return
    else:
        flags = inode.flags | MAY_STRADDLE if inode.nlink > 1 else inode.flags & ~MAY_STRADDLE
        if flags != inode.flags:
            change.then.append(merge(inode_key(ino), patch(FLAGS, bytes([flags]))))
        if inode.nlink > 1 and limits_of(volume.store, inode.quota):
            change.require_unchanged(volume, inode_key(ino))
            return
    retag(volume, change, ino, inode, quota, is_limited=is_limited)


def retag(
    volume: Volume, change: Transaction, ino: int, inode: Inode, quota: int, *, is_limited: bool = False
) -> None:
    """Moves an inode's weight to another quota, whose limits count only if `is_limited`."""
    change.require_unchanged(volume, inode_key(ino))
    change.then.append(quota_rows.tagging(ino, inode, quota))
    if inode.mode >> 12 == DIRECTORY and inode.entries:
        change.then.append(put(quota_rows.pending_key(ino), b""))
    change.charge(inode.quota, weight(inode), -1)
    if is_limited:
        change.charge(quota, weight(inode))
    elif quota:
        change.then += quota_rows.charging({quota: weight(inode)})
