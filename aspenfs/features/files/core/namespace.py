"""Directory entries: creates inodes, and adds and removes their names (POSIX.1-2017, link(2), unlink(2)).

Every operation is one transaction. The kernel checks permissions (default_permissions). This module checks
what depends on the tree itself (existence, types, emptiness), and the transaction's compares check it again
when it is applied. rename(2) is in `rename.py`.
"""

import stat
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.references import References
from aspenfs.features.files.core.content import FileContent
from aspenfs.features.files.core.delegations import ids
from aspenfs.features.files.core.layout import (
    CTIME,
    DIRECTORY,
    DIRENT,
    DIRENT_PREFIX,
    ENTRIES,
    FORMAT,
    GID,
    HAS_XATTRS,
    I64,
    IN_TRASH,
    INODE,
    MAKER,
    MODE,
    MTIME,
    NLINK,
    ORPHAN_LIVE,
    REMOVAL,
    TIMES2,
    USAGE_KEY,
    Inode,
    dirent_key,
    hold_prefix,
    inode_key,
    orphan_key,
    unpack_inode,
    xattr_key,
)
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.quotas import tags
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.core.trash.rows import UNKNOWN_REMOVER, Remover
from aspenfs.features.files.core.volume import Volume
from aspenfs.limits import LINKS_MAX, NAME_BYTES_MAX, SYMLINK_BYTES_MAX
from aspenfs.state_machine import levels, slots
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Edit,
    Operation,
    absent,
    add,
    compare_field,
    compare_mod_revision,
    compare_value,
    cut,
    delete,
    delete_range,
    exists,
    merge,
    patch,
    prefix_end,
    put,
    range_empty,
)
from aspenfs.vfs import acl
from aspenfs.vfs.locks.check import LOCK_CHECK

SYMLINK: Final = stat.S_IFLNK >> 12

Identify = Callable[[int], Remover]  # gives the remover of a name of this inode; called if the trash is on


def check_name_length(name: bytes) -> None:
    if len(name) > NAME_BYTES_MAX:
        raise errors.NameTooLong(f"the name is too long: the limit is {NAME_BYTES_MAX} bytes")


class DirectoryEntry(NamedTuple):
    """A directory entry: `kind` is the type bits of the mode, shifted right by 12."""

    name: bytes
    ino: int
    kind: int


class UnlinkedInode(NamedTuple):
    """An inode after one of its names was removed. `gone` means that its row was deleted too."""

    ino: int
    inode: Inode
    gone: bool


