"""Checks the invariants of quotas for `features/files/core/check.py`: each inode has its directory's tag, and
each usage is the exact sum (docs/dev/design/files.md).
"""

from collections.abc import Callable, Iterator

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.layout import DIRECTORY, Inode
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.quotas.rows import AMOUNT, NOTHING, QuotaAmount
from aspenfs.state_machine.state import Scannable
from aspenfs.state_machine.types import Operation, Record, delete, prefix_end, put

Fault = tuple[int, str, list[Operation]]  # an inode, what is wrong with it, and the mend


def faults(state: Scannable, parent_of: Callable[[int], int]) -> Iterator[Fault]:
    """Yields each violated invariant with its repair. `parent_of` returns a directory that contains the
    inode, or 0.
    """
    quotas = set()
    for quota, _ in _rows(state, layout.QUOTA_PREFIX):
        inode = _inode(state, quota)
        if inode is None or inode.mode >> 12 != DIRECTORY:
            yield quota, "has a quota, but is not a directory", [delete(quota_rows.limits_key(quota))]
        else:
            quotas.add(quota)
    sums: dict[int, QuotaAmount] = {quota: NOTHING for quota, _ in _rows(state, layout.QUOTA_USAGE_PREFIX)}
    for ino, row in _rows(state, layout.INODE_PREFIX):
        inode = layout.unpack_inode(row.value)
        if inode.quota:
            sums[inode.quota] = sums.get(inode.quota, NOTHING).plus(quota_rows.weight(inode))
        elif not quotas:
            continue
        correct_tag = ino if ino in quotas else _inherited(state, ino, inode, parent_of(ino))
        if inode.quota != correct_tag:
            mend = [quota_rows.set_tag(ino, inode, correct_tag)]
            if inode.mode >> 12 == DIRECTORY:
                mend.append(put(quota_rows.pending_key(ino), b""))
            yield ino, f"counts for quota {inode.quota}, should count for {correct_tag}", mend
    for quota, total in sums.items():
        if (usage := quota_rows.usage_of(state, quota)) != total:
            text = "its quota counts {} bytes and {} inodes, should count {} and {}".format(*usage, *total)
            yield quota, text, [put(quota_rows.usage_key(quota), AMOUNT.pack(*total))]


def _inherited(state: Scannable, ino: int, inode: Inode, parent: int) -> int:
    """Returns the tag that an inode without a quota of its own must have."""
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
