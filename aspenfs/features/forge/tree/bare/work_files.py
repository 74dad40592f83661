"""The files in which git keeps one user's work in a bare repository: the index, FETCH_HEAD, edited messages.

Each user has their own on each host, and they are not listed. A shared index would let a contributor choose
the files of another user's checkout, and git takes any file at the top for a ref of that name.
"""

import re
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.tree.bare.local_files import ForgeHost, LocalFile, LocalFileTable, is_left
from aspenfs.limits import MIB
from aspenfs.seams import Clock
from aspenfs.vfs.tree import Caller

WORK_FILE_BYTES_MAX: Final = 128 * MIB  # an index of a million paths
WORK_FILE: Final = re.compile(
    rb"(index|next-index-\d+|[A-Z_]+_HEAD|AUTO_MERGE|MERGE_[A-Z]+|SQUASH_MSG)(\.lock)?"
    rb"|.*(_EDITMSG|EDIT_DESCRIPTION).*|sed[A-Za-z0-9]{6}"  # with the temporary files of editors
    rb"|t[A-Za-z0-9]{6}"  # `git init` tries to make a symbolic link of such a name
)
_INDEX: Final = b"index"


class WorkFiles:
    """The work files of one repository. The index is also saved on the host's disk: without it, the next
    checkout would leave deleted files in the work tree.
    """

    def __init__(self, identity: bytes, host: ForgeHost, clock: Clock) -> None:
        self._id, self._host, self._clock = identity, host, clock
        self.table = LocalFileTable(identity, {})

    async def find(self, name: bytes, caller: Caller) -> LocalFile:
        path = _path(name, caller)
        if name == _INDEX and self.table.get(path) is None:
            saved = await self._host.indexes.load(self._id, caller.uid)
            if saved is not None and self.table.get(path) is None:
                index = self._new(caller, saved[1])
                index.spool.write(0, saved[0])
                self.table.add(path, index)
        file = self.table.file(path)
        if file is None or (name.endswith(b".lock") and is_left(file, self._host.callers)):
            raise errors.NotFound(name)
        return file

    def _new(self, caller: Caller, time_ns: int) -> LocalFile:
        owner = caller.uid, caller.gid, caller.pid
        return LocalFile(self._host.spool(), 0o600, *owner, time_ns, WORK_FILE_BYTES_MAX)

    def create(self, name: bytes, caller: Caller) -> LocalFile:
        """Makes a file that `find` has just missed, while the kernel holds the directory's lock."""
        self.table.check_room(caller.uid)
        self.table.add(_path(name, caller), file := self._new(caller, self._clock.time_ns()))
        return file

    async def remove(self, name: bytes, caller: Caller) -> None:
        if name == _INDEX:
            await self._host.indexes.remove(self._id, caller.uid)
        self.table.drop(_path(name, caller))

    async def rename(self, name: bytes, new_name: bytes, caller: Caller) -> None:
        file = await self.find(name, caller)
        if new_name == _INDEX:
            await self._host.indexes.save(self._id, caller.uid, file.spool.read(0, file.size), file.time_ns)
        if file.names:  # unless the repository was deleted meanwhile
            self.table.add(_path(new_name, caller), file)
            await self.remove(name, caller)


def _path(name: bytes, caller: Caller) -> bytes:
    return b"%d/%b" % (caller.uid, name)
