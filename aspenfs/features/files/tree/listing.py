"""Listing a directory of files/.

READDIRPLUS needs the names and then the attributes of each. The entries of the last directory are kept
between the two steps, which saves one read of the store for each name.
"""

import stat
from collections.abc import Sequence
from typing import Any

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.namespace import Namespace
from aspenfs.features.files.tree.inode_stats import InodeStats
from aspenfs.kv.store import Store
from aspenfs.vfs.tree import Attr


class DirectoryLister:
    def __init__(self, store: Store, names: Namespace, stats: InodeStats) -> None:
        self.store, self.names, self.stats = store, names, stats
        # The directory that was last listed in one go, its revision then, and its entries: a change of any of
        # them changes the directory too.
        self.just_listed: tuple[int, int, dict[bytes, int]] = 0, 0, {}

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        """Implements `Tree.list_names`, and caches the entries of a directory that fits in one call."""
        if behind is None:
            record = self.store.get(layout.inode_key(ino))
            if record is None:
                return (), None
            inode = layout.unpack_inode(record.value)
            if not stat.S_ISDIR(inode.mode):
                raise errors.NotADirectory(f"inode {ino}")
            self.stats.record_read(ino, inode)
        entries = self.names.entries(ino, behind, limit)
        if behind is None and len(entries) < limit:
            assert record is not None  # it is a directory
            self.just_listed = ino, record.mod_revision, {name: child for name, child, _ in entries}
        names = [entry[0] for entry in entries]
        return names, names[-1] if len(names) == limit else None

    def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None] | None:
        """Implements `Tree.lookup_all` from the cached entries. Returns None if those are outdated or belong
        to another directory.
        """
        directory, revision, children = self.just_listed
        record = self.store.get(layout.inode_key(ino))
        if directory != ino or record is None or record.mod_revision != revision:
            return None
        found: list[Attr | None] = []
        for name in names:
            try:
                found.append(self.stats.current(children[name]))
            except (KeyError, errors.NotFound):
                found.append(None)
        return found
