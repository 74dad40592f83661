"""Keeps a client's open files for as long as its table of slots lasts, whatever becomes of its member.

While the client is connected, its files without a name get rows that are attached to the table's lease: a
hold for an orphan of files/, and a copy of an unlinked key. When its member ends the session, each open file
of files/ gets a hold, since others may remove it during the absence.

    f/h INODE CLIENT       a hold (`features/files/core/orphans.py`); CLIENT is from the table's name
    f/y TABLE k HANDLE     the value and attributes of an unlinked key
"""

from collections.abc import Callable, Collection, Mapping

import trio

from aspenfs.features.client_mounts.service.member.slot_table import prefix_of
from aspenfs.features.files.api import FilesScope
from aspenfs.state_machine import slots
from aspenfs.state_machine.slots import Head
from aspenfs.state_machine.types import Operation, Record, delete, prefix_end, put

# Maps an unlinked key's number on the wire to one of its handles, and its content.
Unlinked = Mapping[int, tuple[int, Record]]


class KeptFiles:
    def __init__(self, head: Head, files: FilesScope) -> None:
        self.head = head
        self._orphans = files.tree.orphans
        self._turn = trio.Lock()
        self._holder = 1 << 63 | int.from_bytes(head.key[-8:], "big")
        self.held = set(self._orphans.session.held(self._holder))
        self._prefix = prefix_of(head, b"k")
        # Maps the number of an unlinked key to the row of its copy and the record in it. `copy` adds an entry
        # after the commit, and drops it when the key is no longer wanted.
        self._copies: dict[int, tuple[bytes, Record]] = {}
        # These rows of copies may exist, including those of earlier connections.
        self._rows = {
            key for key, _ in head.store.range(self._prefix, prefix_end(self._prefix), keys_only=True)
        }

    def is_current(self, inos: Collection[int], keys: Unlinked) -> bool:
        """Whether exactly these files and keys are kept."""
        is_same = all(self._has(number, record) for number, (_, record) in keys.items())
        return self.held == inos and len(self._rows) == len(keys) and is_same

    def _has(self, number: int, record: Record) -> bool:
        return number in self._copies and self._copies[number][1] is record

    async def hold(self, wanted: Callable[[], set[int]]) -> None:
        """Holds exactly these open inodes of files/."""
        async with self._turn:
            inos = wanted()
            before = self.held
            # 0 is no inode. It stays in the set after a failure, so that `is_current` is false.
            self.held = before | inos | {0}  # after a failure, any of them may have a row
            with slots.using(slots.Slot(self.head, b"", 0, "")):
                await self._orphans.hold_for(self._holder, inos, before - inos, self.head.lease)
            self.held = inos

    async def copy(self, wanted: Callable[[], Unlinked], kept: Callable[[int, bytes], None]) -> None:
        """Keeps exactly these keys. It calls `kept` with the number and the row of each that has changed."""
        async with self._turn:
            keys = wanted()
            self._copies = {number: copy for number, copy in self._copies.items() if number in keys}
            changed = [number for number in keys if not self._has(number, keys[number][1])]
            for number in changed:
                handle, record = keys[number]
                row, _ = self._copies.get(number, (self._prefix + handle.to_bytes(8, "big"), None))
                self._rows.add(row)
                copy = put(row, record.value, self.head.lease, dict(record.attributes))
                await self._run(copy, *(slots.outcome() if number == changed[-1] else ()))
                self._copies[number] = row, record
                kept(number, row)
            for row in self._rows - {row for row, _ in self._copies.values()}:
                await self._run(delete(row))
                self._rows.remove(row)

    async def free(self) -> int:
        """Lets all files and keys go, and returns their number."""
        count = len(self.held - {0}) + len(self._rows)
        await self.hold(wanted=lambda: set[int]())
        no_keys: Unlinked = {}
        await self.copy(wanted=lambda: no_keys, kept=lambda number, row: None)
        return count

    async def _run(self, *operations: Operation) -> None:
        """Commits the operations. Raises OutcomeUnknown if a later connection has taken the table over."""
        if not (await self.head.store.txn(self.head.fence(), operations)).succeeded:
            self.head.fence()
