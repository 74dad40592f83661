"""Builds the stat(2) attributes of an inode in files/ from its row and from state that only this mount has.

That state is the access times that are not written yet (relatime, no commit per read), and the last
attributes of inodes that were deleted while the kernel still knew them.
"""

import stat
from collections.abc import Callable
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.attributes import AttributeOperations
from aspenfs.features.files.core.volume import Volume
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.types import Record
from aspenfs.vfs.tree import Attr, SetAttr

DAY_NS: Final = 24 * 3600 * 10**9

_new = tuple.__new__  # half the cost of a NamedTuple's own constructor
_unpack_inode: Callable[[bytes], layout.Inode] = layout.INODE.unpack_from  # type: ignore[assignment]


def to_attr(ino: int, inode: layout.Inode) -> Attr:
    """Converts an inode to stat(2) attributes. A directory's size is its number of entries."""
    nlink, size, allocated, entries, atime, mtime, ctime, mode, uid, gid, rdev, _, _, _ = inode
    # This is S_ISDIR without a call.
    if mode & 0o170000 == 0o040000:
        size = entries
        allocated = 0
    blocks = (allocated + 511) >> 9
    return _new(Attr, (ino, mode, nlink, uid, gid, rdev, size, blocks, atime, mtime, ctime))


class InodeStats:
    """Provides the inode attributes that one mount reports. Only `flush_atimes` suspends."""

    def __init__(self, volume: Volume, attributes: AttributeOperations, *, keep_atime: bool) -> None:
        self.volume = volume
        self.store = volume.store
        self.attributes = attributes
        self.keep_atime = keep_atime
        # Inodes without a row that the kernel has not forgotten yet.
        self.deleted: dict[int, Attr] = volume.table("files.deleted", Attr._make)
        self.in_doubt: set[int] = set()  # inherited open files, whose creation may be lost
        self.atimes: dict[int, int] = {}  # access times that are not written yet

    def current(self, ino: int) -> Attr:
        """Returns an inode's attributes as this node sees them. Raises NotFound if it is unknown."""
        record = self.store.get(layout.INODE_PREFIX + ino.to_bytes(8, "big"))
        if record is None:
            last_attr = self.deleted.get(ino)
            if last_attr is None and ino in self.in_doubt:
                raise errors.Lost(f"inode {ino} was not committed when the previous daemon exited")
            if last_attr is None:
                raise errors.NotFound(f"inode {ino}")
            return last_attr
        attr = to_attr(ino, _unpack_inode(record[0]))
        if ino in self.atimes:
            return attr._replace(atime_ns=max(attr.atime_ns, self.atimes[ino]))
        return attr

    def existing(self, ino: int) -> Attr:
        """Returns an inode's attributes before a change. Raises Stale if it is gone, which makes the kernel
        look the name up again.
        """
        try:
            return self.current(ino)
        except errors.NotFound as error:
            raise errors.Stale(str(error)) from None

    def after_change(self, ino: int, inode: layout.Inode) -> Attr:
        """Returns the attributes for the reply to a change that left the inode as `inode`. In a cluster they
        are read again, because other nodes may have changed or deleted it since.
        """
        if self.store.alone:
            return to_attr(ino, inode)
        if self.store.get(layout.inode_key(ino)) is None and ino not in self.deleted:
            self.deleted[ino] = to_attr(ino, inode)._replace(nlink=0)
        return self.current(ino)

    # --- deleted inodes ---

    def keep_deleted(self, ino: int, inode: layout.Inode) -> None:
        """Keeps the last attributes of an inode that this mount has deleted, until `forget`."""
        self.deleted[ino] = to_attr(ino, inode)
        self.atimes.pop(ino, None)

    def on_row_deleted(self, ino: int, row: Record, *, kernel_knows: bool) -> None:
        """Keeps the last attributes of an inode that any node has deleted, if the kernel still knows it."""
        self.atimes.pop(ino, None)
        if kernel_knows and ino not in self.deleted:
            self.deleted[ino] = to_attr(ino, _unpack_inode(row.value))._replace(nlink=0)

    def change_deleted(self, ino: int, wanted: SetAttr) -> Attr:
        """Applies setattr to a deleted inode. This changes only the attributes kept in memory."""
        attr = self.deleted[ino]
        fields = {field: value for field, value in wanted._asdict().items() if value is not None}
        if wanted.mode is not None:
            fields["mode"] = stat.S_IFMT(attr.mode) | wanted.mode
        self.deleted[ino] = attr = attr._replace(**{"ctime_ns": self.volume.now(), **fields})
        return attr

    def forget(self, ino: int) -> None:
        self.deleted.pop(ino, None)
        self.in_doubt.discard(ino)

    # --- access times ---

    def record_read(self, ino: int, inode: layout.Inode) -> None:
        """Advances the access time in memory, by the rule of relatime.

        It does so only if that time is not newer than the last change, or is a day old.
        """
        if not self.keep_atime:
            return
        atime = self.atimes.get(ino, inode.atime)
        now_ns = self.volume.now()
        if atime <= inode.mtime or atime <= inode.ctime or now_ns - atime > DAY_NS:
            self.atimes[ino] = now_ns

    def on_setattr(self, ino: int, wanted: SetAttr) -> None:
        """Discards the unwritten access time if a program has set one explicitly."""
        if wanted.atime_ns is not None:
            self.atimes.pop(ino, None)

    async def flush_atimes(self) -> None:
        """Writes the access times that are kept in memory to the store."""
        inos = list(self.atimes)
        for at in range(0, len(inos), TXN_OPS_MAX):
            # They stay in memory until they are written: else stat(2) would show time going back.
            batch = {ino: self.atimes[ino] for ino in inos[at : at + TXN_OPS_MAX] if ino in self.atimes}
            if await self.attributes.write_atimes(batch):
                for ino, atime in batch.items():
                    if self.atimes.get(ino) == atime:
                        del self.atimes[ino]
            await self.volume.yield_to_loop()
