"""Commits a number with each append, so that an append whose outcome is unknown can be made again safely.

A member that has fallen far behind copies the whole state, and does not see which of its last transactions
took effect. Writing a range twice does no harm, but appending twice does. So each append gets a *mark*, which
its transaction stores, as a client's call stores its number in a slot (`state_machine/slots.py`):

    f/y "member" NODE SLOT    the daemon's start in ns and the number of its last append, both i64

An open file has a slot from its first append on. So a node has as many rows as it had such files at once.
"""

import struct
from typing import Final, NamedTuple

from aspenfs.state_machine import slots
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, put

_PREFIX: Final = slots.SLOT_PREFIX + b"member"
_KEY: Final = struct.Struct(">QI")
_VALUE: Final = struct.Struct("<qq")


class AppendMark(NamedTuple):
    key: bytes
    daemon: int
    number: int  # it rises with each append, and a file's appends land in that order

    def operation(self) -> Operation:
        return put(self.key, _VALUE.pack(self.daemon, self.number))

    def has_landed(self, store: Store) -> bool:
        if (row := store.get(self.key)) is None:
            return False
        daemon, number = _VALUE.unpack(row.value)
        return bool(daemon == self.daemon and number >= self.number)


class AppendMarks:
    """Hands out the marks of one daemon."""

    def __init__(self, store: Store, now_ns: int) -> None:
        self._store = store
        self._daemon = now_ns
        self._last_number = 0
        self._keys: dict[int, bytes] = {}  # maps an inode to its slot, from its first append until `forget`
        self._free_keys: list[bytes] = []

    def next_for(self, ino: int) -> AppendMark:
        if ino not in self._keys:
            new_key = _PREFIX + _KEY.pack(self._store.node_id, len(self._keys))
            self._keys[ino] = self._free_keys.pop() if self._free_keys else new_key
        self._last_number += 1
        return AppendMark(self._keys[ino], self._daemon, self._last_number)

    def forget(self, ino: int) -> None:
        """Frees the slot of a file that is no longer open."""
        if ino in self._keys:
            self._free_keys.append(self._keys.pop(ino))
