"""Keeps each inode with its folder when any mount renames that, so that working directories, open files and
bind mounts stay in it.

After `mv live old`, the inodes at and below `live/` get the same paths below `old/`. The revision's row
`r/renamed` has both paths. A host that has missed this revision finds that `live/` has a new generation
(`generations.py`), and makes those inodes stale. `invalidations.py` tells the kernel.
"""

from collections.abc import Collection, Sequence
from functools import cache
from typing import Final

from aspenfs.features.kv.tree import generations
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode, Plan
from aspenfs.features.kv.tree.key_space import MARKERS, FollowedRename, KeySpace
from aspenfs.limits import KEY_BYTES_MAX
from aspenfs.state_machine.key_files import folder_renames
from aspenfs.state_machine.key_files.folder_renames import FolderRename
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Event
from aspenfs.vfs.values.paths import levels

_FOLLOWED: Final = (
    "followed"  # the fact with the revision up to which the inode table has followed all renames
)


class FolderFollower:
    """Updates the inode table of `space`. It must observe the store before the mount does."""

    def __init__(self, space: KeySpace) -> None:
        self._space = space
        self._store = space.store
        self._inodes = space.inodes
        # A successor catches up with the log before it has the inodes, which thus miss those renames.
        self._awaits_inodes = _FOLLOWED in space.facts
        space.facts.setdefault(_FOLLOWED, space.store.revision)
        space.store.observe(self._observe, (folder_renames.ROW[:2],))

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if self._awaits_inodes or revision <= self._space.facts[_FOLLOWED]:
            return  # in the second case the previous daemon has followed it, and this one repeats the log
        rows = {key for key, _, _ in events if key.startswith(generations.ROWS)}
        first_key, declaration, _ = events[0]
        is_rename = first_key == folder_renames.ROW
        if not (rows or is_rename):
            return
        outdated = self._forget_generations(rows)
        if is_rename and declaration is not None:
            self._follow(FolderRename.unpacked(declaration.value), events)
        else:
            self._end_removed(events)
        self._describe_again(outdated)
        self._space.facts[_FOLLOWED] = revision

    # --- renames ---

    def _follow(self, rename: FolderRename, events: Sequence[Event]) -> None:
        inodes = self._inodes
        old = rename.old + b"/"
        new = rename.new + b"/"
        written = (key for key, record, _ in events if record is not None)
        is_exchange = any(
            key.startswith((KEYS + old, MARKERS + old)) or key == KEYS + rename.old for key in written
        )
        had_target = new in inodes.directories or KEYS + rename.new in inodes.files
        self._space.followed = FollowedRename(rename, had_target)
        if not is_exchange:
            self._end_directories(new)  # it was empty or had vanished
        # The directories go first, since the description of a file has the generation of its directory.
        self._move_directories(rename)
        self._move_files(rename, events)
        self._move_plans(rename, (old, new) if is_exchange else (old,))

    def _move_directories(self, rename: FolderRename) -> None:
        for directory in self._directories_in(rename.old + b"/", rename.new + b"/"):
            self._inodes.move_directory(directory, _moved(rename, directory.prefix))
        for path in rename:  # `invalidations` walks from the root to each directory
            if path + b"/" in self._inodes.directories:
                for level in levels(path + b"/"):
                    self._space.directory_inode(level.directory)

    def _move_files(self, rename: FolderRename, events: Sequence[Event]) -> None:
        former_records = {key: previous for key, _, previous in events}
        # All inodes are found before any is moved, since an exchange swaps their places.
        moves = list[tuple[FileInode, bytes, int]]()
        for key, record, _ in events:
            source = rename.counterpart(key)
            inode = self._inodes.files.get(source)
            former = former_records.get(source)
            if record is not None and inode is not None and former is not None and inode.matches(former):
                moves.append((inode, key, record.create_revision))
        for inode, key, created in moves:
            self._inodes.move(inode, key, created)

    def _move_plans(self, rename: FolderRename, sources: tuple[bytes, ...]) -> None:
        """Moves the provisional files. Otherwise `make > d/out` would store nothing after `mv d e`."""
        plans = dict[FileInode, Plan]()
        for inode in self._inodes.provisional.values():
            plan = inode.plan
            if plan is not None and plan.prefix.startswith(sources):
                key = rename.counterpart(plan.key)
                if len(key) <= len(KEYS) + KEY_BYTES_MAX:
                    plans[inode] = plan._replace(key=key, prefix=_moved(rename, plan.prefix))
        self._inodes.move_plans(plans)

    def _directories_in(self, *prefixes: bytes) -> list[DirectoryInode]:
        return [inode for prefix, inode in self._inodes.directories.items() if prefix.startswith(prefixes)]

    # --- removals ---

    def _end_removed(self, events: Sequence[Event]) -> None:
        """Ends the inodes of a folder whose rmdir has given its path a new generation.

        Other inodes come back with their path. These would then show the next release to a job in the last.
        """
        for key, record, _ in events:
            if record is None and key.startswith(MARKERS):
                self._end_directories(key[len(MARKERS) :])

    def _end_directories(self, prefix: bytes) -> None:
        for directory in self._directories_in(prefix):
            self._inodes.remove_directory(directory.prefix)
        for key, file in list(self._inodes.provisional.items()):
            if key.startswith(KEYS + prefix):  # its store would land in the next folder of that name
                self._inodes.drop_content(file)

    # --- generations ---

    def _forget_generations(self, rows: set[bytes]) -> dict[bytes, DirectoryInode]:
        """Drops the cached generations that depend on these rows. Returns their directories by prefix."""
        outdated = {}
        for prefix, directory in self._inodes.directories.items():
            if directory.generation is not None and not rows.isdisjoint(directory.generation.rows):
                directory.generation = None
                outdated[prefix] = directory
        return outdated

    def _describe_again(self, outdated: dict[bytes, DirectoryInode]) -> None:
        """Gives clients new tickets for the directories that only share a row with a renamed path."""
        inodes = self._inodes
        stayed = {prefix for prefix in outdated if inodes.directories.get(prefix) is outdated[prefix]}
        if not stayed:
            return
        for prefix in stayed:
            self._space.mount.inode_changed(outdated[prefix].ino)
        for file in self._files_in(stayed):
            self._space.mount.inode_changed(file.ino)

    def _files_in(self, prefixes: Collection[bytes]) -> list[FileInode]:
        files = (*self._inodes.files.items(), *self._inodes.provisional.items())
        return [inode for key, inode in files if generations.folder_of(key[len(KEYS) :]) in prefixes]

    # --- missed renames ---

    def adopted(self) -> None:
        """Begins to follow renames, once the previous daemon's inodes are in the table."""
        self._awaits_inodes = False

    def drop_missed(self) -> list[FileInode]:
        """Makes the inodes stale whose folders were renamed without an event. Returns such files.

        A file whose key is gone is left to the caller, who may find it in the history.
        """
        if self._awaits_inodes:
            return []
        space = self._space
        inodes = self._inodes
        followed = space.facts[_FOLLOWED]

        @cache
        def is_missed(prefix: bytes) -> bool:
            return generations.read(self._store, prefix).revision > followed

        stale_files = []
        for key, file in [*inodes.files.items(), *inodes.provisional.items()]:
            if not is_missed(generations.folder_of(key[len(KEYS) :])):
                continue
            # The keys of an exchange keep their creations, so they seem to be the same files.
            head = space.head(key)
            if file.is_provisional or (head is not None and file.matches(head)):
                inodes.drop_content(file)
                stale_files.append(file)
        for prefix in list(filter(is_missed, inodes.directories)):
            if (directory := inodes.remove_directory(prefix)) is not None:
                inodes.forget(directory.ino)
        space.facts[_FOLLOWED] = max(followed, self._store.revision)
        return stale_files


def _moved(rename: FolderRename, prefix: bytes) -> bytes:
    return rename.counterpart(MARKERS + prefix)[len(MARKERS) :]
