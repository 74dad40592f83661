"""Keeps a member's mount of a subtree usable when its directory is removed and made again."""

import logging
import os
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.host.loop import recurring
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.tree import Invalidation

log = logging.getLogger(__name__)

_CHECK_S: Final = 1.0
_NAMES_A_TURN: Final = 256


async def replace_removed_root(filesystem: FileSystem, subtree: str) -> None:
    """Whenever the mounted directory is removed, shows the one that then has its path, unless its tree
    refuses that (`Tree.check_new_root`). Runs for ever.
    """
    inodes = filesystem.inodes
    is_missing = False
    is_refused = False

    async def check() -> None:
        nonlocal is_missing, is_refused
        tree, ino = inodes.root
        with suppress(errors.NotFound, errors.Stale):
            if ino == tree.root or not tree.checks_paths or (await tree.getattr(ino)).nlink:
                is_missing = False
                return
        try:
            await inodes.walk_to_root(os.fsencode(subtree))
        except (errors.NotFound, errors.NotADirectory) as error:
            if not is_missing:
                log.info("%s; the mount shows it once it is made again", error)
            is_missing = True
        except errors.Stale:
            if not is_refused:
                log.info("the mounted folder may have been renamed; mount %s again for the new one", subtree)
            is_refused = True
        else:
            await _invalidate_root(filesystem)

    await recurring.MOUNT.repeat(_CHECK_S, check)


async def _invalidate_root(filesystem: FileSystem) -> None:
    """Drops the root's attributes and listing, and its names, which the kernel may have cached as absent."""
    tree, ino = filesystem.inodes.root
    cursor = None
    filesystem.changes.invalidate(tree, Invalidation(ino, True))
    with suppress(errors.NotFound, errors.Stale):  # it is removed again
        await tree.prepare_listing(ino)
        while True:
            names, cursor = tree.list_names(ino, cursor, _NAMES_A_TURN)
            for name in names:
                filesystem.changes.invalidate(tree, Invalidation(parent=ino, name=name))
            if cursor is None:
                return
            await trio.lowlevel.checkpoint()
