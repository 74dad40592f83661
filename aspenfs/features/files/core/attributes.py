"""Attributes and extended attributes of inodes (chmod(2), chown(2), utimensat(2), xattr(7))."""

import stat
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core.layout import (
    ATIME,
    CTIME,
    FLAGS,
    GID,
    HAS_XATTRS,
    I64,
    MODE,
    MTIME,
    U32,
    UID,
    XATTR_PREFIX,
    Inode,
    inode_key,
    unpack_inode,
    xattr_key,
)
from aspenfs.features.files.core.volume import Volume
from aspenfs.limits import XATTR_BYTES_MAX, XATTR_LIST_BYTES_MAX, XATTR_VALUE_BYTES_MAX
from aspenfs.state_machine import slots
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Edit,
    Operation,
    Record,
    compare_mod_revision,
    delete,
    exists,
    max_,
    merge,
    patch,
    prefix_end,
    put,
)
from aspenfs.vfs import acl

NAMESPACES: Final = (b"user.", b"trusted.", b"security.")
PERMISSIONS: Final = 0o7777
CAPABILITY: Final = b"security.capability"
GroupMembership = Callable[[int], bool]  # whether the calling process belongs to the group with this id
AttributeChange = Mapping[str, int]  # mode, uid, gid, atime, mtime, ctime: those that are set
# An inode stores times in ns, which covers the years 1677 to 2262. Times outside are clamped, as the kernel
# does for file systems that declare their range.
TIME_MIN: Final = -(1 << 63)
TIME_MAX: Final = (1 << 63) - 1


# For each attribute, its offset in an inode's row and the function that encodes it.
_FIELDS: Final[dict[str, tuple[int, Callable[[int], bytes]]]] = {
    "mode": (MODE, U32), "uid": (UID, U32), "gid": (GID, U32),
    "atime": (ATIME, I64), "mtime": (MTIME, I64), "ctime": (CTIME, I64),
}  # fmt: skip


def changed_inode(inode: Inode, change: AttributeChange) -> Inode:
    """Returns the inode with the change applied. Only the permission bits of a new `mode` are used."""
    fields = dict(change)
    for name in ("atime", "mtime"):
        if name in fields:
            fields[name] = max(TIME_MIN, min(fields[name], TIME_MAX))
    if "ctime" in fields:
        fields["ctime"] = max(fields["ctime"], inode.ctime)
    if "mode" in fields:
        fields["mode"] = inode.mode & ~PERMISSIONS | fields["mode"] & PERMISSIONS
    return inode._replace(**fields)


def row_edits(inode: Inode, change: AttributeChange) -> list[Edit]:
    """Returns the edits that apply an attribute change to the inode's row."""
    after = changed_inode(inode, change)
    places = [(name, *_FIELDS[name]) for name in _FIELDS if name in change]
    return [patch(place, pack(getattr(after, name))) for name, place, pack in places]


def acl_operations(store: Store, ino: int, inode: Inode, change: AttributeChange) -> list[Operation]:
    """Returns the operation that updates the inode's access ACL for a new mode, if it has such an ACL."""
    if "mode" in change and inode.flags & HAS_XATTRS:
        access_acl = store.get(xattr_key(ino, acl.ACCESS))
        if access_acl is not None:
            value = acl.pack(acl.with_mode(acl.parse(access_acl.value), change["mode"]))
            return [put(xattr_key(ino, acl.ACCESS), value)]
    return []


def without_set_ids(inode: Inode, is_member: GroupMembership) -> int:
    """Returns the mode without the set-ID bits that a write by an unprivileged user clears.

    The set-group-ID bit stays only if the group may not execute the file and the user belongs to the group,
    as in setattr_should_drop_sgid of Linux.
    """
    mode = inode.mode
    if mode & stat.S_ISGID and (mode & stat.S_IXGRP or not is_member(inode.gid)):
        mode &= ~stat.S_ISGID
    return mode & ~stat.S_ISUID


def _atime_txn(inos: Sequence[int], atimes: Mapping[int, int]) -> tuple[list[Compare], list[Operation]]:
    """Returns the compares and operations that advance the access times of these inodes."""
    compares = [exists(inode_key(ino)) for ino in inos]
    return compares, [merge(inode_key(ino), max_(ATIME, atimes[ino])) for ino in inos]


