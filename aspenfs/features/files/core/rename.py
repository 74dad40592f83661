"""rename(2) and the flags of renameat2(2), each call as one transaction.

Covers moving, replacing, exchanging, whiteouts, and preventing directory loops. What happens to a replaced
inode is in `namespace.py`.
"""

import stat
from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.files.core.layout import (
    CTIME,
    DIRECTORY,
    DIRENT,
    ENTRIES,
    FORMAT,
    HAS_XATTRS,
    I64,
    INODE,
    PARENT,
    ROOT,
    Inode,
    dirent_key,
    inode_key,
)
from aspenfs.features.files.core.namespace import Namespace, UnlinkedInode, check_name_length, parent_edits
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.quotas import tags
from aspenfs.features.files.core.transaction import Transaction
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import (
    EQUAL,
    Edit,
    absent,
    add,
    compare_mod_revision,
    compare_value,
    delete,
    merge,
    patch,
    put,
)
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE, RENAME_NOREPLACE, RENAME_WHITEOUT

RENAME_LOCK: Final = b"f/r"  # changed by every move of a directory to another parent
# One side of a rename: a directory, a name in it, and the inode and kind that the name has, or 0 and 0.
_Side = tuple[int, bytes, int, int]
_RENAME_FLAGS: Final = (
    0,
    RENAME_NOREPLACE,
    RENAME_EXCHANGE,
    RENAME_WHITEOUT,
    RENAME_WHITEOUT | RENAME_NOREPLACE,
)


async def rename(
    names: Namespace,
    parent: int,
    name: bytes,
    new_parent: int,
    new_name: bytes,
    flags: int,
    owner: tuple[int, int] = (0, 0),
) -> UnlinkedInode | None:
    """Performs renameat2(2), and returns the replaced inode, if any. `owner` has the caller's ids."""
    check_name_length(new_name)
    if flags not in _RENAME_FLAGS:
        raise errors.InvalidArgument(f"rename flags {flags:#x} are not supported")
    whiteout = await names.volume.new_id() if flags & RENAME_WHITEOUT else 0
    if parent != new_parent:
        await names.refresh(parent)
    await names.refresh(new_parent, new_name)
    retry = Retry()
    while retry.attempt():
        ino, kind = names.find(parent, name)
        names.volume.directory(new_parent)  # raises unless it is one
        try:
            victim, victim_kind = names.find(new_parent, new_name)
        except errors.NotFound:
            victim = 0
            victim_kind = 0
        if victim == ino or (parent == new_parent and name == new_name):
            return None
        if flags & RENAME_NOREPLACE and victim:
            raise errors.AlreadyExists(new_name)
        now = names.volume.now()
        change = Transaction()
        source = parent, name, ino, kind
        target = new_parent, new_name, victim, victim_kind
        if flags & RENAME_EXCHANGE:
            if not victim:
                raise errors.NotFound(new_name)
            _exchange(names, change, source, target, now)
            removed = None
        else:
            removed = add_move(names, change, source, target, now, uid=owner[0])
            if whiteout:
                _leave_whiteout(names, change, parent, name, whiteout, owner, now)
        if await names.apply(change):
            return removed


async def replace_together(
    names: Namespace, parent: int, new_parent: int, moved: Sequence[bytes], replaced: Sequence[bytes]
) -> list[UnlinkedInode]:
    """Moves a few files to another directory, and removes the files `replaced` from that, in one transaction.

    Returns the removed inodes. Raises NotFound, or AlreadyExists if a name is in use and not `replaced`.
    """
    await names.refresh(new_parent)
    retry = Retry()
    while retry.attempt():
        change = Transaction()
        now = names.volume.now()
        removed = []
        victims = {name: names.find(new_parent, name) for name in replaced}
        if len(set(victims.values())) < len(victims):
            raise errors.NotSupported(
                "cannot replace two files that are hard links to each other: make one a copy"
            )
        # Each victim stays as an orphan, since one transaction may not hold the extents of all.
        for name in moved:
            if name not in victims and names.store.get(dirent_key(new_parent, name)):
                raise errors.AlreadyExists(name)
            target = new_parent, name, *victims.pop(name, (0, 0))
            source = parent, name, *names.find(parent, name)
            removed.append(add_move(names, change, source, target, now, keep=True))
        for name, (ino, kind) in victims.items():
            if kind == DIRECTORY:
                raise errors.IsADirectory(name)
            removed.append(names.drop_name(change, new_parent, name, ino, kind, now, True, is_replaced=True))
            change.then.append(merge(inode_key(new_parent), *parent_edits(-1, 0, now)))
        if await names.apply(change):
            return [unlinked for unlinked in removed if unlinked is not None]


