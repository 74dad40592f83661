"""Decides which processes read and write a user's own HEAD, and which the repository's default branch.

Git keeps both in the one file HEAD. A checkout sets only the user's own, which all their git commands then
see. Clones and other programs see the default branch, and setting that ends all own HEADs.

Git compares HEAD with the index, so both are kept in one place: in rows for a work tree in the mount
(`core/refs/checkouts.py`), and in the host's files for one on its own disk (`core/refs/host_heads.py`).
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.refs import checkouts, host_heads, reflog
from aspenfs.features.forge.core.refs.ancestry import check_commit
from aspenfs.features.forge.core.refs.host_heads import OwnHead
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.tree.bare.local_files import ForgeHost
from aspenfs.vfs.tree import Caller

# Subcommands of git. `git daemon` and `git http-backend` run the serving ones under the name git.
_SERVING: Final = (b"upload-pack", b"receive-pack", b"upload-archive--writer")
_SETTING_DEFAULT: Final = (b"symbolic-ref", b"init", b"clone")
_DEPLOYING: Final = (b"checkout", b"reset", b"read-tree")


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
        head = self._stored(caller.uid)
        if self._is_default(head) or not self._is_git(caller):
            return b""
        command = self._host.callers.git_command(caller.pid)
        if command in _SERVING:
            return b""
        if head.value.startswith(SYMBOLIC):
            # `git branch -m` deletes the old name first, and then moves a HEAD that still has that name.
            if command != b"branch" and await _is_deleted(repository, head):
                return await _in_place_of_deleted(repository, head, command)
            return head.value
        is_pruned = not await _is_stored(repository, head.value)
        if is_pruned:
            # Git would fail even to push. HEAD stays detached, or the next reset would move a branch.
            return _default_commit(repository) or b""
        return head.value

    async def try_set(self, caller: Caller, value: bytes) -> bool:
        """Sets the user's own HEAD to what the caller has written.

        Returns False if the write is meant for the repository's HEAD. Raises InvalidArgument unless it names
        a ref or a stored commit.
        """
        repository = self._repository
        if not self._means_own(caller):
            return False
        await _check_value(repository, value)
        if value != repository.refs.get(b"HEAD"):
            await checkouts.try_to_replicate(repository)
        if checkouts.are_replicated(repository):
            head = await self._new_head(caller, value)
            if self._works_on_disk(caller):
                await self._set_on_disk(caller.uid, head)
            else:
                await checkouts.set_head(repository, caller.uid, *head)
        elif value.startswith(SYMBOLIC):
            return False  # older members can follow only the default branch
        else:
            await self._host.indexes.set_head(self._id, caller.uid, await host_heads.begin(repository, value))
        return True

    async def _new_head(self, caller: Caller, value: bytes) -> OwnHead:
        """Returns the HEAD for a value that the caller has written. It notes if its branch is a new one."""
        repository = self._repository
        branch = _branch_of(repository, value)
        if not value.startswith(SYMBOLIC) or repository.refs.get(branch):
            return OwnHead(value)
        count = reflog.change_count(repository)
        # Somebody may have deleted the branch while git was checking it out.
        has_existed = bool(await reflog.read(repository, [branch], 1))
        if has_existed and not self._host.callers.has_option(caller.pid, b"--orphan"):
            return OwnHead(value)
        return OwnHead(value, count)

    def _means_own(self, caller: Caller) -> bool:
        """Whether a write of HEAD by the caller is meant for its user's own HEAD."""
        callers = self._host.callers
        if not self._is_git(caller):
            return False
        command = callers.git_command(caller.pid)
        if command in _SETTING_DEFAULT:
            return False
        if not self._is_default(self._stored(caller.uid)):
            return True  # git changes the HEAD that it has read, as in `reset --soft` without a work tree
        renames_default_branch = command == b"branch"
        return not renames_default_branch and callers.names_work_tree(caller.pid) is not False

    async def attach(self, uid: int, default: bytes) -> None:
        """Returns one user to the default branch, for which they need no right to set that."""
        if self._disk_head(uid) is not None:
            await self._set_on_disk(uid, OwnHead())
            return
        if checkouts.head(self._repository, uid):
            await checkouts.set_head(self._repository, uid, default)
        await self._host.indexes.set_head(self._id, uid, b"")

    @asynccontextmanager
    async def following_index(self, uid: int) -> AsyncIterator[None]:
        """Moves a user's HEAD between rows and the disk, if the block changes where their index is kept.

        That cannot wait for `try_set`, since git does not write a HEAD that has the wanted commit already.
        """
        head = self._stored(uid)
        was_on_disk = self._disk_head(uid) is not None
        yield
        if not checkouts.are_replicated(self._repository):
            return
        is_in_mount = self._host.indexes.is_in_mount(self._id, uid)
        if is_in_mount is False and not was_on_disk:
            await self._set_on_disk(uid, head)
        elif is_in_mount and was_on_disk:
            await checkouts.set_head(self._repository, uid, *head)
            await self._host.indexes.set_head(self._id, uid, b"")

    def _stored(self, uid: int) -> OwnHead:
        """Returns a user's HEAD on this host.

        Release 0.7.0 wrote the row for a work tree on a disk too, and left the older file of 0.6.0 in place.
        """
        repository = self._repository
        head = self._disk_head(uid) or checkouts.own_head(repository, uid)
        return head or OwnHead(host_heads.commit_in(repository, self._host.indexes.head(self._id, uid)))

    def _is_default(self, head: OwnHead) -> bool:
        return head.value in (b"", self._repository.refs.get(b"HEAD"))

    def _disk_head(self, uid: int) -> OwnHead | None:
        head = host_heads.disk_head_in(self._repository, self._host.indexes.head(self._id, uid))
        return None if head is None or self._has_replicated_index(uid) else head

    async def _set_on_disk(self, uid: int, head: OwnHead) -> None:
        if head != self._disk_head(uid):
            file = await host_heads.begin_on_disk(self._repository, head)
            await self._host.indexes.set_head(self._id, uid, file)

    def _has_replicated_index(self, uid: int) -> bool:
        """Whether the user's index on this host is the replicated one, or will be when git looks for it."""
        is_in_mount = self._host.indexes.is_in_mount(self._id, uid)
        if is_in_mount is None:
            return checkouts.checked_out(self._repository, uid) is not None
        return is_in_mount

    def _works_on_disk(self, caller: Caller) -> bool:
        if self._has_replicated_index(caller.uid):
            return False
        has_index_on_disk = self._host.indexes.is_in_mount(self._id, caller.uid) is False
        if has_index_on_disk or self._disk_head(caller.uid) is not None:
            return True
        # The index is empty, or GIT_INDEX_FILE names another. Git runs in its work tree, if it has one.
        callers = self._host.callers
        device = callers.working_device(caller.pid) if callers.names_work_tree(caller.pid) else None
        return device is not None and not self._host.is_replicated(device)

    def _is_git(self, caller: Caller) -> bool:
        """Whether the caller is known to be git. A hidden process might be serving a clone."""
        return bool(self._host.callers.runs(caller.pid, b"git"))


