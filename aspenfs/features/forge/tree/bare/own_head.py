"""Decides which processes read and write a user's own HEAD, and which the repository's default branch.

Git keeps both in the one file HEAD. A checkout sets only the user's own, which all their git commands then
see, on every host. Clones and other programs see the default branch, and setting that ends all own HEADs.
"""

from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.names import OBJECT_ID
from aspenfs.features.forge.core.refs import checkouts, host_heads
from aspenfs.features.forge.core.refs.ancestry import check_commit
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.tree.bare.local_files import ForgeHost
from aspenfs.vfs.tree import Caller

# Subcommands of git. `git daemon` and `git http-backend` run the serving ones under the name git.
_SERVING: Final = (b"upload-pack", b"receive-pack", b"upload-archive--writer")
_SETTING_DEFAULT: Final = (b"symbolic-ref", b"init", b"clone")


class OwnHeads:
    """The own HEADs of one repository. A value is that of a ref: a commit's id, or `ref: ` and a name."""

    def __init__(self, forge: Forge, identity: bytes, host: ForgeHost) -> None:
        self._forge = forge
        self._id = identity
        self._host = host

    @property
    def _repository(self) -> Repository:
        return self._forge.by_id(self._id)

    async def seen_by(self, caller: Caller) -> bytes:
        """Returns what the caller reads in HEAD, or nothing if that is the default branch."""
        repository = self._repository
        value = self._stored(caller.uid)
        if not value or not self._is_git(caller) or self._host.callers.git_command(caller.pid) in _SERVING:
            return b""
        is_pruned = OBJECT_ID.fullmatch(value) and not await repository.find(bytes.fromhex(value.decode()))
        if is_pruned:
            # Git would fail even to push. HEAD stays detached, or the next reset would move a branch.
            return repository.refs.get(symbolic_ref_chain(repository, b"HEAD")[-1]) or b""
        return value

    async def try_set(self, caller: Caller, value: bytes) -> bool:
        """Sets the user's own HEAD to what the caller has written, or returns False if that is for the
        repository's. Raises InvalidArgument unless it names a ref or a stored commit.
        """
        repository = self._repository
        if not self._means_own(caller):
            return False
        await _check_value(repository, value)
        if value != repository.refs.get(b"HEAD"):
            await checkouts.try_to_replicate(repository)
        if checkouts.are_replicated(repository):
            await checkouts.set_head(repository, caller.uid, value)
        elif value.startswith(SYMBOLIC):
            return False  # older members can follow only the default branch
        else:
            await self._host.indexes.set_head(self._id, caller.uid, await host_heads.begin(repository, value))
        return True

    def _means_own(self, caller: Caller) -> bool:
        callers = self._host.callers
        if not self._is_git(caller):
            return False
        command = callers.git_command(caller.pid)
        if command in _SETTING_DEFAULT:
            return False
        if self._stored(caller.uid):
            return True  # git changes the HEAD that it has read, as in `reset --soft` without a work tree
        renames_default_branch = command == b"branch"
        return not renames_default_branch and callers.names_work_tree(caller.pid) is not False

    async def attach(self, uid: int, default: bytes) -> None:
        """Returns one user to the default branch, for which they need no right to set that."""
        if checkouts.head(self._repository, uid):
            await checkouts.set_head(self._repository, uid, default)
        await self._host.indexes.set_head(self._id, uid, b"")

    def _stored(self, uid: int) -> bytes:
        """Returns a user's own HEAD if it differs from the repository's, and otherwise nothing."""
        repository = self._repository
        value = checkouts.head(repository, uid)
        if not value:
            value = host_heads.commit_in(repository, self._host.indexes.head(self._id, uid))
        return b"" if value == repository.refs.get(b"HEAD") else value

    def _is_git(self, caller: Caller) -> bool:
        """Whether the caller is known to be git. A hidden process might be serving a clone."""
        return bool(self._host.callers.runs(caller.pid, b"git"))


async def _check_value(repository: Repository, value: bytes) -> None:
    if value.startswith(SYMBOLIC + b"refs/"):
        return
    if not OBJECT_ID.fullmatch(value) or not await repository.find(bytes.fromhex(value.decode())):
        raise errors.InvalidArgument("HEAD must name a ref below refs/, or a stored commit")
    await check_commit(repository, value)
