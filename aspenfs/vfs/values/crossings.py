"""Refuses the renames between trees or engines that mv(1) would turn into a loss or a leak.

Such a rename normally gives EXDEV, after which mv removes the target, copies, and removes the source. That
does harm in two cases, which get EOPNOTSUPP instead:

- kv/ and secrets/keys/ show the same keys, so `mv kv/a secrets/keys/a` would delete the only copy.
- secrets/keys/ encrypts nothing, and keeps neither owners nor the modes of directories. So a private file
  that is moved there could be read by everybody in kv/.
"""

import stat
from typing import Final

from aspenfs import errors
from aspenfs.vfs.tree import Attr, Caller, Tree

_NAMES_MAX: Final = 1000  # a directory with more below it counts as private

TreeEntry = tuple[Tree, int, bytes]  # an entry has its tree, its parent and its name


async def check_crossing(source: TreeEntry, target: TreeEntry, caller: Caller | None) -> None:
    """Raises NotSupported if copying `source` to `target` would do harm. mv(1) gives up at that error."""
    tree, parent, name = source
    new_tree, new_parent, new_name = target
    target_keys = await new_tree.key_position(new_parent, new_name)
    if target_keys is None:  # the target is no key
        return
    source_keys = await tree.key_position(parent, name)
    if source_keys is not None and target_keys.prefix.startswith(source_keys.prefix):
        raise errors.NotSupported("cannot move a key onto itself: kv/ and secrets/keys/ show the same keys")
    if target_keys.publishes and not await _is_public(tree, await tree.lookup_by(parent, name, caller)):
        raise errors.NotSupported(
            "the move would make the file readable by everyone in kv/: move it to kv/ directly, "
            "or guard the target"
        )


async def _is_public(tree: Tree, top: Attr) -> bool:
    """Whether the modes let everybody read a file, or all of a directory."""
    reached = [top]
    for attr in reached:  # it grows by the entries of each directory
        is_directory = stat.S_ISDIR(attr.mode)
        public_bits = 0o055 if is_directory else 0o044
        if attr.mode & public_bits != public_bits:
            return False
        if not is_directory:
            continue
        await tree.prepare_listing(attr.ino)
        cursor = None
        while True:
            names, cursor = tree.list_names(attr.ino, cursor, _NAMES_MAX)
            reached.extend(filter(None, await tree.lookup_all(attr.ino, names)))
            names_below_top = len(reached) - 1
            if names_below_top > _NAMES_MAX:
                return False
            if cursor is None:
                break
    return True
