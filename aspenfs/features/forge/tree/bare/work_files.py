"""The files in which git keeps one user's work in a bare repository: the index, FETCH_HEAD, edited messages.

Each user has their own on each host, and they are not listed. A shared index would let a contributor choose
the files of another user's checkout, and git takes any file at the top for a ref of that name.

The branch is shared, though. A commit stores the whole index, so it would undo what other users, hosts,
pushes and merges have added since the index last matched the branch. `WorkFiles.check_commit` refuses that.
A work tree can be shared too, so a checkout fails if it has left deleted files there (`stale_index.py`).

HEAD is everybody's default branch. So a checkout of a tag or commit detaches it only for that user's commands
with a work tree on this host. If they did not see that, their `git reset` would move the branch. Setting
the repository's HEAD attaches everybody again (`core/refs/detached.py`).
"""

import os
import re
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.names import printable_ref
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import detached, reflog
from aspenfs.features.forge.core.refs.ancestry import check_commit, is_ancestor
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.tree.bare.local_files import ForgeHost, LocalFile, LocalFileTable, is_left
from aspenfs.features.forge.tree.bare.stale_index import CHECKOUT, MissedCheckouts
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
_DEVICE: Final = slice(28, 32)  # of an index's first file
_NAMED_MAX: Final = 20  # files in a refusal
_RECIPE: Final = "deploy with `rsync -a --delete` from branches/"


