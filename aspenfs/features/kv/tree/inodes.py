"""Maps the inodes that the kernel may hold to keys and prefixes. It does not read the store.

A file's number is derived from its key's creation, so it is the same on every host and after a restart. A
renamed file keeps its number for as long as the kernel holds the inode. Directories are prefixes and have no
creation, so their numbers come from a local counter.
"""

from collections import Counter

from aspenfs.features.kv.tree.attributes import is_symlink
from aspenfs.kv.types import Record

ROOT = 1
COUNTED = 1 << 47  # numbers from the local counter lie above this
_CREATION_MASK = COUNTED - 1
_ORDINAL_BITS = 7  # TXN_OPS_MAX keys can be created by one transaction


class FileInode:
    """A file of kv/: one key from its creation to its deletion, and after that its last content."""

    __slots__ = ("created", "ino", "key", "locked_as", "orphan", "symlink")

    def __init__(self, number: int, key: bytes, created: int, symlink: bool) -> None:
        self.ino = number
        self.key: bytes | None = key  # None: gone from the store
        self.created = created  # revision; tells this file from a later one under the same key
        self.symlink = symlink
        self.orphan: Record | None = None  # content of an unlinked file that may still be open
        self.locked_as = 0  # the number that identifies it to the lock manager, see `locks.py`


class DirectoryInode:
    __slots__ = ("absent", "changed_ns", "ino", "name_bytes_min", "prefix", "removed", "witness")

    def __init__(self, number: int, prefix: bytes, name_bytes_min: int) -> None:
        self.ino = number
        self.prefix = prefix
        self.name_bytes_min = name_bytes_min
        self.changed_ns = 0  # when an entry last came or went, as far as this mount saw
        self.absent = False  # nothing was below it when we last looked
        self.removed = False  # by rmdir or rename: the kernel will not use this inode for a new one
        self.witness = b""  # the key in the store that was found below it last, see `KeySpace.is_there`


Inode = FileInode | DirectoryInode


def creation(record: Record) -> int:
    """Returns a number that identifies the creation of a key, and is the same on every host."""
    return (record.create_revision << _ORDINAL_BITS | record.ordinal) & _CREATION_MASK


class KeyInodes:
    """The inode table of kv/. A file whose creation number is already in use gets a number from the counter
    instead.
    """

    def __init__(self) -> None:
        self.root = DirectoryInode(ROOT, b"", 0)
        self.by_ino: dict[int, Inode] = {ROOT: self.root}
        self.files: dict[bytes, FileInode] = {}  # by key in the store
        self.directories: dict[bytes, DirectoryInode] = {b"": self.root}  # by prefix
        self.writers = Counter[FileInode]()  # handles for writing
        self._counter = COUNTED

    def file(self, key: bytes, record: Record) -> FileInode:
        """Returns the inode for `record` at `key`, and creates one if the table has none for this creation of
        the key.
        """
        inode = self.files.get(key)
        symlink = is_symlink(record)
        if inode is not None:
            if inode.created == record.create_revision and inode.symlink is symlink:
                return inode
            inode.key = None
        number = creation(record)
        if number in self.by_ino:
            number = self._count()
        inode = FileInode(number, key, record.create_revision, symlink)
        self.by_ino[number] = self.files[key] = inode
        return inode

    def directory(self, prefix: bytes, name_bytes_min: int) -> DirectoryInode:
        inode = self.directories.get(prefix)
        if inode is None:
            number = self._count()
            inode = DirectoryInode(number, prefix, name_bytes_min)
            self.by_ino[number] = self.directories[prefix] = inode
        return inode

    def _count(self) -> int:
        self._counter += 1
        return self._counter

    def orphan(self, key: bytes, last: Record | None) -> FileInode | None:
        """Detaches the inode of a deleted key, if there is one, and returns it. It keeps `last` as the
        content for open files.
        """
        inode = self.files.pop(key, None)
        if inode is not None:
            inode.key, inode.orphan = None, last
        return inode

    def vanished(self, record: Record) -> FileInode:
        """Returns an unlinked inode for a file that this mount has just created, but that was already removed
        or replaced.
        """
        number = creation(record)
        if number in self.by_ino:
            number = self._count()
        inode = FileInode(number, b"", record.create_revision, is_symlink(record))
        inode.key, inode.orphan = None, record
        self.by_ino[number] = inode
        return inode

    def move(self, inode: FileInode, key: bytes, created: int) -> None:
        """Moves an inode to a new key after a rename. Any other inode at that key must have been detached
        with `orphan`.
        """
        if inode.key is not None and self.files.get(inode.key) is inode:
            del self.files[inode.key]
        inode.key, inode.created = key, created
        self.files[key] = inode

    def remove_directory(self, prefix: bytes) -> DirectoryInode | None:
        """Marks a directory as removed through this mount. A new directory of the same name will be another
        inode.
        """
        inode = self.directories.pop(prefix, None)
        if inode is not None:
            inode.removed = True
        return inode

    def move_directory(self, inode: DirectoryInode, prefix: bytes) -> None:
        if self.directories.get(inode.prefix) is inode:
            del self.directories[inode.prefix]
        inode.prefix = prefix
        self.directories[prefix] = inode

    def forget(self, number: int) -> None:
        inode = self.by_ino.get(number)
        if inode is None or inode is self.root:
            return
        del self.by_ino[number]
        if isinstance(inode, FileInode):
            if inode.key is not None and self.files.get(inode.key) is inode:
                del self.files[inode.key]
        elif self.directories.get(inode.prefix) is inode:
            del self.directories[inode.prefix]
