"""Finds what unapplied log entries will change, so that reads of other inodes and keys need not wait.

An entry is decoded only once, when a read first meets it. Not here: which inodes a command changes
(`state_machine/schema.py`) and which keys (`state_machine/scopes.py`), and the read lease that makes the
local log complete (`cluster/raft/read_leases.py`).
"""

from collections.abc import Callable, Collection, Set
from typing import NamedTuple

from aspenfs import errors
from aspenfs.cluster.raft.messages import HEADER
from aspenfs.cluster.raft.types import Entry, EntryKind
from aspenfs.state_machine import commands, scopes
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.schema import RowSchema
from aspenfs.state_machine.store import REVISION


class _Decoded(NamedTuple):
    entry: Entry
    command: Command
    inodes: Set[int] | None


class PendingEntries:
    def __init__(self, node_id: int, is_shown: Callable[[Command], bool], schema: RowSchema) -> None:
        """`is_shown(command)` returns whether it is a batch of this node that local reads already see."""
        self._node_id = node_id
        self._is_shown = is_shown
        self._scope_of = schema.scope_of
        self._decoded: dict[int, _Decoded] = {}  # by index
        # By index: this node's entries that reads already see. They are never decoded; one whose writer
        # epoch ends meanwhile changes nothing.
        self._shown: dict[int, Entry] = {}

    def affects(self, entry: Entry, inodes: Collection[int] | None) -> bool:
        """Whether applying `entry` may change a local read of `inodes` (None: of any key)."""
        if inodes is REVISION:
            return True
        if self._shown.get(entry.index) is entry:
            return False
        if entry.kind != EntryKind.PROPOSAL:
            return True
        # A proposal's header begins with the id of its node.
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
            if (changed := self._scope_of(command)) is not None:
                changed = changed | scopes.changed_by(command)
            decoded = self._decoded[entry.index] = _Decoded(entry, command, changed)
        return inodes is None or decoded.inodes is None or not decoded.inodes.isdisjoint(inodes)

    def take(self, entry: Entry) -> Command | None:
        """Forgets an entry that is being applied; returns its command if that is decoded already."""
        self._shown.pop(entry.index, None)
        decoded = self._decoded.pop(entry.index, None)
        return decoded.command if decoded is not None and decoded.entry is entry else None

    def clear(self) -> None:
        self._decoded.clear()
        self._shown.clear()
