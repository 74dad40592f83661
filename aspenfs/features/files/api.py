"""What files/ offers to other features: its stored states, its exports, and the locks of this mount."""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from aspenfs.features.files.core import layout
from aspenfs.features.files.core import units as units
from aspenfs.features.files.core.directory_paths import is_within
from aspenfs.features.files.core.trash.manager import TrashListing
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.service import maintenance
from aspenfs.features.files.stored.diff import FilesDiff
from aspenfs.features.files.stored.former_files import FormerFiles as FormerFiles
from aspenfs.features.files.stored.reader import KIND, FilesReader, OldFiles
from aspenfs.features.files.stored.restore import FilesRestore
from aspenfs.features.files.stored.versions import Versions
from aspenfs.features.files.stored.versions import has_changed as has_changed
from aspenfs.features.files.tree.open_files import OpenInode
from aspenfs.features.files.tree.quota import room_bytes
from aspenfs.features.files.tree.scope import FilesScope as FilesScope
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.features.resources import Resources
from aspenfs.file_locks.manager import Locks
from aspenfs.formats.editor_names import is_scratch_of
from aspenfs.state_machine import slots
from aspenfs.state_machine.history.as_of import Snapshot
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import add, exists, merge
from aspenfs.stored.job import Diff, Restore
from aspenfs.stored.reader import BackupState, Entry, StateReader, TreeSupport
from aspenfs.vfs.tree import OpenFile

# The prefixes of the rows that end with a mount, and of those that make the trash expire.
ROWS_OF_MOUNTS: Final = (
    layout.SESSION_PREFIX,
    layout.HOLD_PREFIX,
    layout.LOCK_PREFIX,
    layout.KEPT_LOCKS_PREFIX,
    slots.HEAD_PREFIX,
    slots.SLOT_PREFIX,
)
ROWS_OF_TRASH: Final = layout.RETENTION_KEY, layout.TRASH_PREFIX


def _backup(state: BackupState) -> Entry:
    return FilesReader(Volume(state.store, state.chunks, state.clock)).entry()


def _snapshots(resources: Resources) -> TreeSupport:
    tree = resources.part(FilesTree)
    volume = resources.volume

    def part(snapshot: Snapshot) -> OldFiles:
        rows = snapshot.reader(resources.store)
        # A *moment* is an unlisted snapshot that the history of files takes. Users see its files as versions.
        if not snapshot.is_moment:
            return OldFiles(rows, volume)
        assert resources.filesystem is not None
        return Versions(rows, volume, resources.filesystem.inodes.view)

    def diff(job: Diff) -> Awaitable[None]:
        return FilesDiff(job, part(job.earlier), part(job.later) if job.later else FilesReader(volume)).run()

    def restore(job: Restore) -> Awaitable[None]:
        assert resources.filesystem is not None
        return FilesRestore(job, part(job.snapshot), tree, resources.filesystem).run()

    return TreeSupport(part, diff, restore)


_ROWS_PREFIX: Final = layout.INODE_PREFIX[:2]  # b"f/", with which all rows of files/ begin
READER: Final = StateReader(KIND, (_ROWS_PREFIX,), _backup, _snapshots)


def live_reader(resources: Resources) -> FilesReader:
    return FilesReader(resources.part(FilesTree).volume)


def scope(resources: Resources) -> FilesScope:
    return FilesScope(resources.part(FilesTree))


def locks(resources: Resources) -> Locks:
    return resources.part(FilesTree).locks


def inode_number(resources: Resources, ino: int) -> int:
    """Returns the number that `ls -i` shows for an inode."""
    return resources.part(FilesTree).mount.inode_of(ino)


def runs_maintenance(resources: Resources) -> bool:
    """Returns whether this is the one mounted node that does the cluster's periodic work."""
    return resources.part(FilesTree).orphans.runs_maintenance


async def wait_reaped(resources: Resources) -> None:
    """Waits until a single node has deleted its removed files, so that no snapshot keeps or counts them."""
    await maintenance.wait_reaped(resources.part(FilesTree))


async def settle(resources: Resources) -> None:
    """Waits as `wait_reaped` does, and until every change that has returned on any node is committed."""
    await wait_reaped(resources)
    tree = resources.part(FilesTree)
    await tree.gate.sync()
    await tree.volume.delegations.ask_all()