class WorkFiles:
    """The work files of one repository. The index is also saved on the host's disk: without it, the next
    checkout would leave deleted files in the work tree.
    """

    def __init__(self, forge: Forge, identity: bytes, host: ForgeHost) -> None:
        self._forge, self._id, self._host, self._clock = forge, identity, host, forge.clock
        self.table = LocalFileTable(identity, {})
        self._committers: dict[int, int] = {}  # by uid: the process that has last passed `check_commit`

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
            content = file.spool.read(0, file.size)
            with logging_refusal(caller.uid, _INDEX):
                await self._check_checkout(content, caller)
            await self._host.indexes.save(self._id, caller.uid, content, file.time_ns)
            # The former index counts too: a commit or a checkout may have moved HEAD after writing it.
            await self._note_base(caller, file, self.table.file(_path(_INDEX, caller)))
        if file.names:  # unless the repository was deleted meanwhile
            self.table.add(_path(new_name, caller), file)
            await self.remove(name, caller)

    async def _check_checkout(self, index: bytes, caller: Caller) -> None:
        """Raises NotPermitted if the checkout that has written this index has left deleted files behind."""
        host, own = self._host, (self._id, caller.uid)
        file = self.table.file(_path(_INDEX, caller))
        former = file.spool.read(0, file.size) if file else b""
        missed = MissedCheckouts(self._forge.by_id(self._id), host.git)
        files = await missed.files(index, former, host.indexes.base(*own), host.indexes.matched_ns(*own))
        if not files:
            return
        left = await host.find_checked_out(caller, files)
        if left:
            names = ", ".join(repr(os.fsdecode(one)) for one in left[:_NAMED_MAX])
            cause = f"deleted files remain, which your index on this host lacks ({len(left)}): {names}"
            raise errors.NotPermitted(f"{cause}; remove them and try again, or {_RECIPE}")
        if left is None and host.is_replicated(int.from_bytes(index[_DEVICE])):
            raise errors.NotPermitted(
                "your index on this host has missed deleted files, and the daemon cannot look for them in "
                f"your work tree: {_RECIPE}"
            )

    async def _note_base(self, caller: Caller, *indexes: LocalFile | None) -> None:
        """Records HEAD's commit if an index matches it. Git keeps the id of the root tree in the index, until
        an entry changes (gitformat-index(5), "Cache tree").
        """
        history = GitHistory(self._forge.by_id(self._id), self._host.git)
        with suppress(errors.NotFound, errors.TooLarge):
            commit = await history.commit(self.detached_head(caller) or history.ref(b"HEAD") or b"")
            tree = bytes.fromhex(commit.tree.decode())
            if any(one and one.names and tree in one.spool.read(0, one.size) for one in indexes):
                self._host.indexes.set_base(self._id, caller.uid, commit.id)

    def has_work_tree(self, caller: Caller) -> bool:
        """Whether the caller is a git that may have a work tree. A hidden one might be serving a clone."""
        callers = self._host.callers
        return bool(callers.runs(caller.pid, b"git")) and callers.names_work_tree(caller.pid) is not False

    def detached_head(self, caller: Caller) -> bytes:
        """Returns the commit that the caller sees in HEAD, or nothing if it sees the repository's HEAD."""
        commit, _, epoch = self._host.indexes.head(self._id, caller.uid).partition(b" ")
        holds = commit and int(epoch or 0) >= detached.epoch(self._forge.by_id(self._id))
        return commit if holds and self.has_work_tree(caller) else b""

    async def detach(self, commit: bytes, caller: Caller, who: Principal) -> None:
        """Sets the caller's own HEAD. The reflog tells other users and hosts which files to look for."""
        repository, indexes = self._forge.by_id(self._id), self._host.indexes
        await check_commit(repository, commit)
        change = RefChange(CHECKOUT, self.detached_head(caller) or None, commit)
        logged = reflog.record(repository, [change], who, self._clock.time_ns())
        epoch, begun = detached.begin(repository)
        await repository.store.txn([repository.still_exists()], [*logged, begun])
        await indexes.set_head(self._id, caller.uid, b"%b %d" % (commit, epoch))
        await self._note_base(caller, self.table.file(_path(_INDEX, caller)))

    async def attach(self, caller: Caller) -> None:
        if self._host.indexes.head(self._id, caller.uid):
            await self._host.indexes.set_head(self._id, caller.uid, b"")
            await self._note_base(caller, self.table.file(_path(_INDEX, caller)))

    def is_commit_message(self, file: LocalFile, caller: Caller) -> bool:
        return file is self.table.get(_path(COMMIT_MESSAGE, caller))

    async def check_commit(self, caller: Caller) -> None:
        """Raises NotPermitted if the branch has changed since the caller's index matched it, unless the
        caller has only reset it. `git commit` writes its message after it has read HEAD, and compares that
        value in the end.
        """
        if self.detached_head(caller):
            raise errors.NotPermitted("no ref would keep a commit on a detached HEAD: check out a branch")
        index, lock = (self.table.file(_path(name, caller)) for name in (_INDEX, _INDEX + b".lock"))
        if not (index or lock) or self._host.callers.runs(caller.pid, b"git") is False:
            return  # GIT_INDEX_FILE names another index, or an editor saves the message
        await self._note_base(caller, index)
        await self._check_branch(caller)
        self._committers[caller.uid] = caller.pid

    def note_changed(self, uid: int, pid: int, commit: bytes) -> None:
        """Records that a process has set a ref. The index matches a partial commit of it well enough."""
        if self._committers.get(uid) == pid:
            del self._committers[uid]
            self._host.indexes.set_base(self._id, uid, commit)

    async def _check_branch(self, caller: Caller) -> None:
        repository, base = self._forge.by_id(self._id), self._host.indexes.base(self._id, caller.uid)
        ref = symbolic_ref_chain(repository, b"HEAD")[-1]
        value = repository.refs.get(ref)
        try:
            is_reset = not value or (base and await is_ancestor(repository, value, base))
        except (errors.NotFound, errors.InvalidArgument):  # the base has been pruned
            is_reset, base = False, b""
        if not is_reset:
            raise _outdated(ref, base)
        for page in reflog.pages(repository):
            if value in (base, None):
                return
            for entry in (one for one in page if one.change.name == ref):
                is_own = (entry.uid, entry.host) == (caller.uid, self._forge.host())
                if value not in (base, None):
                    if not is_own:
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