def _leave_whiteout(
    names: Namespace,
    change: Transaction,
    parent: int,
    name: bytes,
    ino: int,
    owner: tuple[int, int],
    now: int,
) -> None:
    """Adds a whiteout, a character device 0/0, at the old name of a rename.

    In an upper layer of overlayfs it hides that name in all lower layers.
    """
    uid, gid = owner
    compares, mode, gid, quota, inherited = names.inheritance(parent, ino, stat.S_IFCHR, gid)
    flags = HAS_XATTRS if inherited else 0
    inode = Inode(1, 0, 0, now, now, now, now, mode, uid, gid, 0, quota, FORMAT, flags)
    change.compares += compares
    change.then += (
        put(dirent_key(parent, name), DIRENT.pack(ino, stat.S_IFCHR >> 12)),
        put(inode_key(ino), INODE.pack(*inode)),
        merge(inode_key(parent), add(ENTRIES, 1)),
        *inherited,
    )
    change.count(1)
    change.charge(quota, quota_rows.weight(inode))


def add_move(
    names: Namespace,
    change: Transaction,
    source: _Side,
    target: _Side,
    now: int,
    *,
    keep: bool = False,
    uid: int | None = None,
) -> UnlinkedInode | None:
    """Adds a rename by the user `uid` to `change`.

    Each side is a directory, a name, and the inode and kind that it has.
    """
    parent, name, ino, kind = source
    new_parent, new_name, victim, victim_kind = target
    removed = None
    name_key = dirent_key(parent, name)
    new_key = dirent_key(new_parent, new_name)
    entry = DIRENT.pack(ino, kind)
    directory = 1 if kind == DIRECTORY else 0
    if victim:
        if directory and victim_kind != DIRECTORY:
            raise errors.NotADirectory(new_name)
        if not directory and victim_kind == DIRECTORY:
            raise errors.IsADirectory(new_name)
        # An open(2) of the target may be under way, with the inode that the kernel has looked up. The rename
        # must look atomic to it, so it must still find the replaced file.
        keep = keep or names.is_known(victim)
        removed = names.drop_name(
            change,
            new_parent,
            new_name,
            victim,
            victim_kind,
            now,
            keep,
            is_replaced=True,
            uid=uid,
        )
        if not (removed.gone or removed.inode.nlink):  # an orphan, whose share of the quota will be freed
            change.allowance[removed.inode.quota] = quota_rows.weight(removed.inode)
    else:
        change.compares.append(absent(new_key))
    change.compares.append(compare_value(name_key, EQUAL, entry))
    change.then += (delete(name_key), put(new_key, entry))
    _moved(names, change, ino, kind, parent, new_parent, now)
    # The new parent gains an entry, and perhaps a subdirectory, unless the entry replaces one of its kind.
    gained_entries = 0 if victim else 1
    gained_directories = 0 if victim else directory
    if parent == new_parent:
        edits = parent_edits(gained_entries - 1, gained_directories - directory, now)
        change.then.append(merge(inode_key(parent), *edits))
    else:
        change.then += (
            merge(inode_key(parent), *parent_edits(-1, -directory, now)),
            merge(inode_key(new_parent), *parent_edits(gained_entries, gained_directories, now)),
        )
    return removed


def _exchange(
    names: Namespace,
    change: Transaction,
    first: _Side,
    second: _Side,
    now: int,
) -> None:
    for source, target in ((first, second), (second, first)):
        parent, name, ino, kind = source
        new_parent, new_name, _, new_kind = target
        entry = DIRENT.pack(ino, kind)
        change.compares.append(compare_value(dirent_key(parent, name), EQUAL, entry))
        change.then.append(put(dirent_key(new_parent, new_name), entry))
        _moved(names, change, ino, kind, parent, new_parent, now)
        if parent != new_parent:
            gained = (new_kind == DIRECTORY) - (kind == DIRECTORY)
            change.then.append(merge(inode_key(parent), *parent_edits(0, gained, now)))
    # A full disk admits only transactions that delete, as other renames do. So this one deletes the empty
    # name, which no entry has.
    first_parent = first[0]
    change.then.append(delete(dirent_key(first_parent, b"")))
    if first_parent == second[0]:
        change.then.append(merge(inode_key(first_parent), *parent_edits(0, 0, now)))


def _moved(
    names: Namespace, change: Transaction, ino: int, kind: int, parent: int, new_parent: int, now: int
) -> None:
    """Adds the updates of the moved inode itself: its ctime, its quota and, for a directory, its parent."""
    edits: list[Edit] = [patch(CTIME, I64(now))]
    if kind == DIRECTORY and parent != new_parent:
        _refuse_loop(names, ino, new_parent)
        # Two moves that are each harmless could make a loop together, so each compares and changes one row.
        lock = names.store.get(RENAME_LOCK)
        revision = 0 if lock is None else lock.mod_revision
        if not change.locked:
            change.compares.append(compare_mod_revision(RENAME_LOCK, EQUAL, revision))
            change.then.append(put(RENAME_LOCK, b""))
            change.locked = True
        edits.append(patch(PARENT, pack_u64(new_parent)[::-1]))
    tags.on_rename(names.volume, change, ino, parent, new_parent)
    change.then.append(merge(inode_key(ino), *edits))


def _refuse_loop(names: Namespace, ino: int, new_parent: int) -> None:
    """Raises InvalidArgument if a directory would move into itself or one of its descendants."""
    at = new_parent
    while at != ROOT:
        if at == ino:
            raise errors.InvalidArgument("cannot move a directory into itself")
        at = names.volume.inode(at).parent
