"""Inode numbers for a tree whose files have no stored number. `inodes.py` maps them to the kernel's.

The kernel needs a number for a path such as `topics/jobs`, and the same one until it forgets the inode.
"""

from collections.abc import Callable, Hashable, Mapping
from typing import Final

from aspenfs import errors

ROOT_INO: Final = 1


class InodeTable[T]:
    """Numbers a tree's files and directories from a counter, and keeps them until the kernel forgets them.

    Items with equal `key` share one inode, which keeps the first of them. A number is never reused. An
    inode that has lost its key to another one (`move`) keeps its item. `offset` is `Mount.ino_offset`.
    """

    def __init__(self, root: T, key: Callable[[T], Hashable] = lambda item: item, *, offset: int) -> None:
        self._key = key
        self._last = ROOT_INO + offset
        # `_items` maps an inode number to its item, and `_numbers` an item's key to the number. Entries come
        # with `number` or `adopt`, and go with `forget`.
        self._items = {ROOT_INO: root}
        self._numbers = {key(root): ROOT_INO}

    def number(self, item: T) -> int:
        """Returns the inode number of `item`, and assigns one if it has none."""
        key = self._key(item)
        ino = self._numbers.get(key)
        if ino is None:
            ino = self._numbers[key] = self._last = self._last + 1
            self._items[ino] = item
        return ino

    def adopt(self, items: Mapping[int, T], last_ino: int) -> None:
        """Takes over the previous daemon's numbers, for `Tree.adopt`. New numbers are above `last_ino`.

        Of items with equal keys, the one with the highest number gets the key. The root stays as it is.
        """
        self._last = max(self._last, last_ino, *items)
        for ino in sorted(items, reverse=True):
            if ino != ROOT_INO:
                self._numbers.setdefault(self._key(items[ino]), ino)
                self._items[ino] = items[ino]

    def replace(self, ino: int, item: T) -> None:
        """Gives an inode another item with the same key."""
        self._items[ino] = item

    def move(self, ino: int, item: T) -> None:
        """Gives an inode an item with another key. If it had its former key, it takes over the new one."""
        if self._free_key(ino):
            self._numbers[self._key(item)] = ino
        self._items[ino] = item

    def _free_key(self, ino: int) -> bool:
        """Takes its item's key from an inode. Returns False if another inode has that key by now."""
        if has_key := self._numbers.get(key := self._key(self._items[ino])) == ino:
            del self._numbers[key]
        return has_key

    def known(self, key: Hashable) -> int | None:
        """Returns the inode number for `key`, or None if it has none."""
        return self._numbers.get(key)

    def item(self, ino: int) -> T:
        """Returns the item with this inode number. Raises Stale if the kernel has forgotten it."""
        item = self._items.get(ino)
        if item is None:
            raise errors.Stale(f"inode {ino} is no longer known")
        return item

    def items(self) -> Mapping[int, T]:
        return self._items

    def forget(self, ino: int) -> None:
        """Drops an inode other than the root, for `Tree.forgotten`."""
        if ino != ROOT_INO and ino in self._items:
            self._free_key(ino)
            del self._items[ino]
