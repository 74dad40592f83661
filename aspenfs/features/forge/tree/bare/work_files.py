"""The files in which git keeps one user's work in a bare repository: the index, FETCH_HEAD, edited messages.

Each user has their own on each host, and they are not listed. A shared index would let a contributor choose
the files of another user's checkout, and git takes any file at the top for a ref of that name.

The branch is shared, though. A commit stores the whole index, so it would undo what other users, hosts,
pushes and merges have added since the index last matched the branch. `WorkFiles.check_commit` refuses that.

If the work tree is in the mount, two things follow a user from host to host: their HEAD (`own_head.py`), and
their index (`replicated_index.py`).
"""

import re
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.names import printable_ref
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.tree.bare.local_files import ForgeHost, LocalFile, LocalFileTable, is_left
from aspenfs.features.forge.tree.bare.own_head import OwnHeads
from aspenfs.features.forge.tree.bare.replicated_index import ReplicatedIndex
from aspenfs.features.forge.tree.nodes import logging_refusal
from aspenfs.limits import MIB
from aspenfs.vfs.tree import Caller

WORK_FILE_BYTES_MAX: Final = 128 * MIB  # an index of a million paths
WORK_FILE: Final = re.compile(
    rb"(index|next-index-\d+|[A-Z_]+_HEAD|AUTO_MERGE|MERGE_[A-Z]+|SQUASH_MSG)(\.lock)?"
    rb"|.*(_EDITMSG|EDIT_DESCRIPTION).*|sed[A-Za-z0-9]{6}"  # with the temporary files of editors
    rb"|t[A-Za-z0-9]{6}"  # `git init` tries to make a symbolic link of such a name
)
COMMIT_MESSAGE: Final = b"COMMIT_EDITMSG"
_INDEX: Final = b"index"


