"""Refuses the renames between trees or engines after whose EXDEV mv(1) would destroy or publish a value.

kv/ and secrets/keys/ show the same keys, which mv cannot know: it removes the target, and with it the source.
And secrets/keys/ encrypts nothing, and keeps neither owners nor the modes of directories.
"""

import stat
from typing import Final

from aspenfs import errors
from aspenfs.vfs.tree import Attr, Caller, Tree

_NAMES_MAX: Final = 1000  # a directory with more below it counts as private

TreeEntry = tuple[Tree, int, bytes]  # an entry has its tree, its parent and its name


async def check_crossing(source: TreeEntry, target: TreeEntry, caller: Caller | None) -> None:
    """Raises NotSupported, after which mv(1) copies nothing."""
    tree, parent, name = source
    new_tree, new_parent, new_name = target
    if (new := await new_tree.key_position(new_parent, new_name)) is None:
        return
    if (old := await tree.key_position(parent, name)) is not None and new.prefix.startswith(old.prefix):
        raise errors.NotSupported("kv/ and secrets/keys/ show the same keys: this would move onto itself")
    if new.publishes and not await _is_public(tree, await tree.lookup_by(parent, name, caller)):
        raise errors.NotSupported("everybody could read this in kv/: move it there, or guard the target")


async def _is_public(tree: Tree, top: Attr) -> bool:
    """Whether the modes let everybody read a file, or all of a directory."""
    reached = [top]
    for attr in reached:
        has_more = stat.S_ISDIR(attr.mode)
        behind = None
        if ~attr.mode & (0o055 if has_more else 0o044):
            return False
        if has_more:
            await tree.prepare_listing(attr.ino)
        while has_more:
            names, behind = tree.list_names(attr.ino, behind, _NAMES_MAX)
            reached.extend(filter(None, await tree.lookup_all(attr.ino, names)))
            if len(reached) - 1 > _NAMES_MAX:
                return False
            has_more = behind is not None
    return True
