"""Lets a transaction declare that it renames a folder of users' keys, from feature level 12 on.

Its first operation then writes the row `r/renamed`, with the two paths. Such a transaction may have
`RENAME_OPS_MAX` operations. The history keeps the paths in the revision's rows, so that the new name of a key
follows from its old one, where `endings.py` would otherwise compare it with every value of the revision.

This is part of the log's format.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgpack

from aspenfs.state_machine.types import PUT, Operation, put

ROW: Final = b"r/renamed"
RENAMED: Final = "renamed"  # the attribute of a revision's rows in the history that has the value of `ROW`


class FolderRename(NamedTuple):
    """The two paths of a rename or an exchange, without their keyspace and without a final slash."""

    old: bytes
    new: bytes

    @classmethod
    def unpacked(cls, value: bytes) -> FolderRename:
        return cls(*msgpack.unpackb(value))

    def declaration(self) -> Operation:
        return put(ROW, msgpack.packb(self))

    def counterpart(self, key: bytes) -> bytes:
        """Returns the store's key that is to one path what `key` is to the other, or b"" if it is in neither.

        After the rename of `a` to `b`, the counterpart of `k/a/x` is `k/b/x`, and the other way round.
        """
        keyspace = key[:2]
        path = key[2:]
        for one, other in (self.old, self.new), (self.new, self.old):
            if path == one or path.startswith(one + b"/"):
                return keyspace + other + path.removeprefix(one)
        return b""


def is_declared(operations: Sequence[Operation]) -> bool:
    return bool(operations) and operations[0][:2] == (PUT, ROW)
