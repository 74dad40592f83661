"""Decides whether a directory that a program has made anew may take the contents of the removed one.

Programs go on between an accident and its repair: after `rm -r uploads`, the next upload makes `uploads`
again. That counts as the former directory if it lets the same people in, and belongs to no unit (`units.py`).
"""

from typing import Final

from aspenfs.features.files.core import layout, units
from aspenfs.features.files.core.trash.exemptions import way_to
from aspenfs.features.files.core.trash.rows import TrashItem
from aspenfs.state_machine.types import RowLookup
from aspenfs.vfs import acl

_CLOCKS_APART_NS: Final = 2 * 10**9  # one host may have removed the directory, and another made it


def directory_in_place_of(rows: RowLookup, item: TrashItem, parent: int) -> int | None:
    """Returns the directory that has the name of a removed one in `parent` now."""
    entry = rows.get(layout.dirent_key(parent, item.name)) if item.directory_row else None
    if entry is None:
        return None
    ino, kind = layout.DIRENT.unpack(entry.value)
    return int(ino) if kind == layout.DIRECTORY else None


def obstacle(rows: RowLookup, item: TrashItem, directory: int) -> str:
    """Returns why a directory does not count as the removed one, or "" if it does."""
    old = layout.unpack_inode(item.directory_row)
    new = layout.unpack_inode(_value(rows, layout.inode_key(directory)))

    def differs(attribute: bytes) -> bool:
        before = _value(rows, layout.xattr_key(item.ino, attribute))
        return before != _value(rows, layout.xattr_key(directory, attribute))

    if new.birth_time < item.removed_ns - _CLOCKS_APART_NS:  # as after `rm -r app; mv app.new app`
        return "another directory was moved there"
    if any(_is_unit(rows, ancestor) for ancestor in way_to(rows, directory)):
        return "it belongs to a newer repository or database"
    if (new.uid, new.gid, new.mode) != (old.uid, old.gid, old.mode):
        return f"the removed directory had the owner {old.uid}:{old.gid} and the mode {old.mode & 0o7777:04o}"
    if differs(acl.ACCESS) or differs(acl.DEFAULT):
        return "the removed directory had another ACL"
    if differs(layout.MAKER):
        return "the removed directory belonged to another user of a client"
    return ""


def _is_unit(rows: RowLookup, directory: int) -> bool:
    return units.is_unit(lambda name: rows.get(layout.dirent_key(directory, name)))


def _value(rows: RowLookup, key: bytes) -> bytes:
    row = rows.get(key)
    return b"" if row is None else row.value
