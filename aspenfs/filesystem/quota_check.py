"""The invariants of quotas (docs/design/quotas.md), for `check.py`: tags follow names, and sums are exact."""

from collections.abc import Callable, Iterator

from aspenfs.filesystem import layout, quota_rows
from aspenfs.filesystem.layout import DIRECTORY, Inode
from aspenfs.filesystem.quota_rows import AMOUNT, NOTHING, Amount
from aspenfs.kv.state import Scannable
from aspenfs.kv.types import Operation, Record, delete, prefix_end, put

Fault = tuple[int, str, list[Operation]]  # an inode, what is wrong with it, and the mend


def faults(state: Scannable, parent_of: Callable[[int], int]) -> Iterator[Fault]:
    """`parent_of` gives the directory of one of an inode's names, or 0."""
    quotas = set()
    for quota, _ in _rows(state, layout.QUOTA_PREFIX):
        inode = _inode(state, quota)
        if inode is None or inode.mode >> 12 != DIRECTORY:
            yield quota, "has a quota, but is no directory", [delete(quota_rows.limits_key(quota))]
        else:
            quotas.add(quota)
    sums: dict[int, Amount] = {quota: NOTHING for quota, _ in _rows(state, layout.QUOTA_USAGE_PREFIX)}
    for ino, row in _rows(state, layout.INODE_PREFIX):
        inode = layout.unpack_inode(row.value)
        if inode.quota:
            sums[inode.quota] = sums.get(inode.quota, NOTHING).plus(quota_rows.weight(inode))
        elif not quotas:
            continue
        right = ino if ino in quotas else _inherited(state, ino, inode, parent_of(ino))
        if inode.quota != right:
            mend = [quota_rows.tagging(ino, inode, right)]
            if inode.mode >> 12 == DIRECTORY:
                mend.append(put(quota_rows.pending_key(ino), b""))
            yield ino, f"counts for quota {inode.quota}, should count for {right}", mend
    for quota, total in sums.items():
        if (found := quota_rows.usage_of(state, quota)) != total:
            text = "its quota counts {} bytes and {} inodes, should count {} and {}".format(*found, *total)
            yield quota, text, [put(quota_rows.usage_key(quota), AMOUNT.pack(*total))]


def _inherited(state: Scannable, ino: int, inode: Inode, parent: int) -> int:
    """The tag that an inode without a quota of its own must have."""
    if ino == layout.ROOT:
        return 0
    above = _inode(state, parent)
    if above is None or inode.flags & layout.MAY_STRADDLE or state.get(quota_rows.pending_key(parent)):
        return inode.quota
    return above.quota


def _inode(state: Scannable, ino: int) -> Inode | None:
    row = state.get(layout.inode_key(ino))
    return None if row is None else layout.unpack_inode(row.value)


def _rows(state: Scannable, prefix: bytes) -> Iterator[tuple[int, Record]]:
    return ((int.from_bytes(key[3:11]), row) for key, row in state.scan(prefix, prefix_end(prefix)))
