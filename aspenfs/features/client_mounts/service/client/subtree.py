"""Keeps a client's mount of a subtree usable when its directory, or the exported one above, is replaced."""

import math
import os
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import Notice
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.features.client_mounts.tree.remote import RemoteExport
from aspenfs.vfs.inodes import ROOT_INODE

_AGAIN_S: Final = 1.0
_REST_S: Final = 0.1  # checks are this far apart, since each change in the mounted directory requests one


async def follow_subtree(remote: RemoteExport, subtree: str) -> None:
    """Mounts the directory that has the path now, whenever the mounted one is out of reach, unless its tree
    refuses that (`Tree.check_new_root`).
    """
    while True:
        moved = trio.Event()
        pause_s = math.inf
        began_s = trio.current_time()
        remote.moved = moved.set
        try:
            if not await _is_reachable(remote):
                remote.missing.add(subtree)
                await remote.filesystem.inodes.walk_to_root(os.fsencode(subtree))
                remote.filesystem.names.all_changed()
                remote.filesystem.coherence.inode_changed(ROOT_INODE, True)
                remote.tell_inotify(Notice.MOVED, 0)
            remote.missing.discard(subtree)
        except errors.AspenError:
            pause_s = _AGAIN_S
        with trio.move_on_after(pause_s):
            await moved.wait()
        await trio.sleep_until(began_s + _REST_S)


async def _is_reachable(remote: RemoteExport) -> bool:
    root, ino = remote.filesystem.inodes.root
    inode = next((table.by_ino.get(ino) for tree, table in remote.tables.values() if tree is root), None)
    if inode is None or inode.is_top or not root.checks_paths:
        return True
    with suppress(errors.NotFound, errors.Stale):
        return bool((await remote.link.run_call(RemoteCall("getattr", (inode,)))).attr.nlink)
    return False
