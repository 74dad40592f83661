"""POSIX access control lists (acl(5), POSIX.1e draft 17), as stored in extended attributes.

After `setfacl -m u:ann:rw f`, for example, `chmod g-w f` must take `w` from the ACL's mask.
The kernel checks access with them. This module does what it leaves to the file system: deriving the mode bits
from an ACL, updating the ACL after a chmod, and inheriting a directory's default ACL.

Format: u32 version 2, then entries of tag u16, permissions u16, id u32 (linux/posix_acl_xattr.h).
"""

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from aspenfs.errors import InvalidArgument
from aspenfs.host.local_user import GROUP, GROUP_OBJ, MASK, OTHER, USER, USER_OBJ

ACCESS: Final = b"system.posix_acl_access"
DEFAULT: Final = b"system.posix_acl_default"
NAMES: Final = (ACCESS, DEFAULT)
ENFORCED_KEY: Final = b"c/acl"  # the row of a cluster whose mounts enforce ACLs

_VERSION: Final = struct.pack("<I", 2)
_ENTRY: Final = struct.Struct("<HHI")


class AclEntry(NamedTuple):
    tag: int
    permissions: int  # the bits are those of one digit of a mode
    id: int


Acl = list[AclEntry]


def parse(value: bytes) -> Acl:
    """Decodes an ACL from the value of an extended attribute. Raises InvalidArgument if it is not valid."""
    if not value.startswith(_VERSION) or (len(value) - 4) % _ENTRY.size:
        raise InvalidArgument("invalid access control list: it must have version 2")
    acl = [AclEntry(*fields) for fields in _ENTRY.iter_unpack(value[4:])]
    tags = [entry.tag for entry in acl]
    has_base_entries = all(tags.count(tag) == 1 for tag in (USER_OBJ, GROUP_OBJ, OTHER))
    needs_mask = USER in tags or GROUP in tags
    has_valid_mask = tags.count(MASK) in ((1,) if needs_mask else (0, 1))
    are_tags_known = set(tags) <= {USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER}
    are_bits_known = all(entry.permissions <= 7 for entry in acl)
    if not (has_base_entries and has_valid_mask and are_tags_known and are_bits_known):
        raise InvalidArgument(
            "an access control list must have one entry each for owner, group and other, and a mask if it "
            "has named users or groups"
        )
    return acl


def pack(acl: Acl) -> bytes:
    return _VERSION + b"".join(_ENTRY.pack(*entry) for entry in acl)


def _group_class(acl: Acl) -> int:
    """Returns the tag of the entry that corresponds to the mode's group bits: the mask if there is one."""
    return MASK if any(entry.tag == MASK for entry in acl) else GROUP_OBJ


def is_minimal(acl: Acl) -> bool:
    """Whether the ACL has only the three entries that the mode bits already express."""
    return len(acl) == 3


def mode_bits(acl: Acl) -> int:
    """Returns the nine permission bits that correspond to the ACL."""
    permissions = {entry.tag: entry.permissions for entry in acl}
    return permissions[USER_OBJ] << 6 | permissions[_group_class(acl)] << 3 | permissions[OTHER]


def narrow_mode(acl: Acl, mode: int) -> int:
    """Returns `mode` with group and other bits that, without the ACL, grant nobody more than it does."""
    mask = mode >> 3 & 7
    group = mask
    other = mode & 7
    for tag, permissions, _ in acl:
        if tag in (USER, GROUP_OBJ):  # a named user may be in the group
            group &= permissions
        if tag in (USER, GROUP):
            other &= permissions & mask
    return mode & ~0o77 | group << 3 | other


def with_mode(acl: Acl, mode: int) -> Acl:
    """Returns the ACL as it is after chmod(2) to `mode`."""
    bits = {USER_OBJ: mode >> 6 & 7, _group_class(acl): mode >> 3 & 7, OTHER: mode & 7}
    return [entry._replace(permissions=bits.get(entry.tag, entry.permissions)) for entry in acl]


def with_ids(acl: Acl, new_uid: Callable[[int], int], new_gid: Callable[[int], int]) -> Acl:
    """Returns the ACL with other ids for its named users and groups, in the order that Linux requires."""
    new_ids = {USER: new_uid, GROUP: new_gid}
    entries = []
    for entry in acl:
        is_named = entry.tag in new_ids
        entries.append(entry._replace(id=new_ids[entry.tag](entry.id)) if is_named else entry)
    return sorted(entries, key=lambda entry: (entry.tag, entry.id))


def inherited(default: Acl, mode: int) -> tuple[Acl, int]:
    """Returns the access ACL and mode of an inode created with `mode` in a directory with this
    default ACL.
    """
    bits = {USER_OBJ: mode >> 6 & 7, _group_class(default): mode >> 3 & 7, OTHER: mode & 7}
    acl = [entry._replace(permissions=entry.permissions & bits.get(entry.tag, 7)) for entry in default]
    return acl, mode & ~0o777 | mode_bits(acl)
