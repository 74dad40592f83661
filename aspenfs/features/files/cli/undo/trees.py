"""Reads the present files of a mount, or those of one moment, by descriptors.

A colleague can put a symbolic link in place of a directory at any time. So each path is walked name by name
from the top, and no link is ever followed.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Final, NamedTuple, NoReturn, Self

from aspenfs.formats.text import common_prefix
from aspenfs.limits import MIB
from aspenfs.stored.hidden_attributes import OWNERS_XATTR, StoredOwners

Names = tuple[bytes, ...]  # a path from the top of the mount
Stat = os.stat_result

SET_IDS: Final = stat.S_ISUID | stat.S_ISGID
OTHER_UID: Final = 0xFFFFFFFF  # stands for a colleague whose files the mount shows as the user's own
_BLOCK_BYTES: Final = MIB
_NAMED_FIELDS: Final = "st_atime_ns", "st_mtime_ns", "st_ctime_ns", "st_blocks", "st_rdev"  # not in its tuple
_PASS: Final = os.O_PATH | os.O_DIRECTORY


class Signature(NamedTuple):
    """What two inodes have in common only if they are one, and it has not changed."""

    mode: int
    uid: int
    gid: int
    size: int
    mtime_ns: int
    ctime_ns: int

    @classmethod
    def of(cls, info: Stat) -> Self:
        # A version hides these bits. A change of them shows in the ctime.
        mode = info.st_mode if is_directory(info) else info.st_mode & ~SET_IDS
        return cls(mode, info.st_uid, info.st_gid, info.st_size, info.st_mtime_ns, info.st_ctime_ns)

    @property
    def rights(self) -> tuple[int, int, int]:
        return self.mode, self.uid, self.gid


def is_directory(info: Stat | None) -> bool:
    return info is not None and stat.S_ISDIR(info.st_mode)


def is_file(info: Stat | None) -> bool:
    return info is not None and stat.S_ISREG(info.st_mode)


def is_within(path: Names, top: Names) -> bool:
    return path[: len(top)] == top


def name_of(path: Names) -> bytes:
    """Returns the last name of a path. The top is its own directory, and has the name "." there."""
    return path[-1] if path else b"."


def path_of(descriptor: int) -> bytes:
    """Returns a path that leads to an open inode, for the calls that take no descriptor of O_PATH."""
    return b"/proc/self/fd/%d" % descriptor


@contextmanager
def opened(directory: int, name: bytes, flags: int) -> Iterator[int]:
    """Yields a descriptor of a name, or of a new file of mode 0600. It does not wait for a FIFO."""
    descriptor = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_xattr(inode: int, name: str) -> bytes | None:
    """Returns an extended attribute, or None if the inode lacks it or the mount does not support it."""
    try:
        return os.getxattr(path_of(inode), name)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):  # such as an ACL on a mount without `acl`
            return None
        raise


def stored_owners(inode: int) -> StoredOwners | None:
    """Returns what the member knows of an inode's owner and group, on a client without trust."""
    packed = read_xattr(inode, OWNERS_XATTR.decode())
    return None if packed is None else StoredOwners.unpack(packed)


def true_uid(shown_uid: int, stored: StoredOwners | None) -> int:
    is_disguised = stored is not None and not stored.is_own and shown_uid == os.geteuid()
    return OTHER_UID if is_disguised else shown_uid