def _branch_of(repository: Repository, value: bytes) -> bytes:
    return symbolic_ref_chain(repository, value.removeprefix(SYMBOLIC))[-1]


def _default_commit(repository: Repository) -> bytes | None:
    return repository.refs.get(_branch_of(repository, b"HEAD"))


async def _is_deleted(repository: Repository, head: OwnHead) -> bool:
    """Whether the branch of a HEAD is missing, and is not known to be waiting for its first commit."""
    branch = _branch_of(repository, head.value)
    if repository.refs.get(branch):
        return False
    return head.unborn_at is None or not await reflog.is_unchanged_since(repository, branch, head.unborn_at)


async def _in_place_of_deleted(repository: Repository, head: OwnHead, command: bytes | None) -> bytes:
    """Returns a detached HEAD. Git would take the deleted branch for a new one, and reset to no files."""
    for entry in await reflog.read(repository, [_branch_of(repository, head.value)], 1):
        _, old, new = entry.change
        if old and new is None and await _is_stored(repository, old):
            return old
    # The last commit is unknown or pruned. Any other would change the files, so a deploy must name one.
    no_commit = b"f" * repository.object_format.digits  # an id that names no object
    if command in _DEPLOYING:
        return no_commit
    return _default_commit(repository) or no_commit


async def _is_stored(repository: Repository, value: bytes) -> bool:
    return bool(OBJECT_ID.fullmatch(value) and await repository.find(bytes.fromhex(value.decode())))


async def _check_value(repository: Repository, value: bytes) -> None:
    if value.startswith(SYMBOLIC + b"refs/"):
        return
    if not await _is_stored(repository, value):
        raise errors.InvalidArgument("HEAD must name a ref below refs/, or a stored commit")
    await check_commit(repository, value)