class Namespace:
    """Finds, creates, links and removes names in one volume.

    `in_use(ino)` returns whether this node has the inode open, `is_known(ino)` whether this node's kernel has
    looked it up and not forgotten it.
    """

    def __init__(
        self,
        volume: Volume,
        content: FileContent,
        in_use: Callable[[int], bool],
        is_known: Callable[[int], bool],
    ) -> None:
        self.volume = volume
        self.content = content
        self.store = volume.store
        self.in_use = in_use
        self.is_known = is_known
        self.deleting: set[int] = set()  # files, not open, that a transaction in flight destroys

    # --- reading ---

    def find(self, parent: int, name: bytes) -> tuple[int, int]:
        """Returns the inode number and kind of a directory entry. Raises NotFound or NameTooLong."""
        record = self.store.get(DIRENT_PREFIX + parent.to_bytes(8, "big") + name)
        if record is None:
            check_name_length(name)
            raise errors.NotFound(name)
        return DIRENT.unpack(record.value)

    def entries(self, parent: int, after: bytes | None, limit: int) -> list[DirectoryEntry]:
        """Returns up to `limit` entries in the byte order of their names, after the name `after`, if any."""
        prefix = DIRENT_PREFIX + pack_u64(parent)
        start = prefix if after is None else prefix + after + b"\0"  # the first key after that name
        dirents = self.store.range(start, prefix_end(prefix), limit=limit)
        unpack = DIRENT.unpack
        # The name follows the 3 bytes of the prefix and the 8 of the parent. `record[0]` is the row's value.
        return [DirectoryEntry(key[11:], *unpack(record[0])) for key, record in dirents]

    async def refresh(self, parent: int, name: bytes | None = None) -> None:
        """Fetches the uncommitted changes that `nowsync` holders have made to the directory `parent`.

        Call it before changing a name. An operation that fails early proposes no transaction, so no compare
        would detect that it has read outdated rows. `name` is a subdirectory that must be empty for the
        coming change, and is fetched too.
        """
        delegations = self.volume.delegations
        if delegations.has_nowsync_peers():
            await delegations.ask((parent,))
            record = None if name is None else self.store.get(dirent_key(parent, name[:NAME_BYTES_MAX]))
            if record is not None:
                child, kind = DIRENT.unpack(record.value)
                if kind == DIRECTORY:
                    await delegations.ask((child,))

    # --- making ---

    async def make(
        self,
        parent: int,
        name: bytes,
        mode: int,
        uid: int,
        gid: int,
        rdev: int = 0,
        target: bytes = b"",
        ino: int = 0,
        maker: bytes = b"",
    ) -> tuple[int, Inode]:
        """Creates an inode of any type under a new name, and returns its number and fields.

        `mode` includes the type bits. `ino` is a never used inode number, or 0 to allocate one. In a
        set-group-ID directory the inode gets the directory's group, and a subdirectory also gets the bit
        (mkdir(2), inode(7)). `maker` is the value of the extended attribute MAKER, if it gets one.

        Raises AlreadyExists if the name is taken.
        """
        ino = ino or await self.volume.new_id()
        await self.refresh(parent)
        retry = Retry()
        while retry.attempt():
            inode, compares, operations = self._making(parent, name, mode, uid, gid, rdev, target, ino, maker)
            result = await self.volume.guarded_txn(
                compares, operations, charges=quota_rows.creation_charges(inode)
            )
            if result.succeeded:
                return ino, inode

    def _making(
        self,
        parent: int,
        name: bytes,
        mode: int,
        uid: int,
        gid: int,
        rdev: int,
        target: bytes,
        ino: int,
        maker: bytes,
    ) -> tuple[Inode, Sequence[Compare], Sequence[Operation]]:
        """Returns a new inode, and the compares and operations that create it."""
        check_name_length(name)
        if len(target) > SYMLINK_BYTES_MAX:
            raise errors.NameTooLong(
                f"the symbolic link's target is too long: the limit is {SYMLINK_BYTES_MAX} bytes"
            )
        name_key = dirent_key(parent, name)
        parent_key = inode_key(parent)
        compares, new_mode, new_gid, quota, inherited = self.inheritance(parent, ino, mode, gid, maker)
        if self.store.get(name_key) is not None:
            raise errors.AlreadyExists(name)
        now = self.volume.now()
        kind = mode >> 12
        # `counts` are nlink, size, allocated and entries. The fields that a type does not use hold its time
        # of birth and its quota.
        if kind == DIRECTORY:
            counts = (2, now, quota, 0)
            parent_or_quota = parent
        else:
            counts = (1, len(target), 0, now)
            parent_or_quota = quota
        flags = HAS_XATTRS if inherited else 0
        # The order is that of `Inode`; the three times are atime, mtime and ctime.
        fields = (*counts, now, now, now, new_mode, uid, new_gid, rdev, parent_or_quota, FORMAT, flags)
        operations = (
            put(name_key, DIRENT.pack(ino, kind)),
            put(inode_key(ino), INODE.pack(*fields) + target),
            merge(parent_key, *parent_edits(1, 1 if kind == DIRECTORY else 0, now)),
            merge(USAGE_KEY, add(0, 1)),  # one more inode, in the counter at offset 0
            *inherited,
            *slots.outcome(ino),
        )
        return Inode(*fields), (absent(name_key), *compares), operations

    def inheritance(
        self, parent: int, ino: int, mode: int, gid: int, maker: bytes = b""
    ) -> tuple[list[Compare], int, int, int, list[Operation]]:
        """Computes what a new inode inherits from `parent`.

        Returns the compares that keep the result valid, the mode, the group, the quota, and the operations
        that store its ACLs and its `maker`.
        """
        key = inode_key(parent)
        parent_inode = self.volume.directory(parent)
        compares = [quota_rows.same_tag(parent, parent_inode)]
        if not self.store.alone:
            compares += _same(key, parent_inode, MODE), ids.unchanged(self.store, parent)
        is_directory = mode >> 12 == DIRECTORY
        if parent_inode.mode & stat.S_ISGID:
            compares.append(_same(key, parent_inode, GID))
            gid = parent_inode.gid
            if is_directory:
                mode |= stat.S_ISGID
        inherited: list[Operation] = []
        if parent_inode.flags & HAS_XATTRS and mode >> 12 != SYMLINK:
            default = self.store.get(xattr_key(parent, acl.DEFAULT))
            revision = 0 if default is None else default.mod_revision
            compares.append(compare_mod_revision(xattr_key(parent, acl.DEFAULT), EQUAL, revision))
            if default is not None:
                mode, inherited = self._inherit(default.value, ino, mode, is_directory)
        if maker:
            inherited.append(put(xattr_key(ino, MAKER), maker))
        return compares, mode, gid, parent_inode.quota, inherited

    @staticmethod
    def _inherit(default: bytes, ino: int, mode: int, directory: bool) -> tuple[int, list[Operation]]:
        """Returns the mode of a new inode under a default ACL, and the operations that store its ACLs."""
        access, mode = acl.inherited(acl.parse(default), mode)
        operations: list[Operation] = []
        if not acl.is_minimal(access):
            operations.append(put(xattr_key(ino, acl.ACCESS), acl.pack(access)))
        if directory:
            operations.append(put(xattr_key(ino, acl.DEFAULT), default))
        return mode, operations

    async def make_unnamed(
        self, parent: int, mode: int, uid: int, gid: int, ino: int, maker: bytes = b""
    ) -> Inode:
        """Creates a regular file without a name, for O_TMPFILE. Raises NotFound if `parent` is gone.

        It starts as an orphan that the caller has open, and inherits group and ACL from `parent`.
        """
        retry = Retry()
        while retry.attempt():
            compares, new_mode, new_gid, quota, inherited = self.inheritance(parent, ino, mode, gid, maker)
            now = self.volume.now()
            flags = HAS_XATTRS if inherited else 0
            # nlink, size and allocated are 0. The times are those of birth, access, modification and change.
            inode = Inode(0, 0, 0, now, now, now, now, new_mode, uid, new_gid, 0, quota, FORMAT, flags)
            operations = (
                put(inode_key(ino), INODE.pack(*inode)),
                put(orphan_key(ino), ORPHAN_LIVE),
                merge(USAGE_KEY, add(0, 1)),
                *inherited,
            )
            result = await self.volume.txn(compares, operations, charges=quota_rows.creation_charges(inode))
            if result.succeeded:
                return inode

    async def link(self, ino: int, parent: int, name: bytes, *, first: bool = False) -> Inode:
        """Adds a hard link to a non-directory, and returns the updated inode.

        `first` allows a file that has never had a name. Raises NotPermitted, TooManyLinks or AlreadyExists.
        """
        check_name_length(name)
        key = inode_key(ino)
        await self.refresh(parent)
        retry = Retry()
        while retry.attempt():
            record = self.store.get(key)
            if record is None:
                raise errors.NotFound(f"inode {ino}")
            inode = unpack_inode(record.value)
            kind = inode.mode >> 12
            if kind == DIRECTORY:
                raise errors.NotPermitted("cannot create a hard link to a directory")
            if inode.nlink == 0 and not first:
                raise errors.NotFound("cannot create a hard link to a deleted file")
            now = self.volume.now()
            change = Transaction()
            self.add_name(change, parent, name, ino, inode, now)
            change.then += slots.outcome(ino)
            if await self._apply_guarded(change):
                return inode._replace(nlink=inode.nlink + 1, ctime=now)

    def add_name(
        self, change: Transaction, parent: int, name: bytes, ino: int, inode: Inode, now: int
    ) -> None:
        """Adds a hard link for an existing file to the transaction `change`.

        Raises TooManyLinks, AlreadyExists, or CrossTree if the link would cross a quota's border.
        """
        key = inode_key(ino)
        name_key = dirent_key(parent, name)
        if inode.nlink >= LINKS_MAX:
            raise errors.TooManyLinks(f"too many hard links: the limit is {LINKS_MAX}")
        if self.store.get(name_key) is not None:
            raise errors.AlreadyExists(name)
        tags.on_link(self.volume, change, ino, inode, parent)
        change.compares.append(absent(name_key))
        change.require_unchanged(self.volume, key)
        change.then += (
            put(name_key, DIRENT.pack(ino, inode.mode >> 12)),
            merge(key, add(NLINK, 1), patch(CTIME, I64(now))),
            merge(inode_key(parent), *parent_edits(1, 0, now)),
        )
        if inode.nlink == 0 and stat.S_ISREG(inode.mode):
            change.then.append(merge(key, cut(INODE.size)))  # drops the `Removal` of a file from the trash
        if inode.nlink == 0 and self.store.get(orphan_key(ino)):  # a file in the trash may be no orphan
            holds = hold_prefix(ino)
            change.compares.append(compare_value(orphan_key(ino), EQUAL, ORPHAN_LIVE))
            change.then += (delete(orphan_key(ino)), delete_range(holds, prefix_end(holds)))

    # --- removing ---

    async def unlink(
        self, parent: int, name: bytes, identify: Identify | None = None, uid: int | None = None
    ) -> UnlinkedInode:
        """Removes the name of a non-directory for the user `uid`. Raises NotFound or IsADirectory."""
        await self.refresh(parent)
        retry = Retry()
        while retry.attempt():
            ino, kind = self.find(parent, name)
            if kind == DIRECTORY:
                raise errors.IsADirectory(name)
            now = self.volume.now()
            change = Transaction()
            removed = self.drop_name(change, parent, name, ino, kind, now, identify=identify, uid=uid)
            change.then.append(merge(inode_key(parent), *parent_edits(-1, 0, now)))
            if await self.apply(change):
                return removed

    async def rmdir(self, parent: int, name: bytes, identify: Identify | None = None) -> UnlinkedInode:
        """Removes an empty directory. Raises NotFound, NotADirectory or DirectoryNotEmpty."""
        await self.refresh(parent, name)
        retry = Retry()
        while retry.attempt():
            ino, kind = self.find(parent, name)
            if kind != DIRECTORY:
                raise errors.NotADirectory(name)
            now = self.volume.now()
            change = Transaction()
            removed = self.drop_name(change, parent, name, ino, kind, now, identify=identify)
            change.then.append(merge(inode_key(parent), *parent_edits(-1, -1, now)))
            if await self.apply(change):
                return removed

    def drop_name(
        self,
        change: Transaction,
        parent: int,
        name: bytes,
        ino: int,
        kind: int,
        now: int,
        keep: bool = False,
        *,
        is_replaced: bool = False,
        identify: Identify | None = None,
        uid: int | None = None,
    ) -> UnlinkedInode:
        """Adds the removal of a name by the user `uid` to `change`. The caller updates the parent's row.

        A file that loses its last name stays as an orphan if `keep` is set, it is open, or the kernel knows
        it: a bind mount or O_PATH may still lead to it. In a cluster it always does.

        After the name's own row, and its item in the trash if that is on, there are four cases:

        1. A directory, which must be empty, is deleted.
        2. A file with further names only loses a link.
        3. A file that may still be in use, or whose content one transaction cannot release, becomes an
           orphan.
        4. Any other file is deleted with its content.
        """
        key = inode_key(ino)
        name_key = dirent_key(parent, name)
        record = self.store.get(key)
        if record is None:
            raise errors.NotFound(f"inode {ino}")
        inode = unpack_inode(record.value)
        change.compares += (
            compare_value(name_key, EQUAL, DIRENT.pack(ino, kind)),
            compare_mod_revision(key, EQUAL, record.mod_revision),
        )
        change.then.append(delete(name_key))
        if retention_ns := trash_rows.retention_for(self.store, parent, ino):
            row = record.value if kind == DIRECTORY else b""
            remover = UNKNOWN_REMOVER._replace(uid=uid) if identify is None else identify(ino)
            removed_ns = self.volume.corrected(now)  # or a clock that is behind would end the item at once
            item = trash_rows.TrashItem(
                ino, removed_ns, parent, name, removed_ns + retention_ns, is_replaced, 0, row, remover
            )
            change.then.append(item.written())
            if kind == DIRECTORY:
                inode = inode._replace(flags=0)  # so its extended attributes stay, for the item
            elif inode.nlink == 1:
                change.then.append(trash_rows.set_flags(ino, inode.flags | IN_TRASH))
                keep = True
        if kind == DIRECTORY:
            if inode.entries:
                raise errors.DirectoryNotEmpty(name)
            entries_prefix = DIRENT_PREFIX + pack_u64(ino)
            change.compares.append(range_empty(entries_prefix, prefix_end(entries_prefix)))
            change.destroy(ino, inode, [])
            change.count(-1)
            return UnlinkedInode(ino, inode._replace(nlink=0, ctime=now), True)
        if inode.nlink > 1:
            change.then.append(merge(key, add(NLINK, -1), patch(CTIME, I64(now))))
            return UnlinkedInode(ino, inode._replace(nlink=inode.nlink - 1, ctime=now), False)
        unlinked = inode._replace(nlink=0, ctime=now)
        is_by_colleague = uid not in (None, 0, inode.uid)
        if is_by_colleague and stat.S_ISREG(inode.mode) and self.store.level >= levels.REMOVERS:
            # It lets that user read the file's versions (`stored/version_rights.py`).
            change.then.append(merge(key, patch(INODE.size, REMOVAL.pack(uid, inode.ctime))))
            keep = True  # the history keeps the row as it was before the transaction that deletes it
        is_unused = self.store.alone and not (
            keep or self.in_use(ino) or self.is_known(ino) or self.volume.is_held(ino)
        )
        if not is_unused:
            release = None
        elif inode.allocated:
            release = self.content.release_operations(ino, inode.size)  # None if it needs several steps
        else:
            release = [], References()
        if release is None:
            change.then += (
                merge(key, add(NLINK, -1), patch(CTIME, I64(now))),
                put(orphan_key(ino), b""),
            )
            return UnlinkedInode(ino, unlinked, False)
        operations, references = release
        change.destroy(ino, inode, operations)
        change.count(-1)
        change.references.append(references)
        change.deleting = ino
        return UnlinkedInode(ino, unlinked, True)

    async def apply(self, change: Transaction) -> bool:
        """Runs `Transaction.apply` under the locks that guard the call.

        While it is in flight, `deleting` lists the inode that it deletes.
        """
        change.then += slots.outcome()
        self.deleting.add(change.deleting)
        try:
            return await self._apply_guarded(change)
        finally:
            self.deleting.discard(change.deleting)

    async def _apply_guarded(self, change: Transaction) -> bool:
        """Like `Volume.guarded_txn`, but a failure waits for reclaims even if no lock guards the call."""
        is_applied = await change.apply(self.volume, LOCK_CHECK.get()())
        if not is_applied:
            await self.volume.fences.wait_for_reclaims()
        return is_applied

    async def keep(self, ino: int) -> None:
        """Stops the in-flight deletion of a file that has just been opened.

        The deleting transaction fails its compare, and its retry leaves an orphan. Raises Stale if the
        deletion was committed first.
        """
        key = inode_key(ino)
        # Adding 0 changes no field, but gives the row a new revision, which the deletion compares.
        if not (await self.volume.txn([exists(key)], [merge(key, add(NLINK, 0))])).succeeded:
            raise errors.Stale(f"inode {ino} no longer exists")


def _same(key: bytes, inode: Inode, offset: int) -> Compare:
    """Returns a compare that eight bytes of an inode's row, which are one or two fields, are unchanged."""
    field = INODE.pack(*inode)[offset : offset + 8]
    return compare_field(key, offset, EQUAL, int.from_bytes(field, "little", signed=True))


def parent_edits(entries: int, directories: int, now: int) -> list[Edit]:
    """Returns the edits of a directory's row when it gains `entries` entries, or loses them if negative.

    `directories` of those are subdirectories.
    """
    edits: list[Edit] = [patch(MTIME, TIMES2(now, now))]
    if entries:
        edits.append(add(ENTRIES, entries))
    if directories:
        edits.append(add(NLINK, directories))
    return edits
