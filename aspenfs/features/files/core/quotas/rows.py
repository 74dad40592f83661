"""The stored rows of quotas, and the quota tag in an inode (docs/dev/design/files.md).

A quota is identified by the inode number of its directory. An inode's *tag* is the quota that it is charged
to, or 0. Limits are enforced in `accounting.py`; tags are changed in `tags.py`.
"""

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.layout import DIRECTORY, Inode, inode_key
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import EQUAL, Compare, Operation, RowLookup, add, compare_field, merge, patch

AMOUNT: Final = struct.Struct("<qq")


class QuotaAmount(NamedTuple):
    """A number of bytes and inodes: a usage, a change of usage, or limits, where 0 means no limit."""

    bytes: int = 0
    inodes: int = 0

    def plus(self, other: QuotaAmount, times: int = 1) -> QuotaAmount:
        return QuotaAmount(self.bytes + times * other.bytes, self.inodes + times * other.inodes)


Charges = Mapping[int, QuotaAmount]  # by quota: what one transaction adds to the usage
NOTHING: Final = QuotaAmount()
NO_CHARGES: Final[Charges] = {}


def limits_key(quota: int) -> bytes:
    return layout.QUOTA_PREFIX + pack_u64(quota)


def usage_key(quota: int) -> bytes:
    return layout.QUOTA_USAGE_PREFIX + pack_u64(quota)


def pending_key(directory: int) -> bytes:
    return layout.PENDING_PREFIX + pack_u64(directory)


def limits_of(rows: RowLookup, quota: int) -> QuotaAmount | None:
    """Returns a quota's limits, or None if there is no such quota."""
    row = rows.get(limits_key(quota))
    return None if row is None else QuotaAmount(*AMOUNT.unpack(row.value))


def usage_of(rows: RowLookup, quota: int) -> QuotaAmount:
    """Returns a quota's stored usage, which excludes this node's uncommitted changes."""
    row = rows.get(usage_key(quota))
    return NOTHING if row is None else QuotaAmount(*AMOUNT.unpack(row.value))


def weight(inode: Inode) -> QuotaAmount:
    """Returns the amount that an inode adds to its quota's usage."""
    return QuotaAmount(0 if inode.mode >> 12 == DIRECTORY else inode.allocated, 1)


def growth_charges(file: Inode, size_bytes: int) -> Charges:
    """Returns the quota charges for adding `size_bytes` to a file's allocated bytes."""
    return {file.quota: QuotaAmount(size_bytes)} if size_bytes and file.quota else NO_CHARGES


def creation_charges(inode: Inode) -> Charges:
    """Returns the quota charges for creating an inode."""
    return {inode.quota: QuotaAmount(0, 1)} if inode.quota else NO_CHARGES


def charge_operations(charges: Charges) -> list[Operation]:
    return [
        merge(usage_key(quota), add(0, charge.bytes), add(8, charge.inodes))
        for quota, charge in charges.items()
    ]


def same_tag(ino: int, inode: Inode) -> Compare:
    """Returns a compare that the inode exists and keeps its quota tag."""
    return compare_field(inode_key(ino), _tag_offset(inode), EQUAL, inode.quota)


def set_tag(ino: int, inode: Inode, quota: int) -> Operation:
    return merge(inode_key(ino), patch(_tag_offset(inode), layout.I64(quota)))


def _tag_offset(inode: Inode) -> int:
    return layout.ALLOCATED if inode.mode >> 12 == DIRECTORY else layout.PARENT
