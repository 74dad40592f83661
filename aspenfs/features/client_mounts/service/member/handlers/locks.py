"""The calls on locks, which the member holds for its client, and which must outlast that member.

For example, `lock` stores a lock with the tag of the client's mount. After a failover, `reclaim` finds it by
that tag and moves it to the new member.
"""

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import KV, SECRETS, SNAPSHOTS
from aspenfs.features.client_mounts.core.protocol import WireLock
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.handlers import opens
from aspenfs.features.client_mounts.service.member.session import Opened
from aspenfs.features.secrets.api import DraftCopy, SecretsTree
from aspenfs.file_locks.parking import with_tag
from aspenfs.vfs.kernel.coherence import retry_refusal
from aspenfs.vfs.locks.table import END_MAX, Lock, with_lock, without_range
from aspenfs.vfs.tree import Tree

log = logging.getLogger(__name__)


def _lock(call: ClientCall, handle: int, fields: WireLock) -> tuple[Opened, Tree, Lock]:
    """Checks a client's lock. Returns its file and tree, and the lock with this member's ids and the tag."""
    opened = call.file(handle)
    owner, is_flock, is_exclusive, start, end, _ = fields
    if start > end or (is_flock and (start, end) != (0, END_MAX)):
        raise errors.InvalidArgument("invalid lock range")
    owner = call.session.owner_of(owner)
    local_handle = opened.target.handle
    lock = Lock(0, owner, is_flock, is_exclusive, start, end, local_handle, 0, 0)
    return opened, call.session.scopes[opened.path.tree].tree, with_tag(lock, call.session.tag)


async def lock(call: ClientCall, handle: int, fields: WireLock, waits: bool = False) -> None:
    opened, tree, lock = _lock(call, handle, fields)
    _check_kind(opened, lock)
    call.session.check_lock_room()
    await retry_refusal(call.coherence, partial(tree.lock, opened.ino, lock, waits=waits))
    if opened.is_released:  # the client has closed it while the call waited
        raise errors.BadHandle("the file was closed")
    call.session.note_locks(opened, partial(with_lock, wanted=lock))
    opened.target.lock_granted()
    opened.pid = WireLock(*fields).pid


async def wait_for_lock(call: ClientCall, handle: int, fields: WireLock) -> None:
    await lock(call, handle, fields, waits=True)


async def unlock(call: ClientCall, handle: int, fields: WireLock) -> None:
    opened, tree, lock = _lock(call, handle, fields)
    rest = partial(without_range, owner=lock, start=lock.start, end=lock.end)
    call.session.note_locks(opened, rest, may_grow=False)
    await tree.unlock(opened.ino, lock)


async def test_lock(call: ClientCall, handle: int, fields: WireLock) -> tuple[bool, int, int, int] | None:
    """Returns a conflicting lock: whether it is exclusive, its range, and its pid on this client."""
    opened, tree, lock = _lock(call, handle, fields)
    await call.coherence.barrier()
    if (blocker := await tree.test_lock(opened.ino, lock)) is None:
        return None
    is_here = blocker.host == call.member.files.tree.store.node_id
    files = call.session.handles.values() if is_here else ()
    pids = (file.pid for file in files if file.target.handle == blocker.handle)
    return blocker.is_exclusive, blocker.start, blocker.end, next(pids, 0)


async def close_locks(call: ClientCall, handle: int, owner: int) -> None:
    """Releases the fcntl(2) locks of a process that closes a descriptor."""
    opened = call.file(handle)
    owner = call.session.owner_of(owner)
    # This lock only names the owner whose fcntl(2) locks go.
    call.session.note_locks(opened, partial(without_range, owner=Lock(0, owner, False, False, 0, 0, 0, 0, 0)))
    tree = call.session.scopes[opened.path.tree].tree
    if (released := tree.release_locks(opened.ino, owner=owner)) is not None:
        await released.wait()


async def renew(call: ClientCall, handle: int) -> DraftCopy | None:
    """Switches an open secret to its newest version, and returns its draft if it has one."""
    opened = call.file(handle)
    await call.session.scopes[opened.path.tree].tree.renew(opened.ino, opened.target)
    return opens.draft_of(call, opened.target)


