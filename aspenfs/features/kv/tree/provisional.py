"""New keys that are created together with their first value, so that no watcher sees them empty.

Until then such a file is *provisional*: it is only in the inode table, and only the mount that has it open
shows its name. If somebody else creates the key meanwhile, the file stands for that key.
"""

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import OPENED, directory_ownership, int_attribute
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode, Plan
from aspenfs.features.kv.tree.key_space import KeySpace, TxnPart, guarding_locks, no_directory, together
from aspenfs.features.kv.tree.namespace import resolve
from aspenfs.state_machine.key_files.swap_files import swap_mark
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import NO_ATTRIBUTES, Attributes, Record, absent, put
from aspenfs.vfs.tree import Caller


def plan(space: KeySpace, parent: int, name: bytes, mode: int, caller: Caller) -> FileInode | None:
    """Returns a provisional file for a name, or None if the name exists or must be created at once."""
    directory = space.existing_directory(parent)
    key = space.child(directory, name)[0]
    if key is None or resolve(space, directory, name) is not None:
        return None
    has_marker = space.marker(directory.prefix) is not None
    space.changes, directory.changed_ns = space.changes + 1, space.clock.time_ns()
    wanted = Plan(KEYS + key, caller.uid, caller.gid, directory.prefix, name, has_marker)
    attributes = space.owner(directory, mode, caller) | {OPENED: directory.changed_ns} | swap_mark(key)
    return space.inodes.provisional_file(wanted, attributes)


def plan_again(space: KeySpace, wanted: Plan, attributes: Attributes) -> FileInode:
    """Returns the file for a plan that another member has made for a client; it needs no key yet.

    Raises Stale if the directory's mode refuses the plan, or another file is in its way.
    """
    wanted = wanted._replace(
        key=KEYS + (space.child(space.directory_inode(wanted.prefix), wanted.name)[0] or b"")
    )
    marker = space.marker(wanted.prefix)
    above = directory_ownership(NO_ATTRIBUTES if marker is None else marker.attributes, space.uid, space.gid)
    if wanted.may(above, 0o3):  # write and search
        if (record := space.store.get(wanted.key)) is None:
            if (inode := space.inodes.provisional_file(wanted, attributes)) is not None:
                return inode
        elif space.inodes.suits(wanted, record):
            return space.inodes.file(wanted.key, record)
    raise errors.Stale("this new key can no longer be created")


def find(space: KeySpace, directory: DirectoryInode, name: bytes) -> FileInode | None:
    """Returns the provisional file that has a name, unless something in the store has it."""
    child = space.try_child(directory, name) if space.inodes.provisional else None
    inode = None if child is None or child[0] is None else space.inodes.provisional.get(KEYS + child[0])
    return None if inode is None or directory.removed or resolve(space, directory, name) else inode


def names(space: KeySpace, directory: DirectoryInode) -> list[bytes]:
    plans = [inode.plan for inode in space.inodes.provisional.values() if inode.plan]
    return [
        plan.name for plan in plans if plan.prefix == directory.prefix and find(space, directory, plan.name)
    ]


def at_or_below(space: KeySpace, parent: int, name: bytes) -> list[FileInode]:
    """Returns the provisional file of this name, or those in the directory of this name."""
    if not space.inodes.provisional or (child := space.try_child(space.directory(parent), name)) is None:
        return []
    key, prefix = child
    inodes = []
    for planned, inode in space.inodes.provisional.items():
        is_below = prefix is not None and planned.startswith(KEYS + prefix)
        if is_below or planned[len(KEYS) :] == key:
            inodes.append(inode)
    return inodes


async def create(space: KeySpace, wanted: Plan, record: Record) -> int:
    """Creates a key with the content of `record`. Returns the revision, or 0 after a lost race."""
    directory = space.directory_inode(wanted.prefix)
    prefix = space.child(directory, wanted.name).directory
    if space.store.get(wanted.key) is not None:
        raise errors.AccessDenied("another user has created this key meanwhile")
    if wanted.has_marker and space.marker(wanted.prefix) is None:  # and with it the mode that closed it
        raise errors.NotFound("the directory of this new key was removed meanwhile")
    if prefix is not None and space.is_directory(prefix, likely=False):
        raise errors.IsADirectory("a directory with the name of this new key was created meanwhile")
    change = TxnPart(
        [absent(wanted.key), *no_directory(prefix)], [put(wanted.key, record.value, 0, record.attributes)]
    )
    opened_ns = int_attribute(record.attributes, OPENED, space.clock.time_ns())
    with space.inodes.creating(wanted.key):
        result = await space.commit(together(change, space.creating(directory, opened_ns), guarding_locks()))
    space.mount.drop_attributes(directory.ino)
    return 0 if result is None else result.revision


def abandon(space: KeySpace, inode: FileInode) -> None:
    """Takes the name from a file that is still provisional."""
    if (wanted := inode.plan) is not None:
        space.inodes.abandon(inode)
        space.changes += 1
        if (directory := space.inodes.directories.get(wanted.prefix)) is not None:
            space.advance_times(directory)
            space.mount.invalidate_name(directory.ino, wanted.name, inode.ino)
