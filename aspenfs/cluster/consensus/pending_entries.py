"""Finds the inodes that unapplied log entries will change, so that reads of other inodes need not wait.

Belongs here: the inodes of a command, by its keys (`features/files/core/layout.py`). Not here: the read lease
that makes the local log complete (`cluster/raft/read_leases.py`). An entry is decoded only once, when a read
first meets it.
"""

from collections.abc import Callable, Collection, Set
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.cluster.raft.messages import HEADER
from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.features.files.core import layout, scopes
from aspenfs.kv import commands, types
from aspenfs.kv.commands import Command

_FILES_START, _FILES_END = b"f/", b"f0"
_BY_INODE: Final = frozenset((
    layout.INODE_PREFIX, layout.DIRENT_PREFIX, layout.XATTR_PREFIX, layout.EXTENT_PREFIX,
    layout.ORPHAN_PREFIX, layout.HOLD_PREFIX, layout.LOCK_PREFIX,
))  # fmt: skip
_WITHOUT_KEYS: Final = frozenset(
    (commands.LEASE_GRANT, commands.LEASE_KEEPALIVE, commands.COMPACT, commands.NOOP, commands.CHECKPOINT)
)


class _Decoded(NamedTuple):
    entry: Entry
    command: Command
    inodes: Set[int] | None


class PendingEntries:
    def __init__(self, node_id: int, is_shown: Callable[[Command], bool]) -> None:
        """`is_shown(command)` returns whether it is a batch of this node that local reads already see."""
        self._node_id, self._is_shown = node_id, is_shown
        self._decoded: dict[int, _Decoded] = {}  # by index
        # never decoded; one whose writer epoch ends meanwhile changes nothing
        self._shown: dict[int, Entry] = {}

    def affects(self, entry: Entry, inodes: Collection[int] | None) -> bool:
        """Whether applying `entry` may change a local read of `inodes` (None: of any key)."""
        if self._shown.get(entry.index) is entry:
            return False
        if entry.kind != EntryKind.PROPOSAL:
            return True
        is_own = HEADER.unpack_from(entry.data)[0] == self._node_id
        if inodes is None and not is_own:
            return True
        if is_own and (group := commands.peek_group(entry.data, HEADER.size)) and self._is_shown(group):
            self._shown[entry.index] = entry
            return False
        decoded = self._decoded.get(entry.index)
        if decoded is None or decoded.entry is not entry:  # a new leader may have replaced it
            try:
                command = commands.decode(entry.data[HEADER.size :])
            except errors.AspenError:
                return True
            decoded = self._decoded[entry.index] = _Decoded(entry, command, inodes_changed_by(command))
        return inodes is None or decoded.inodes is None or not decoded.inodes.isdisjoint(inodes)

    def take(self, entry: Entry) -> Command | None:
        """Forgets an entry that is being applied; returns its command if that is decoded already."""
        self._shown.pop(entry.index, None)
        decoded = self._decoded.pop(entry.index, None)
        return decoded.command if decoded is not None and decoded.entry is entry else None

    def clear(self) -> None:
        self._decoded.clear()
        self._shown.clear()


def inodes_changed_by(command: Command) -> Set[int] | None:
    """Returns the inodes whose rows `command` may change, and which parts of them
    (`features/files/core/scopes.py`).

    None stands for all: the command may end a delegation, or its keys depend on the state.
    """
    if command.kind not in (commands.TXN, commands.GROUP):
        return frozenset() if command.kind in _WITHOUT_KEYS else None
    inodes = set[int]()
    for operation in commands.operations_of(command):
        code, key = operation[:2]
        if code in (types.GET, types.RANGE):
            continue
        is_wide = code == types.DELETE_RANGE and _spans_inodes(key, operation[2])
        if is_wide or key[:3] == layout.GRANT_PREFIX:
            return None
        if key[:3] in _BY_INODE:
            inodes.update(scopes.changed_by(operation))
    return inodes


def _spans_inodes(start: bytes, end: bytes) -> bool:
    """Whether [start, end) has keys of files/ beyond those of the inode that `start` names."""
    if start >= _FILES_END or b"" != end <= _FILES_START:
        return False
    if start[:3] not in _BY_INODE or len(start) < 11:
        return True
    return not b"" != end <= (int.from_bytes(start[:11], "big") + 1).to_bytes(11, "big")