def data_ranges(file: int) -> Iterator[range]:
    """Yields the parts of a file that are no holes."""
    end = 0
    while True:
        try:
            start = os.lseek(file, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(file, start, os.SEEK_HOLE)
        yield range(start, end)


def first_difference(one: int, other: int, start: int, end: int) -> int:
    """Returns the first offset in [start, end) at which two files differ, or else `end`. It skips holes."""
    for part in sorted([*data_ranges(one), *data_ranges(other)], key=lambda part: part.start):
        start = max(start, part.start)
        while (size := min(_BLOCK_BYTES, part.stop - start, end - start)) > 0:
            blocks = [os.pread(one, size, start), os.pread(other, size, start)]
            if blocks[0] != blocks[1]:
                return start + len(common_prefix(blocks))
            start += size
    return end


def has_only_zeros(file: int, start: int) -> bool:
    """Whether a file has only zeros and holes from an offset on."""
    for part in data_ranges(file):
        for offset in range(max(start, part.start), part.stop, _BLOCK_BYTES):
            if os.pread(file, _BLOCK_BYTES, offset).strip(b"\0"):
                return False
    return True


class Tree:
    """The names below the directory `top`. It is a context manager, and its methods raise OSError.

    With `maps_owners` it lies on a client without trust, all of whose users act as the export's user.
    """

    def __init__(self, top: str, *, is_live: bool, maps_owners: bool) -> None:
        self.is_live = is_live
        self.maps_owners = maps_owners
        self._top = os.open(top, _PASS)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._top)

    @contextmanager
    def directory(self, path: Names) -> Iterator[int]:
        """Yields a directory's descriptor, of O_PATH."""
        descriptor = os.dup(self._top)
        try:
            for name in path:
                above = descriptor
                descriptor = os.open(name, _PASS | os.O_NOFOLLOW, dir_fd=above)
                os.close(above)
            yield descriptor
        finally:
            os.close(descriptor)

    @contextmanager
    def open(self, path: Names, flags: int = os.O_RDONLY) -> Iterator[int]:
        with self.directory(path[:-1]) as parent, opened(parent, name_of(path), flags) as descriptor:
            yield descriptor

    def pin(self, path: Names) -> AbstractContextManager[int]:
        """Yields a descriptor of O_PATH, which needs no right on the inode and may stand for a link."""
        return self.open(path, os.O_PATH)

    def stat(self, path: Names) -> Stat | None:
        with suppress(FileNotFoundError, NotADirectoryError), self.directory(path[:-1]) as parent:
            return os.lstat(name_of(path), dir_fd=parent)
        return None

    def with_true_owner(self, path: Names, info: Stat | None) -> Stat | None:
        """Returns the result of `stat` or `listing`, with OTHER_UID for an owner who only seems the user."""
        if info is None or not self.maps_owners:
            return info
        with self.pin(path) as inode:
            uid = true_uid(info.st_uid, stored_owners(inode))
        fields = list(info)
        fields[stat.ST_UID] = uid
        return Stat(fields, {name: getattr(info, name) for name in _NAMED_FIELDS})

    def may(self, path: Names, wanted: int) -> bool:
        """Whether this process has the rights `wanted`, as for access(2)."""
        with self.pin(path) as inode:
            return os.access(path_of(inode), wanted)

    def target(self, path: Names) -> bytes:
        with self.directory(path[:-1]) as parent:
            return os.readlink(name_of(path), dir_fd=parent)

    def names(self, path: Names) -> list[bytes]:
        with self.open(path, os.O_RDONLY | os.O_DIRECTORY) as directory:
            return [os.fsencode(name) for name in os.listdir(directory)]

    def listing(self, path: Names) -> dict[bytes, Stat]:
        entries = {}
        with self.open(path, os.O_RDONLY | os.O_DIRECTORY) as directory, os.scandir(directory) as found:
            # Each is examined as it comes, so that the kernel goes on to fetch attributes with the names.
            for entry in found:
                with suppress(FileNotFoundError):
                    entries[os.fsencode(entry.name)] = entry.stat(follow_symlinks=False)
        return entries


class AbsentTree(Tree):
    """A moment at which the mounted folder did not exist. It has no names, and not even a top."""

    def __init__(self, moment: int, *, maps_owners: bool) -> None:
        self.is_live = False
        self.maps_owners = maps_owners
        self.moment = moment

    def __exit__(self, *_: object) -> None:
        pass

    def directory(self, path: Names) -> NoReturn:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
