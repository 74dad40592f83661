"""Gives inodes the quota tag of their directory, and decides which renames and links may cross a quota's
border.

Each transaction that gives an inode a name also gives it the directory's tag. So the walk that tags a tree
(`manager.py`) misses nothing, whatever is renamed meanwhile.
"""

from collections.abc import Iterator

from aspenfs import errors
from aspenfs.features.files.core.layout import (
    DIRECTORY,
    FLAGS,
    MAY_STRADDLE,
    QUOTA_PREFIX,
    ROOT,
    Inode,
    inode_key,
)
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.quotas.rows import limits_of, same_tag, weight
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.features.files.core.volume import Volume
from aspenfs.state_machine.types import merge, patch, prefix_end, put


def ancestry(volume: Volume, directory: int) -> Iterator[int]:
    """Yields the directory and then its ancestors up to the root."""
    yield directory
    while directory != ROOT:
        directory = volume.inode(directory).parent
        yield directory


def quota_over(volume: Volume, directory: int) -> int:
    """Returns the quota on a directory or one of its ancestors, or 0. Unlike the tag, this is correct during
    a tagging walk too.
    """
    if not volume.store.range(QUOTA_PREFIX, prefix_end(QUOTA_PREFIX), limit=1):
        return 0
    return next((at for at in ancestry(volume, directory) if limits_of(volume.store, at)), 0)


def on_rename(volume: Volume, change: Transaction, ino: int, parent: int, new_parent: int) -> None:
    """Adds a rename's effect on quotas to `change`, with compares that the inode and its new parent exist.

    Raises CrossTree if a directory, or a file with several names, would cross a quota's border; mv(1) then
    copies.
    """
    inode = volume.inode(ino)
    new_directory = volume.inode(new_parent)
    change.compares += same_tag(ino, inode), same_tag(new_parent, new_directory)
    if inode.quota == new_directory.quota and inode.mode >> 12 != DIRECTORY:
        return
    crosses = parent != new_parent and quota_over(volume, parent) != quota_over(volume, new_parent)
    if crosses and inode.nlink > 1:
        raise errors.CrossTree("only a file with a single hard link can be renamed across a quota boundary")
    inherit_tag(volume, change, ino, inode, new_directory.quota, is_limited=crosses)


def on_link(volume: Volume, change: Transaction, ino: int, inode: Inode, parent: int) -> None:
    """Adds a new link's effect on quotas to `change`. Raises CrossTree if the file's other names are across a
    quota's border.
    """
    directory = volume.directory(parent)
    change.compares.append(same_tag(parent, directory))
    if inode.quota == directory.quota:
        return
    if inode.nlink:
        file_quota = inode.quota if limits_of(volume.store, inode.quota) else 0
        if file_quota != quota_over(volume, parent):
            raise errors.CrossTree("a hard link cannot cross a quota boundary")
    inherit_tag(volume, change, ino, inode._replace(nlink=inode.nlink + 1), directory.quota, is_limited=True)


def inherit_tag(
    volume: Volume, change: Transaction, ino: int, inode: Inode, quota: int, *, is_limited: bool = False
) -> None:
    """Adds to `change` that an inode gets its directory's tag `quota`.

    It does not if the inode has a quota of its own, or is charged to one through another of its names.
    """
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
    """Adds to `change` that an inode and its usage move to another quota. That quota's limits are enforced
    only if `is_limited`.
    """
    change.require_unchanged(volume, inode_key(ino))
    change.then.append(quota_rows.set_tag(ino, inode, quota))
    if inode.mode >> 12 == DIRECTORY and inode.entries:
        change.then.append(put(quota_rows.pending_key(ino), b""))
    change.charge(inode.quota, weight(inode), -1)
    if is_limited:
        change.charge(quota, weight(inode))
    elif quota:
        change.then += quota_rows.charge_operations({quota: weight(inode)})