class AttributeOperations:
    """Reads and changes the attributes and extended attributes of one volume's inodes."""

    def __init__(self, volume: Volume, invalidate: Callable[[int], None] = lambda _: None) -> None:
        """`invalidate(ino)` drops an inode's attributes from the kernel's cache."""
        self.volume = volume
        self.store = volume.store
        self._invalidate = invalidate

    def _row(self, ino: int) -> tuple[Record, Inode]:
        """Returns an inode's row, raw and decoded.

        Raises Stale if it is gone, for example replaced by a rename; the kernel then repeats its lookup.
        """
        record = self.store.get(inode_key(ino))
        if record is None:
            raise errors.Stale(f"inode {ino} no longer exists")
        return record, unpack_inode(record.value)

    async def change(self, ino: int, change: AttributeChange, owner: int | None = None) -> Inode:
        """Changes attributes in one transaction, and returns the updated inode.

        Raises NotPermitted if `owner` is given and does not own the inode.
        """
        key = inode_key(ino)
        retry = Retry()
        while retry.attempt():
            record, inode = self._row(ino)
            if owner is not None and inode.uid != owner:
                raise errors.NotPermitted(f"inode {ino} no longer belongs to uid {owner}")
            timed = {"ctime": self.volume.now(), **change}
            operations = [
                merge(key, *row_edits(inode, timed)),
                *acl_operations(self.store, ino, inode, timed),
                *slots.outcome(),
            ]
            result = await self.volume.guarded_txn(
                (compare_mod_revision(key, EQUAL, record.mod_revision),), operations
            )
            if result.succeeded:
                return changed_inode(inode, timed)

    def has_capabilities(self, ino: int, inode: Inode) -> bool:
        """Whether the file has capabilities(7) that a program gains when it is executed."""
        return bool(inode.flags & HAS_XATTRS) and self.store.get(xattr_key(ino, CAPABILITY)) is not None

    async def drop_privileges(
        self, ino: int, *, set_ids: bool, is_member: GroupMembership = lambda _: False
    ) -> None:
        """Removes a file's capabilities(7) and, with `set_ids`, its set-user-ID and set-group-ID bits.

        Linux does the same in file_remove_privs. Raises Stale if the inode is gone.
        """
        key = inode_key(ino)
        retry = Retry()
        while retry.attempt():
            record, inode = self._row(ino)
            mode = without_set_ids(inode, is_member) if set_ids else inode.mode
            has_capabilities = self.has_capabilities(ino, inode)
            if mode == inode.mode and not has_capabilities:
                return
            edits = row_edits(inode, {"mode": mode, "ctime": self.volume.now()})
            operations: list[Operation] = [merge(key, *edits)]
            if has_capabilities:
                operations.append(delete(xattr_key(ino, CAPABILITY)))
            same = compare_mod_revision(key, EQUAL, record.mod_revision)
            if (await self.volume.txn((same,), operations)).succeeded:
                self._invalidate(ino)  # the kernel did not request this change
                return

    async def write_atimes(self, atimes: dict[int, int]) -> bool:
        """Writes up to TXN_OPS_MAX access times that were kept in memory, skipping deleted inodes.

        Returns False if an inode was deleted during the call, which must then be repeated.

        Advancing an access time commutes with a holder's changes, so it needs no delegation. It is ordered
        after this node's uncommitted changes only on inodes that have some.
        """
        inos = [ino for ino in atimes if self.store.get(inode_key(ino)) is not None]
        uncommitted = [ino for ino in inos if self.volume.delegations.is_under_way(ino)]
        direct = [ino for ino in inos if ino not in uncommitted]
        for ino in uncommitted:
            if not (await self.volume.txn(*_atime_txn([ino], atimes))).succeeded:
                return False
        return not direct or (await self.store.txn(*_atime_txn(direct, atimes), origin=self.volume)).succeeded

    # --- extended attributes ---

    def get(self, ino: int, name: bytes) -> bytes:
        """Returns an extended attribute. Raises NoAttribute, or NotSupported for an unknown namespace."""
        if not name.startswith(NAMESPACES) and name not in (acl.ACCESS, acl.DEFAULT):
            raise errors.NotSupported(
                f"the name of an extended attribute must begin with one of {NAMESPACES}"
            )
        if not self._row(ino)[1].flags & HAS_XATTRS:
            raise errors.NoAttribute(name)
        record = self.store.get(xattr_key(ino, name))
        if record is None:
            raise errors.NoAttribute(name)
        return record.value

    def has_default_acl(self, ino: int) -> bool:
        record = self.store.get(inode_key(ino))
        if record is None or not unpack_inode(record.value).flags & HAS_XATTRS:
            return False
        return self.store.get(xattr_key(ino, acl.DEFAULT)) is not None

    def list(self, ino: int) -> Sequence[bytes]:
        if not self._row(ino)[1].flags & HAS_XATTRS:
            return ()
        prefix = XATTR_PREFIX + pack_u64(ino)
        return [key[11:] for key, _ in self.store.range(prefix, prefix_end(prefix), keys_only=True)]

    async def set(self, ino: int, name: bytes, value: bytes, *, cleared: int = 0) -> None:
        """Sets an extended attribute.

        An access ACL also sets the mode, and is not stored if the mode alone expresses it. The mode then
        loses the set-ID bits `cleared`. Raises NotSupported outside user., trusted., security. and the two
        ACLs, and NoSpace if the names would exceed 64 KiB or the values 1 MiB.
        """
        if not name.startswith(NAMESPACES) and name not in (acl.ACCESS, acl.DEFAULT):
            raise errors.NotSupported(
                f"the name of an extended attribute must begin with one of {NAMESPACES}"
            )
        if name in NAMESPACES:
            raise errors.InvalidArgument("an extended attribute needs a name after its namespace")
        if len(value) > XATTR_VALUE_BYTES_MAX:
            raise errors.ArgumentTooLong(
                f"the value is too large: {len(value)} bytes, the limit is {XATTR_VALUE_BYTES_MAX}"
            )
        retry = Retry()
        while retry.attempt():
            record, inode = self._row(ino)
            self._check_room(ino, name, value)
            edits: list[Edit] = [patch(CTIME, I64(self.volume.now()))]
            is_stored = True
            if name in (acl.ACCESS, acl.DEFAULT):
                entries = acl.parse(value)
                if name == acl.ACCESS:
                    kept_bits = ~(0o777 | cleared)
                    edits.append(patch(MODE, U32(inode.mode & kept_bits | acl.mode_bits(entries))))
                    is_stored = not acl.is_minimal(entries)
                elif inode.mode & 0o170000 != 0o040000:
                    raise errors.AccessDenied("only a directory can have a default access control list")
            key = xattr_key(ino, name)
            if is_stored:
                edits.append(patch(FLAGS, bytes([inode.flags | HAS_XATTRS])))
            result = await self.volume.guarded_txn(
                [compare_mod_revision(inode_key(ino), EQUAL, record.mod_revision)],
                [
                    put(key, value) if is_stored else delete(key),
                    merge(inode_key(ino), *edits),
                    *slots.outcome(),
                ],
            )
            if result.succeeded:
                return

    def _check_room(self, ino: int, name: bytes, value: bytes) -> None:
        """Raises NoSpace if this attribute would take the inode's attributes over their limits.

        Every change of an attribute also changes the inode's row, so comparing that row's revision keeps the
        result valid.
        """
        prefix = XATTR_PREFIX + pack_u64(ino)
        sizes = {key[11:]: len(record.value) for key, record in self.store.range(prefix, prefix_end(prefix))}
        sizes[name] = len(value)
        list_bytes = sum(map(len, sizes)) + len(sizes)  # listxattr(2) ends each name with a NUL
        if list_bytes > XATTR_LIST_BYTES_MAX or sum(sizes.values()) > XATTR_BYTES_MAX:
            raise errors.NoSpace(
                f"too many extended attributes: the limits are {XATTR_LIST_BYTES_MAX} bytes of names "
                f"and {XATTR_BYTES_MAX} bytes of values"
            )

    async def remove(self, ino: int, name: bytes) -> None:
        """Removes an extended attribute. Raises NoAttribute if it is absent."""
        if self.volume.delegations.has_nowsync_peers():
            await self.volume.delegations.ask((ino,))
        retry = Retry()
        while retry.attempt():
            self.get(ino, name)  # raises if it is absent
            touch = merge(inode_key(ino), patch(CTIME, I64(self.volume.now())))
            result = await self.volume.guarded_txn(
                [exists(inode_key(ino)), exists(xattr_key(ino, name))],
                [delete(xattr_key(ino, name)), touch, *slots.outcome()],
            )
            if result.succeeded:
                return
