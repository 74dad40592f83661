"""The rows of quotas, and the tag in an inode (docs/design/quotas.md).

A quota is identified by the inode number of its directory. An inode's *tag* is the quota that it counts for,
or 0. Not here: enforcing limits (`quota_ledger.py`), changing tags (`quota_tags.py`).
"""

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from aspenfs.filesystem import layout
from aspenfs.filesystem.layout import DIRECTORY, Inode, inode_key
from aspenfs.kv.keys import pack_u64
from aspenfs.kv.types import EQUAL, Compare, Operation, RowLookup, add, compare_field, merge, patch

AMOUNT: Final = struct.Struct("<qq")


class Amount(NamedTuple):
    """A usage, a change of one, or limits, where 0 stands for no limit."""

    bytes: int = 0
    inodes: int = 0

    def plus(self, other: "Amount", times: int = 1) -> "Amount":
        return Amount(self.bytes + times * other.bytes, self.inodes + times * other.inodes)


Charges = Mapping[int, Amount]  # by quota: what one transaction adds to the usage
NOTHING: Final = Amount()
NO_CHARGES: Final[Charges] = {}


def limits_key(quota: int) -> bytes:
    return layout.QUOTA_PREFIX + pack_u64(quota)


def usage_key(quota: int) -> bytes:
    return layout.QUOTA_USAGE_PREFIX + pack_u64(quota)


def pending_key(directory: int) -> bytes:
    return layout.PENDING_PREFIX + pack_u64(directory)


def limits_of(rows: RowLookup, quota: int) -> Amount | None:
    """None if there is no such quota."""
    row = rows.get(limits_key(quota))
    return None if row is None else Amount(*AMOUNT.unpack(row.value))


def usage_of(rows: RowLookup, quota: int) -> Amount:
    """Without this node's uncommitted work."""
    row = rows.get(usage_key(quota))
    return NOTHING if row is None else Amount(*AMOUNT.unpack(row.value))


def weight(inode: Inode) -> Amount:
    """What an inode counts in its quota."""
    return Amount(0 if inode.mode >> 12 == DIRECTORY else inode.allocated, 1)


def growth(file: Inode, size_bytes: int) -> Charges:
    """The charges of a transaction that adds to the bytes in a file's extents."""
    return {file.quota: Amount(size_bytes)} if size_bytes and file.quota else NO_CHARGES


def birth(inode: Inode) -> Charges:
    """The charges of a transaction that creates an inode."""
    return {inode.quota: Amount(0, 1)} if inode.quota else NO_CHARGES


def charging(charges: Charges) -> list[Operation]:
    return [merge(usage_key(quota), add(0, one.bytes), add(8, one.inodes)) for quota, one in charges.items()]


def same_tag(ino: int, inode: Inode) -> Compare:
    """Holds while the inode exists and has its present tag."""
    return compare_field(inode_key(ino), _tag_offset(inode), EQUAL, inode.quota)


def tagging(ino: int, inode: Inode, quota: int) -> Operation:
    return merge(inode_key(ino), patch(_tag_offset(inode), layout.I64(quota)))


def _tag_offset(inode: Inode) -> int:
    return layout.ALLOCATED if inode.mode >> 12 == DIRECTORY else layout.PARENT
