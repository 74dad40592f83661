"""Remembers the packs and loose objects that a merge replaces while git commands run on this host.

Git assumes that nobody repacks between its listings: `git repack` names the packs that it has found to a
child, which must find them too, and `git fsck` opens the loose objects that it has listed. So a command keeps
seeing all that was stored at any time since it began. Nothing of this is replicated.
"""

from collections.abc import Callable
from typing import Final

from aspenfs.features.forge.core.rows import StorageRecord, read_storage_record
from aspenfs.limits import MIB
from aspenfs.lru import Lru
from aspenfs.state_machine.types import Event

BYTES_MAX: Final = 48 * MIB  # a merge of 2,000 loose objects of the largest size that a row holds


class ReplacedObjects:
    """`revision` is that of the last replacement. `since` is the value that it had when a command began."""

    def __init__(self) -> None:
        self.revision = 0
        self.commands: dict[int, int] = {}  # `since` by pid
        self._rows = Lru[bytes, tuple[int, StorageRecord]].of_bytes(BYTES_MAX)

    def apply(self, name: bytes, event: Event, revision: int) -> None:
        """Notes a change of the row of a pack or loose object."""
        old, new = (row and read_storage_record(row.value) for row in (event.previous, event.record))
        if old is None or (new is not None and not new.retired_ns):
            return
        if not old.retired_ns:
            self.revision = revision
            if self.commands:
                self._rows.keep(name, (revision, old), len(old.pack()))
        elif new is None and name in self._rows:  # a forced gc spares no reader
            self._rows.clear()

    def find(self, name: bytes, since: int) -> StorageRecord | None:
        replacement = self._rows.get(name)
        if replacement is None:
            return None
        revision, stored = replacement
        return stored if revision > since else None

    def loose(self, first: bytes, since: int) -> list[bytes]:
        """Returns the ids of the loose objects that begin with the bytes `first`."""
        if since >= self.revision:
            return []
        return [
            name
            for name, (revision, stored) in self._rows.items()
            if name.startswith(first) and revision > since and not stored.index_size
        ]

    def drop_ended(self, is_alive: Callable[[int], bool | None]) -> None:
        """Forgets the commands that have ended, and what only they could see."""
        self.commands = {pid: since for pid, since in self.commands.items() if is_alive(pid)}
        oldest = min(self.commands.values(), default=self.revision)
        for name, (revision, _) in self._rows.items():
            if revision <= oldest:
                self._rows.drop(name)
