"""Puts the journals of an SQLite or DuckDB database under that database's locks.

SQLite locks only the database while it writes `NAME-journal` or `NAME-wal`. A process that has lost the lock
would overwrite another host's journal, or leave one that rolls that host's commits back. So while a process
relies on a lost lock of NAME, its host can neither write nor open these files. This module finds the
database of a journal, and `HostLocks.stops_writes` applies the rule.

WAL mode relies on each write being shared and kept at once, whereas an open secret is a private draft. So in
secrets/ it is left to one connection on a single node, as release 0.4.0 allowed. The tree refuses a second.
"""

import os
from collections.abc import Callable

from aspenfs import errors
from aspenfs.vfs.kernel.coherence import Coherence
from aspenfs.vfs.kernel.names import Name
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.locks.journal_names import SUFFIXES, WAL_SUFFIXES, database_of
from aspenfs.vfs.tree import Caller, Tree


class Journals:
    """An OPEN carries no name. So `names` has the last journal's name under which the kernel has got an
    inode, for as long as it knows that inode.
    """

    def __init__(
        self, locate: Callable[[int], tuple[Tree, int]], table: Tables, coherence: Coherence
    ) -> None:
        self._locate = locate
        self._coherence = coherence
        self.names: dict[int, Name] = table("journals.names")

    def given(self, directory: int, name: bytes, inode: int) -> None:
        """Records that the kernel gets an inode under a name."""
        if name.endswith(SUFFIXES) and self.names.get(inode) != (directory, name):
            self.names[inode] = directory, name

    async def before_rename(self, targets: dict[Name, Name], caller: Caller | None) -> dict[int, Name]:
        """Returns the new names of the files that are about to become journals, by their tree's numbers."""
        new_names = {}
        for (directory, name), target in targets.items():
            if database_of(target[1]) and (ino := await self._find(directory, name, caller)):
                new_names[ino] = target
        return new_names

    async def locked_database(self, directory: int, name: bytes, flags: int, caller: Caller) -> int:
        """Precedes an open. Returns the tree's number of a journal's database, for `Tree.guard_journal`, or 0
        unless this host has locked one. Raises LockLost or NotSupported.
        """
        if not ((stem := database_of(name)) and (ino := await self._find(directory, stem, caller))):
            return 0
        tree = self._locate(directory)[0]
        if tree.has_lost_locks(ino):
            raise errors.LockLost("the locks on this journal's database were lost: close all its connections")
        if not tree.may_have_locks(ino):
            return 0
        writes_wal = flags & os.O_RDWR and name.endswith(WAL_SUFFIXES)
        if writes_wal and tree.has_values and not (tree.has_keys or self._coherence.alone):
            raise errors.NotSupported("SQLite's WAL mode in secrets/ needs a single node: use another mode")
        return ino

    async def _find(self, directory: int, name: bytes, caller: Caller | None) -> int:
        """Returns the tree's number for a name, or 0 if the lookup fails or its tree has no such guards."""
        tree, parent = self._locate(directory)
        if not (tree.checks_paths or tree.has_values):
            return 0
        try:
            return (await tree.lookup_by(parent, name, caller)).ino
        except errors.NotFound, errors.Stale, errors.AccessDenied:
            return 0
