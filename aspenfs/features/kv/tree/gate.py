"""The barriers of `kv/`: a request waits for the changes of its own key and of the directories on its path.

`state_machine/scopes.py` has the scopes. A request waits for all changes if it reads the root, a piece of a
long name, or an inode that has no path any more.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.kv.tree.inodes import DirectoryInode, FileInode
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.state_machine import scopes
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.scopes import Scope
from aspenfs.vfs.tree import Step
from aspenfs.vfs.values.paths import is_continuation


class KeyGate:
    """The `ReadGate` of `kv/`."""

    def __init__(self, space: KeySpace) -> None:
        self._space = space

    async def before_read(self, ino: int) -> None:
        await self.before_path((), (ino,))

    before_listing = before_read

    async def before_lookup(self, parent: int, name: bytes) -> None:
        await scopes.barrier(self._space.store, lambda: self.of_lookup(parent, name))

    async def before_entries(self, parent: int, names: Collection[bytes]) -> None:
        """Waits for nothing: the scope of a listing has all that is below its directory."""

    async def before_path(self, steps: Sequence[Step], reads: Collection[int]) -> None:
        await scopes.barrier(self._space.store, lambda: self.of_path(steps, reads))

    def of_lookup(self, parent: int, name: bytes) -> Scope:
        path = self._path_in(parent, name)
        return None if path is None else scopes.of_name(path)

    def of_path(self, steps: Sequence[Step], reads: Collection[int]) -> Scope:
        """Returns the scope of the inodes `reads`, and of where the names `steps` lead.

        A directory lasts as long as its marker or a key that is read, so its other keys do not matter then.
        """
        space = self._space
        scope = list[int]()
        stored = list[bytes]()
        for ino in reads:
            if (path := self._path_of(ino)) is None:
                return None
            scope += scopes.of_name(path)
            if space.head(KEYS + path) is not None:
                stored.append(path)
        for parent, name, _ in steps:
            if (path := self._path_in(parent, name)) is None:
                return None
            prefix = path + b"/"
            is_directory = space.marker(prefix) or any(key.startswith(prefix) for key in stored)
            lasts = is_directory and not name.startswith(b"%")  # %value leads to the key, not the directory
            scope += scopes.of_permissions(prefix) if lasts else scopes.of_name(path)
        return scope

    def _path_of(self, ino: int) -> bytes | None:
        inode = self._space.inodes.by_ino.get(ino)
        if isinstance(inode, FileInode):
            key = inode.plan.key if inode.plan else inode.key
            return key and key[len(KEYS) :]
        return inode.prefix[:-1] if inode and inode.prefix.endswith(b"/") and not inode.removed else None

    def _path_in(self, parent: int, name: bytes) -> bytes | None:
        inode = self._space.inodes.by_ino.get(parent)
        if isinstance(inode, DirectoryInode) and not is_continuation(inode.prefix):
            with suppress(errors.NameTooLong):  # the request reports it
                child = self._space.try_child(inode, name)
                return child.key if child else None
        return None
