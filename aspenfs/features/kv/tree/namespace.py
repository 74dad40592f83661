"""Looks up, creates and removes names below `kv/`. Renaming is in `rename.py`.

Each change is one transaction, whose compares verify what was looked up. It is retried if it loses a race.
"""

import os

from aspenfs import errors
from aspenfs.features.kv.tree import generations
from aspenfs.features.kv.tree.attributes import (
    CTIME,
    FILE_MODE,
    LOCK,
    MTIME,
    OPENED,
    ORIGIN,
    SYMLINK,
    TYPE,
    int_attribute,
    is_symlink,
    origin_of,
    times,
)
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode
from aspenfs.features.kv.tree.key_space import (
    MARKERS,
    KeySpace,
    TxnPart,
    guarding_locks,
    no_directory,
    together,
)
from aspenfs.features.kv.tree.mode_age import record_removal, was_always_public
from aspenfs.limits import SYMLINK_BYTES_MAX
from aspenfs.state_machine.key_files.swap_files import swap_mark
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.merge import changed_attributes
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import (
    EQUAL,
    Compare,
    Record,
    absent,
    compare_mod_revision,
    delete,
    exists,
    prefix_end,
    put,
    range_empty,
)
from aspenfs.vfs.tree import Caller
from aspenfs.vfs.values.paths import VALUE_NAME, is_continuation

Resolved = tuple[FileInode, Record] | DirectoryInode


def resolve(space: KeySpace, parent: DirectoryInode, name: bytes, *, loads: bool = True) -> Resolved | None:
    """Looks up a name in a directory. Returns a directory's inode, a file's inode and record, or None.

    A directory hides the key of the same name. Unless it `loads`, the record is that of `KeySpace.head`.
    """
    if parent.removed:
        return None
    child = space.try_child(parent, name)
    if child is None:
        return None
    key, prefix = child
    record = None
    if key is not None:
        record = space.store.get(KEYS + key) if loads else space.head(KEYS + key)
    if prefix is not None and space.is_directory(prefix, likely=record is None):
        return space.directory_inode(prefix)
    if key is None or (name == VALUE_NAME and not space.is_directory(parent.prefix)):
        return None  # once the directory a/ is gone, the key is `a` again, and no longer a/%value
    return None if record is None else (space.inodes.file(KEYS + key, record), record)


async def make_file(
    space: KeySpace, parent: int, name: bytes, mode: int, flags: int, caller: Caller
) -> tuple[FileInode, Record, bool]:
    """Creates an empty file, or finds the existing one unless `flags` has O_EXCL.

    Returns its inode, its record, and whether it is new.
    """
    retry = Retry()
    while retry.attempt():
        directory = space.existing_directory(parent)
        existing = resolve(space, directory, name)
        if isinstance(existing, DirectoryInode):
            raise errors.AlreadyExists(name) if flags & os.O_EXCL else errors.IsADirectory(name)
        if existing is not None:
            if flags & os.O_EXCL:
                raise errors.AlreadyExists(name)
            inode, record = existing
            if is_symlink(record):
                raise errors.LoopDetected(name)  # it is newer than the kernel's lookup
            return inode, record, False
        created = await _make(space, directory, name, b"", space.owner(directory, mode, caller))
        if created is not None:
            return *created, True


async def make_symlink(
    space: KeySpace, parent: int, name: bytes, target: bytes, caller: Caller
) -> tuple[FileInode, Record]:
    if len(target) > SYMLINK_BYTES_MAX:
        raise errors.NameTooLong(target)
    retry = Retry()
    while retry.attempt():
        directory = space.existing_directory(parent)
        if resolve(space, directory, name) is not None:
            raise errors.AlreadyExists(name)
        attributes = space.owner(directory, FILE_MODE, caller) | {TYPE: SYMLINK}  # a link shows 0777
        created = await _make(space, directory, name, target, attributes)
        if created is not None:
            return created


async def make_copy(space: KeySpace, parent: int, name: bytes, source: Record) -> tuple[FileInode, Record]:
    """Creates a key with the value and the attributes of another, and without its lease."""
    attributes = {key: value for key, value in source.attributes.items() if key not in (OPENED, LOCK)}
    attributes |= {MTIME: times(source)[1], CTIME: space.clock.time_ns(), ORIGIN: origin_of(source)}
    retry = Retry()
    while retry.attempt():
        directory = space.existing_directory(parent)
        if resolve(space, directory, name) is not None:
            raise errors.AlreadyExists(name)
        if (created := await _make(space, directory, name, source.value, attributes)) is not None:
            return created


async def _make(
    space: KeySpace,
    directory: DirectoryInode,
    name: bytes,
    value: bytes,
    attributes: dict[str, int | bytes | str],
) -> tuple[FileInode, Record] | None:
    """Creates a key, and returns its inode and record. Returns None if a concurrent change made the
    transaction fail.
    """
    user_key, prefix = space.child(directory, name)
    if user_key is None:
        raise errors.InvalidArgument(f"{name!r} is valid only as the name of a directory")
    key = KEYS + user_key
    attributes = attributes | swap_mark(key)
    change = TxnPart([absent(key), *no_directory(prefix)], [put(key, value, 0, attributes)])
    created_ns = int_attribute(attributes, CTIME if CTIME in attributes else MTIME, 0)  # a copy has a ctime
    with space.inodes.creating(key) as creation:
        result = await space.commit(together(change, space.creating(directory, created_ns), guarding_locks()))
    if result is None:
        return None
    inode = creation.inodes.get(result.revision)
    if inode is not None and (record := space.record(inode) or inode.local_record) is not None:
        return inode, record  # it has followed any rename since
    record = space.store.get(key)
    if record is not None and record.create_revision == result.revision:
        return space.inodes.file(key, record), record
    # Others have removed it since. The creation has succeeded, so the caller gets an unlinked file.
    record = Record(value, result.revision, result.revision, 1, 0, 0, changed_attributes({}, attributes))
    return space.inodes.removed_file(record), record