async def lock_sharers(call: ClientCall, handles: Sequence[int]) -> list[list[int]]:
    """Groups open secrets by their lock, which a secret shares with its fields and with the files that it
    has replaced. A reclaim must name all of them. Other handles are left out.
    """
    groups = dict[int, list[int]]()
    tree = call.session.scopes[SECRETS].tree
    assert isinstance(tree, SecretsTree)
    for handle in handles:
        if (opened := call.session.handles.get(handle)) is not None and opened.path.tree == SECRETS:
            with suppress(errors.NotFound):  # its engine is gone
                groups.setdefault(await tree.lock_number(opened.ino), []).append(handle)
    return list(groups.values())


async def reclaim(
    call: ClientCall, handle: int, choices: Sequence[Sequence[tuple[int, WireLock]]]
) -> int | None:
    """Moves a client's locks on one file to this member, after a failover.

    Each of `choices` is a set of locks that the client may hold. Returns the index of the first set that it
    still has on any member, or None if it has lost them.

    The client's claim proves nothing: only locks with the session's tag or its own handles can be moved.

    1. Check each claimed lock like a new request. Its handle must be one of this file, or of a secret that
       shares this file's lock.
    2. Find the number under which the tree stores the file's locks, and move them to this member.
    3. Record them for each inode, since they count against the session's limit.
    """
    # The empty lock serves only to run the checks of `_lock`, and to find the file and its tree.
    session = call.session
    file, tree, _ = _lock(call, handle, WireLock(0, False, False, 0, 0, 0))
    if not session.tag:
        raise errors.NoLocks("the session was not opened with recovery support")
    sharers = list[int]()
    if isinstance(tree, SecretsTree):
        named = [handle, *{sharer for choice in choices for sharer, _ in choice}]
        sharers = next((group for group in await lock_sharers(call, named) if handle in group), [])

    def checked(handle: int, fields: WireLock) -> Lock:
        opened, _, lock = _lock(call, handle, fields)
        if opened.number != file.number and handle not in sharers:
            raise errors.BadHandle("the handle belongs to another file")
        _check_kind(opened, lock)
        opened.pid = WireLock(*fields).pid
        return lock

    tables = [tuple(checked(*claim) for claim in choice) for choice in choices]
    session.check_lock_room()
    number = file.ino
    if isinstance(tree, SecretsTree):
        number = await tree.lock_number(file.ino)
        for opened in map(call.file, sharers):
            await tree.reclaim_locks(opened.ino, opened.target.handle)
    elif file.path.tree == KV:
        number = call.member.kv.tree.identify(file.ino)
    elif file.path.tree == SNAPSHOTS:
        return 0  # a snapshot never changes
    chosen = await call.member.files.tree.locks.reclaim(number, session.tag, tables)
    held = () if chosen is None else tables[chosen]
    inodes = {sharer.target.handle: sharer.number for sharer in map(call.file, sharers)}
    for opened in (file, *map(call.file, sharers)):
        file_locks = tuple(lock for lock in held if inodes.get(lock.handle, file.number) == opened.number)
        session.note_locks(opened, partial(_replaced_by, file_locks))
    return chosen


def _replaced_by(new: tuple[Lock, ...], former: tuple[Lock, ...]) -> tuple[Lock, ...]:
    return new


async def reclaimed(call: ClientCall) -> None:
    """Ends the reclaims of a recovery: drops the client's locks that it has not claimed."""
    if call.session.tag:
        await call.member.files.tree.locks.drop_unclaimed(call.session.tag, trio.lowlevel.checkpoint)


def _check_kind(opened: Opened, lock: Lock) -> None:
    """Raises BadHandle as fcntl(2) does: an exclusive lock needs a writer, and a shared one a reader."""
    wrong_mode = os.O_RDONLY if lock.is_exclusive else os.O_WRONLY
    if not lock.is_flock and opened.flags & os.O_ACCMODE == wrong_mode:
        raise errors.BadHandle("the file is not open for this kind of lock")
