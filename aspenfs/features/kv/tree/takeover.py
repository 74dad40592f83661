"""Takes over the inodes of `kv/` from the previous daemon, and catches up with the changes of the pause.

No event was reported for those changes. Most inodes need none, because each use compares them with the store.
For files whose keys are gone the events are read from the history. Open files follow a rename, and the others
keep their last content, since a bind mount may lead to them. A directory that was renamed in the pause
gives ESTALE (`folder_follower.py`).
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.kv.tree.folder_follower import FolderFollower
from aspenfs.features.kv.tree.inodes import Description, FileInode
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.features.kv.tree.rename import follow_renames
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end
from aspenfs.vfs.values.paths import levels, place_of


def adopt(
    space: KeySpace,
    follower: FolderFollower,
    described: Mapping[int, Description],
    last_ino: int,
    opened: Iterable[int],
) -> None:
    """Implements `Tree.adopt`. `opened` are the inodes that have open files."""
    inodes = space.inodes
    inodes.adopt(described, last_ino)
    for prefix in list(inodes.directories):
        for level in levels(prefix):  # `invalidations` walks from the root, also to a mounted subtree
            space.directory_inode(level.directory)
    files = {inode for inode in map(inodes.by_ino.get, opened) if isinstance(inode, FileInode)}
    for ino in space.orphans.keys() - inodes.by_ino.keys():
        del space.orphans[ino]
    inodes.adopt_orphans(space.orphans)
    for file in set(inodes.provisional.values()) - files:
        inodes.abandon(file)
    follower.adopted()
    with suppress(errors.Diverged, errors.Corrupt):  # every cache is invalidated after the repair
        files.difference_update(follower.drop_missed())
        space.find_new_directories(space.inherited_markers)
        for prefix, directory in inodes.directories.items():
            directory.absent = not space.is_directory(prefix)
        _replay_deletions(space, files)
        for key, file in list(inodes.files.items()):
            _keep_if_deleted(space, key, file)
    space.lost = {file for file in files if file.key is None and file.local_record is None}


def _replay_deletions(space: KeySpace, files: set[FileInode]) -> None:
    """Moves or unlinks the files whose keys are gone, in the order of the revisions that deleted those."""
    store = space.store
    inodes = space.inodes
    inodes.writers.update(files)  # which of them are written is not known yet
    try:
        deleted_at = {file: revision for file in files if (revision := _deleted_at(store, file))}
        while deleted_at:
            revision = min(deleted_at.values())
            keys = {file: file.key for file, at in deleted_at.items() if at == revision}
            batch = None
            with suppress(errors.Compacted):
                batch = store.watch(KEYS, prefix_end(KEYS), from_revision=revision).poll()
            events = batch.events if batch is not None and batch.revision == revision else ()
            follow_renames(space, events)
            last = {event.key: event.previous for event in events}
            for file, key in keys.items():
                if key is not None and file.key == key:
                    inodes.unlink(key, last.get(key))
                del deleted_at[file]
                if next_revision := _deleted_at(store, file):  # its new key is gone too
                    deleted_at[file] = next_revision
    finally:
        inodes.writers.clear()


def _keep_if_deleted(space: KeySpace, key: bytes, file: FileInode) -> None:
    """Unlinks a file that is not open if its key is gone, and has the kernel drop its name."""
    head = space.head(key)
    if (head is None or head.create_revision != file.created) and (at := _deleted_at(space.store, file)):
        with suppress(errors.Compacted):
            space.inodes.unlink(key, space.store.get(key, revision=at - 1))
        prefix, name = place_of(key[len(KEYS) :])
        if (directory := space.inodes.directories.get(prefix)) is not None:
            space.mount.invalidate_name(directory.ino, name, file.ino)


def _deleted_at(store: Store, file: FileInode) -> int:
    """Returns the first readable revision at which a file's key is gone, or 0 if it is not."""

    def is_gone(revision: int) -> bool:
        try:
            record = store.get(key, revision=revision)
        except errors.Compacted:
            return False
        return record is None or record.create_revision != file.created

    # A state that is older than the key catches up when there is a majority again.
    if file.key is None or file.created > store.revision:
        return 0
    key = file.key
    return (
        bisect_left(range(store.revision), True, file.created, key=is_gone) if is_gone(store.revision) else 0
    )