def count_as_free_for_trash(resources: Resources, size_bytes: Callable[[], int]) -> None:
    """Keeps the trash from expiring files early for `size_bytes()` of the disk, which give way anyway."""
    resources.part(FilesTree).trash_space.count_on(size_bytes)


async def trash_items(resources: Resources, path: bytes, inodes: Collection[int]) -> dict[bytes, int]:
    """Counts the files in the trash that lie at or below `path`, or are one of `inodes`, by their paths.

    An editor's swap files and backups of `path` count too.
    """
    counts = Counter[bytes]()
    above, slash, name = path.rpartition(b"/")

    async def visit(listing: TrashListing) -> None:
        for item_path, item in listing:
            is_scratch = is_scratch_of(item_path.removeprefix(above + slash), name)
            is_meant = is_scratch or item.ino in inodes or is_within(item_path, path)
            if is_meant and not item.directory_row:
                counts[item_path] += 1

    await resources.part(FilesTree).trash.search(b"", visit)
    return counts


def is_removed(resources: Resources, ino: int) -> bool:
    """Whether a file has lost its last name, and is deleted as soon as no host has it open."""
    store = resources.store
    if store.get(layout.orphan_key(ino)) is None:
        return False
    row = store.get(layout.inode_key(ino))
    return row is not None and not layout.unpack_inode(row.value).flags & layout.IN_TRASH


def forgettable_prefixes(ino: int) -> list[bytes]:
    """Returns the prefixes of the rows to erase when a file's history is purged: its contents and its
    `user.*` attributes. Its ACLs stay, since they decide who may read the versions that remain.
    """
    return [layout.EXTENT_PREFIX + ino.to_bytes(8, "big"), layout.xattr_key(ino, b"user.")]


def has_lost_change(file: OpenFile) -> bool:
    """Whether the next fsync(2) of a file reports a change that has failed after its return."""
    return isinstance(file, OpenInode) and file.gate.find_error(file.ino, file.errors_seen) is not None


async def check_earlier_writes(file: OpenFile) -> None:
    """Flushes the buffered writes of a file. Raises the error of one that has failed after its return."""
    assert isinstance(file, OpenInode)
    await file.gate.enter(file.ino)
    file.raise_late_error()


def allow_reserve(file: OpenFile, is_allowed: bool) -> None:
    """Sets whether writes through an open file may use the cache's reserve.

    With an object store, a write normally waits while the local cache is full of chunks that are not uploaded
    yet. A write that may use the reserve does not wait.
    """
    if isinstance(file, OpenInode):
        file.uses_reserve = is_allowed


def quota_room(file: OpenFile) -> int | None:
    """Returns the bytes that an open file's quota has left, or None if it has no limit of bytes."""
    return room_bytes(file.files.volume, file.ino) if isinstance(file, OpenInode) else None


def written_state(file: OpenFile) -> tuple[int, int] | None:
    """Returns the ctime and size of a file, unless a write that has returned is buffered or lost."""
    assert isinstance(file, OpenInode)
    row = file.files.store.get(layout.inode_key(file.ino))
    if row is None or file.gate.is_buffered(file.ino) or has_lost_change(file):
        return None
    inode = layout.unpack_inode(row.value)
    return inode.ctime, inode.size


async def settle_file(file: OpenFile) -> tuple[int, int]:
    """Makes the outcome of earlier writes to a file final, and returns its ctime and size after that.

    A client calls this after it has moved here from another member, which may still try to commit the
    client's writes. This gives the inode's row a new revision, so any such write that is not committed yet
    fails. The result then shows the client which writes it must repeat.
    """
    assert isinstance(file, OpenInode)
    volume = file.files.volume
    key = layout.inode_key(file.ino)
    retry = Retry()
    await file.gate.enter(file.ino)
    while retry.attempt():
        volume.opened(file.ino)  # raises Stale if the file was deleted, which ends the retries
        touch = merge(key, add(layout.ALLOCATED, 0))  # adding 0 changes only the row's revision
        if (await volume.txn([exists(key)], [touch])).succeeded:
            inode = volume.opened(file.ino)
            await file.gate.sync()
            return inode.ctime, inode.size


async def commit_file(file: OpenFile, *, uploads: bool) -> None:
    """Commits the changes through a file. Raises the error of a lost one, and keeps it for fsync(2)."""
    if not isinstance(file, OpenInode):
        await file.sync(False)
        return
    await (file.commit() if uploads else file.gate.sync())
    if error := file.gate.find_error(file.ino, file.errors_seen):
        raise error
