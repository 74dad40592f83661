"""Finds the inode numbers of locked keys, for `cluster/locks`. A lock has only the number of its key."""

from collections.abc import Mapping, Set
from typing import Final

import trio

from aspenfs.features.kv.tree import locks
from aspenfs.features.kv.tree.inodes import FileInode, number_of
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import prefix_end
from aspenfs.vfs.inodes import INO_BITS

_KEYS_A_STEP: Final = 64


async def inode_numbers(space: KeySpace, locked: Set[int]) -> Mapping[int, int]:
    """Returns the number that `ls -i` shows for each of the `locked` files that is a key."""
    if not (wanted := {number for number in locked if number >> INO_BITS == locks.KEYS >> INO_BITS}):
        return {}
    files = (inode for inode in space.inodes.by_ino.values() if isinstance(inode, FileInode))
    inos = {file.locked_as: file.ino for file in files if file.locked_as in wanted}
    start = KEYS
    while len(inos) < len(wanted) and (
        page := space.store.range(start, prefix_end(KEYS), limit=_KEYS_A_STEP, keys_only=True)
    ):
        for key, record in page:
            if (number := locks.lock_number(record)) in wanted:
                known = space.inodes.files.get(key)
                inos[number] = number_of(key, record) if known is None else known.ino
        start = page[-1][0] + b"\0"
        await trio.lowlevel.checkpoint()
    return {number: space.mount.inode_of(ino) for number, ino in inos.items()}
