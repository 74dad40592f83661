"""Gives secrets/keys/ the modes and times of the directories of kv/, by their prefixes."""

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import CTIME, MTIME
from aspenfs.features.kv.tree.inodes import DirectoryInode
from aspenfs.features.kv.tree.key_space import MARKERS
from aspenfs.features.kv.tree.mode_age import new_mode
from aspenfs.features.kv.tree.namespace import removing
from aspenfs.features.kv.tree.rights import KeyRights
from aspenfs.state_machine.key_files.folder_times import FolderTime
from aspenfs.state_machine.types import EQUAL, Attributes, Record, compare_mod_revision, delete, update


class FolderModes:
    def __init__(self, rights: KeyRights) -> None:
        self._space = rights.space
        self._store = rights.space.store
        self.marker = rights.space.marker
        self.is_guarded = rights.is_guarded
        self.is_public = rights.is_public

    def times(self, prefix: bytes) -> FolderTime | None:
        """Returns the times of a directory, or None if kv/ lacks it or does not store its changes."""
        directory = DirectoryInode(0, prefix, 0)
        if not (self._space.stores_times(directory) and self._space.is_stored(prefix)):
            return None
        attr = self._space.directory_attr(directory)
        return FolderTime(attr.mtime_ns, attr.ctime_ns)

    def version(self, prefix: bytes) -> int:
        """Returns a number that changes with the names of a directory that has no `times`."""
        return self._space.changes if self._space.is_stored(prefix) else 0

    async def change(self, prefix: bytes, seen: Record | None, attributes: Attributes) -> None:
        """Merges attributes into a directory's marker. Raises Conflict unless that is still `seen`."""
        revision = seen.mod_revision if seen else 0
        now_ns = self._space.clock.time_ns()
        changes = {**attributes, CTIME if seen else MTIME: now_ns, **new_mode(revision, now_ns)}
        unchanged = compare_mod_revision(MARKERS + prefix, EQUAL, revision)
        result = await self._store.txn([unchanged], [update(MARKERS + prefix, b"", 0, changes)])
        await self._store.committed(result.revision)
        if not result.succeeded:
            raise errors.Conflict("the directory has changed")

    async def remove_if_empty(self, prefix: bytes) -> None:
        compares, operations = removing(self._space, prefix)
        result = await self._store.txn(compares, [*operations, delete(MARKERS + prefix)])
        await self._store.committed(result.revision)