async def make_directory(
    space: KeySpace, parent: int, name: bytes, mode: int, caller: Caller
) -> DirectoryInode:
    retry = Retry()
    while retry.attempt():
        directory = space.existing_directory(parent)
        if resolve(space, directory, name) is not None:
            raise errors.AlreadyExists(name)
        key, prefix = space.child(directory, name)
        if prefix is None:
            raise errors.InvalidArgument(name) if name == VALUE_NAME else errors.NameTooLong(name)
        compares: list[Compare] = [*no_directory(prefix)]
        if key is not None:
            compares.append(absent(KEYS + key))
        attributes = space.owner(directory, mode, caller, directory=True)
        space.new_directory(prefix, attributes)
        change = TxnPart(compares, [put(MARKERS + prefix, b"", 0, attributes)])
        now = space.clock.time_ns()
        if await space.commit(together(change, space.arriving(directory, now), guarding_locks())) is not None:
            # Another host may have renamed the parent by now.
            inode = space.directory_inode(space.child(directory, name).directory or prefix)
            inode.changed_ns = 0  # its times are those of the marker
            inode.absent = False
            return inode


async def unlink(space: KeySpace, parent: int, name: bytes) -> None:
    retry = Retry()
    while retry.attempt():
        directory = space.directory(parent)
        entry = resolve(space, directory, name)
        if entry is None:
            raise errors.NotFound(name)
        if isinstance(entry, DirectoryInode):
            raise errors.IsADirectory(name)
        inode, record = entry
        key = inode.key
        assert key is not None  # it was found under it
        change = TxnPart([compare_mod_revision(key, EQUAL, record.mod_revision)], [delete(key)])
        if mark := space.departures.mark_for(key, record):
            # This may be the end of an mv(1) to another tree. The history notes that first.
            await space.store.txn(change.compares, [mark], origin=space.origin)
            continue
        start = key[len(KEYS) :]
        parent_change = space.leaving(directory, start, start + b"\0", space.clock.time_ns())
        moved = TxnPart(*space.copied_moves.with_deletion(key, record))
        if await space.commit(together(change, moved, parent_change, guarding_locks())) is not None:
            # The file may be open, so its content is kept as long as the kernel knows the inode.
            if space.inodes.files.get(key) is inode:
                space.inodes.unlink(key, record)
            return


async def rmdir(space: KeySpace, parent: int, name: bytes) -> None:
    retry = Retry()
    while retry.attempt():
        directory = space.directory(parent)
        entry = resolve(space, directory, name)
        if entry is None:
            raise errors.NotFound(name)
        if not isinstance(entry, DirectoryInode):
            raise errors.NotADirectory(name)
        prefix = entry.prefix
        if not space.is_removable(prefix):
            raise errors.DirectoryNotEmpty(name)
        operations = [delete(MARKERS + prefix)]
        if generations.was_renamed(space.store, prefix):
            # A job that has followed a former release here must not see the next one that gets this name.
            operations += generations.advancing(space.store, prefix)
        change = together(removing(space, prefix), TxnPart([], operations))
        end = prefix_end(KEYS + prefix)[len(KEYS) :]
        parent_change = space.leaving(directory, prefix, end, space.clock.time_ns())
        with space.inodes.changing((), (prefix,)):
            if await space.commit(together(change, parent_change, guarding_locks())) is not None:
                if space.inodes.directories.get(prefix) is entry:
                    space.inodes.remove_directory(prefix)
                return


def removing(space: KeySpace, prefix: bytes) -> TxnPart:
    """Returns the transaction part that goes with deleting or replacing the marker of an empty directory."""
    marker = space.marker(prefix)
    if marker is None or not was_always_public(marker):
        return TxnPart(nothing_in(prefix), [record_removal(prefix)])
    unchanged = compare_mod_revision(MARKERS + prefix, EQUAL, marker.mod_revision)
    return TxnPart([*nothing_in(prefix), unchanged], [])


def nothing_in(prefix: bytes) -> list[Compare]:
    """Returns the compares that hold while a directory has a marker and is otherwise empty."""
    marker = MARKERS + prefix
    if is_continuation(prefix):
        # Its range cannot be compared, since short names of the directory above share it. If a long name
        # arrives meanwhile, nothing is lost: the directory just stays, without a marker.
        return [exists(marker)]
    compares = [
        exists(marker),
        range_empty(KEYS + prefix, prefix_end(KEYS + prefix)),
        range_empty(marker + b"\0", prefix_end(marker)),
    ]
    if len(prefix) > 1:
        compares.append(absent(KEYS + prefix[:-1]))
    return compares
