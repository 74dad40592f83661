"""Makes a client's change visible and durable before its answer, since the client outlives this member.

For example, `unlink` drops the name from the member's kernel and from its other clients. It then waits for
the commit, even on a lone member, whose own programs would not wait.
"""

import os
from collections.abc import Awaitable, Callable
from functools import partial

from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.export import FILES, KV, SECRETS
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.session import Opened
from aspenfs.features.files.api import quota_room
from aspenfs.vfs.kernel.coherence import retry_refusal
from aspenfs.vfs.tree import Invalidation


async def change_names[T](
    call: ClientCall, operation: Callable[[], Awaitable[T]], *names: tuple[Known, bytes]
) -> T:
    """Runs a change of these names, and announces it."""
    first_parent, _ = names[0]
    tree = first_parent.scope.tree
    changed = [(parent.ino, name) for parent, name in names]
    change = partial(call.filesystem.changes.change_names, tree, changed, operation, call.cache)
    return await retry_refusal(call.coherence, change)


def announce(call: ClientCall, tree: int, ino: int, *, data: bool, permissions: bool = False) -> None:
    """Tells the member's kernel and its other clients that an inode has changed, except in secrets/."""
    if tree != SECRETS:
        invalidation = Invalidation(ino, data, permissions=permissions)
        call.filesystem.changes.announce(call.session.scopes[tree].tree, invalidation, call.cache)
    if tree == KV:
        call.cache.weigh(KV << protocol.TREE_SHIFT | ino)


def report_quota_room(call: ClientCall, handle: int, opened: Opened) -> None:
    """Notifies the client, ahead of the answer, of the room in the quota of a file that it may write."""
    if opened.flags & os.O_ACCMODE and (room_bytes := quota_room(opened.target)) is not None:
        call.cache.notify((protocol.Notice.QUOTA_ROOM, 0, handle, room_bytes))


async def commit(call: ClientCall) -> None:
    """Waits for the commit that a lone member, or one with `nowsync`, has not waited for. A client's
    programs outlive their member, and are not told of its later losses.
    """
    files = call.member.files.tree
    await _hold_alone(call)
    if files.volume.delegations.nowsync or files.store.alone:
        await files.gate.sync()


async def commit_alone(call: ClientCall) -> None:
    """Waits for the disk of a lone member, after a change that a cluster would have committed by now."""
    if (store := call.member.files.tree.store).alone:
        await _hold_alone(call)
        await store.committed()


async def _hold_alone(call: ClientCall) -> None:
    """Holds the open files without a name now, since a lone member deletes orphans at its start."""
    if call.member.files.tree.store.alone:
        await call.cache.keep_unnamed(keys=False)


async def commit_file(call: ClientCall, opened: Opened) -> None:
    """Waits for the commit of a change of a file's bytes that its client cannot replay."""
    if call.session.slots is not None and opened.path.tree == FILES:
        await call.member.files.tree.volume.delegations.wait_committed(opened.ino)
        await commit_alone(call)


async def check_store(call: ClientCall, tree: int, flags: int = os.O_TRUNC) -> None:
    """Raises NoQuorum or NoSpace before a draft is begun or written, since shells ignore close(2)."""
    if tree in (KV, SECRETS) and flags & os.O_TRUNC:
        await call.filesystem.values.shared.check_store()