class WorkFiles:
    """The work files of one repository.

    The index is also saved on the host's disk. Without it, the next checkout would leave deleted files in the
    work tree.
    """

    def __init__(self, forge: Forge, identity: bytes, host: ForgeHost) -> None:
        self._forge = forge
        self._id = identity
        self._host = host
        self._clock = forge.clock
        self.table = LocalFileTable(identity, {})
        self.heads = OwnHeads(forge, identity, host)
        self._committers: dict[int, int] = {}  # by uid: the process that has last passed `check_commit`

    async def find(self, name: bytes, caller: Caller) -> LocalFile:
        if name == _INDEX:
            with logging_refusal(caller.uid, _INDEX):
                await self._load_index(caller)
                await self._follow_other_hosts(caller)
        file = self.table.file(_path(name, caller))
        if file is None or (name.endswith(b".lock") and is_left(file, self._host.callers)):
            raise errors.NotFound(name)
        return file

    async def _load_index(self, caller: Caller) -> None:
        if self._index(caller) is None:
            saved = await self._host.indexes.load(self._id, caller.uid)
            if saved is not None and self._index(caller) is None:
                self._set_index(caller, *saved)

    async def _follow_other_hosts(self, caller: Caller) -> None:
        """Replaces an outdated index. Git has looked up HEAD before, which has waited for a barrier."""
        own_index = self._index(caller)
        newer = await self._replicated(caller).replacement(own_index)
        if newer is not None and self._index(caller) is own_index:  # else another git was faster
            self._set_index(caller, *newer)
            self._host.indexes.set_base(self._id, caller.uid, b"")

    def _index(self, caller: Caller) -> LocalFile | None:
        return self.table.file(_path(_INDEX, caller))

    def _set_index(self, caller: Caller, content: bytes, time_ns: int) -> None:
        index = self._new(caller, time_ns)
        index.spool.write(0, content)
        self.table.add(_path(_INDEX, caller), index)

    def _replicated(self, caller: Caller) -> ReplicatedIndex:
        return ReplicatedIndex(self._forge.by_id(self._id), caller, self._host)

    def _new(self, caller: Caller, time_ns: int) -> LocalFile:
        owner = caller.uid, caller.gid, caller.pid
        return LocalFile(self._host.spool(), 0o600, *owner, time_ns, WORK_FILE_BYTES_MAX)

    def create(self, name: bytes, caller: Caller) -> LocalFile:
        """Makes a file that `find` has just missed, while the kernel holds the directory's lock."""
        self.table.check_room(caller.uid)
        file = self._new(caller, self._clock.time_ns())
        self.table.add(_path(name, caller), file)
        return file

    async def remove(self, name: bytes, caller: Caller) -> None:
        if name == _INDEX:
            await self._replicated(caller).remove()
            await self._host.indexes.remove(self._id, caller.uid)
        self.table.drop(_path(name, caller))

    async def rename(self, name: bytes, new_name: bytes, caller: Caller) -> None:
        file = await self.find(name, caller)
        if new_name == _INDEX:
            content = file.spool.read(0, file.size)
            with logging_refusal(caller.uid, _INDEX):
                async with self.heads.moving_with_index(caller.uid):
                    await self._replicated(caller).publish(file, self._index(caller))
            await self._host.indexes.save(self._id, caller.uid, content, file.time_ns)
            # The former index counts too: a commit or a checkout may have moved HEAD after writing it.
            await self._note_base(caller, file, self._index(caller))
        if file.names:  # unless the repository was deleted meanwhile
            self.table.add(_path(new_name, caller), file)
            await self.remove(name, caller)

    async def _note_base(self, caller: Caller, *indexes: LocalFile | None) -> None:
        """Records HEAD's commit as the base, if one of these indexes matches it.

        Git keeps the id of the root tree in the index, until an entry changes (gitformat-index(5), "Cache
        tree").
        """
        history = GitHistory(self._forge.by_id(self._id), self._host.git)
        with suppress(errors.NotFound, errors.TooLarge):
            head = await self._head(caller)
            commit = await history.commit(head if OBJECT_ID.fullmatch(head) else history.ref(head) or b"")
            tree = bytes.fromhex(commit.tree.decode())
            if any(index and index.names and tree in index.spool.read(0, index.size) for index in indexes):
                self._host.indexes.set_base(self._id, caller.uid, commit.id)

    async def note_head(self, caller: Caller) -> None:
        """Records the base of the caller's index after a change of HEAD, which a checkout writes last."""
        if index := self._index(caller):
            await self._note_base(caller, index)

    async def _head(self, caller: Caller) -> bytes:
        """Returns the name of the ref that the caller is on, or the commit's id if its HEAD is detached."""
        own_head = await self.heads.read(caller)
        return own_head.removeprefix(SYMBOLIC) or b"HEAD"

    def is_commit_message(self, file: LocalFile, caller: Caller) -> bool:
        return file is self.table.get(_path(COMMIT_MESSAGE, caller))

    async def check_commit(self, caller: Caller) -> None:
        """Raises NotPermitted if the branch has changed since the caller's index matched it.

        A reset by the caller is allowed. `git commit` writes its message after it has read HEAD, and compares
        that value in the end, so no change can come after this check.
        """
        head = await self._head(caller)
        if OBJECT_ID.fullmatch(head):
            raise errors.NotPermitted("cannot commit on a detached HEAD: check out a branch")
        index = self._index(caller)
        lock = self.table.file(_path(_INDEX + b".lock", caller))
        if not (index or lock) or self._host.callers.runs(caller.pid, b"git") is False:
            return  # GIT_INDEX_FILE names another index, or an editor saves the message
        await self._note_base(caller, index)
        await self._check_branch(head, caller)
        self._committers[caller.uid] = caller.pid

    def note_changed(self, uid: int, pid: int, commit: bytes) -> None:
        """Records that a process has set a ref. The index matches a partial commit of it well enough."""
        if self._committers.get(uid) == pid:
            del self._committers[uid]
            self._host.indexes.set_base(self._id, uid, commit)

    async def _check_branch(self, head: bytes, caller: Caller) -> None:
        """Raises NotPermitted unless the branch is at the index's base, or its user has reset it."""
        repository = self._forge.by_id(self._id)
        base = self._host.indexes.base(self._id, caller.uid)
        ref = symbolic_ref_chain(repository, head)[-1]
        value = repository.refs.get(ref)
        try:
            is_reset = not value or (base and await is_ancestor(repository, value, base))
        except errors.NotFound, errors.InvalidArgument:  # the base has been pruned
            is_reset = False
            base = b""
        if not is_reset:
            raise _outdated(ref, base)
        # Going back through the reflog to the base, each move must be this user's on this host.
        for page in reflog.pages(repository):
            if value in (base, None):
                return
            for entry in page:
                if entry.change.name != ref or value in (base, None):
                    continue
                if (entry.uid, entry.host) != (caller.uid, self._forge.host()):
                    raise _outdated(ref, base)
                value = entry.change.old
            await repository.chunks.yield_to_loop()
        if value not in (base, None):
            raise _outdated(ref, base)


def _outdated(ref: bytes, base: bytes) -> errors.NotPermitted:
    update = f"`git read-tree -m -u {base.decode()} HEAD` to update your work tree, then " if base else ""
    advice = f"{update}`git read-tree HEAD`, and add your changes again{'' if base else ', by name'}"
    change = "has changed" if base else "may have changed"
    return errors.NotPermitted(
        f"{printable_ref(ref)} {change} without your index, and this commit would undo that: run {advice}"
    )


def _path(name: bytes, caller: Caller) -> bytes:
    return b"%d/%b" % (caller.uid, name)
