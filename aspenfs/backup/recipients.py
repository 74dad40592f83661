"""The cluster's recipients: the public keys for which continuous backups and new schedules encrypt.

    c/backup-recipients    msgpack map: `recipients`, and their `origin`

The row is in clear, so sealed members can use it, and it outlasts every member and a restore. Continuous
backups follow it. An existing schedule never does: its key changes only on its own host.

Each member offers what its files have, since a state of release 0.7.0 or earlier lacks the row. An offer
replaces only recipients of a weaker origin.
"""

from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.backup import schedule
from aspenfs.control.command import Call
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Compare, compare_mod_revision, put

_ROW: Final = b"c/backup-recipients"


class Origin(IntEnum):
    """Where recipients come from. A greater origin replaces a lesser one."""

    NONE = 0
    SETUP = 1  # a host's file from `aspen setup`
    SCHEDULE = 2  # such a file, which a schedule uses
    NAMED = 3  # an operator has given them to a schedule


class _Choice(NamedTuple):
    recipients: list[str]
    origin: int
    revision: int = 0  # of the row


class ClusterRecipients:
    def __init__(self, state: Path, store: Store) -> None:
        self._state = state
        self._store = store

    def _stored(self) -> _Choice:
        row = self._store.get(_ROW)
        if row is None:
            return _Choice([], Origin.NONE)
        fields = msgpack.unpackb(row.value)
        return _Choice(fields["recipients"], fields["origin"], row.mod_revision)

    def _own(self) -> _Choice:
        plan = None
        with suppress(errors.InvalidArgument):  # the status reports a damaged schedule
            plan = schedule.read(self._state)
        recipients = schedule.recipients_of(self._state, plan)
        if not recipients:
            return _Choice([], Origin.NONE)
        if plan is None:
            return _Choice(recipients, Origin.SETUP)
        return _Choice(recipients, Origin.NAMED if plan.recipients else Origin.SCHEDULE)

    def current(self) -> list[str]:
        """Returns the recipients for a new schedule on this host."""
        stored = self._stored()
        if stored.origin > Origin.SETUP:
            return stored.recipients
        # Before the first schedule, an operator may still have put another key into this host's file.
        return self._own().recipients or stored.recipients

    def shared(self) -> list[str]:
        """Returns the recipients that all members know, which continuous backups use."""
        return self._stored().recipients

    async def name(self, recipients: list[str]) -> None:
        """Makes these the cluster's recipients, which no host's file then replaces."""
        stored = self._stored()
        if (stored.recipients, stored.origin) != (recipients, Origin.NAMED):
            await self._write(recipients, Origin.NAMED)

    async def offer(self, formerly: Sequence[str] | None = None) -> None:
        """Offers this host's recipients. `formerly` are those that it has last published for its schedule."""
        stored = self._stored()
        offered = self._own()
        # Editing the file of a schedule that had the cluster's key is another way to replace that key.
        was_edited = offered.origin == Origin.SCHEDULE and formerly == stored.recipients != offered.recipients
        if offered.origin > stored.origin or was_edited:
            unchanged = compare_mod_revision(_ROW, EQUAL, stored.revision)
            await self._write(offered.recipients, Origin.NAMED if was_edited else offered.origin, [unchanged])

    async def _write(self, recipients: list[str], origin: int, compares: Sequence[Compare] = ()) -> None:
        value = msgpack.packb({"recipients": recipients, "origin": int(origin)})
        result = await self._store.txn(compares, [put(_ROW, value)])
        await self._store.committed(result.revision)

    async def handle(self, call: Call) -> list[str]:
        """Handles `backup.recipients`, and returns them. The text `recipients` replaces them first. With
        `stale` it only reads, and needs no quorum.
        """
        text = call.params.get("recipients")
        if text is not None:
            named = schedule.parse_recipients(str(text))
            if not named:
                raise errors.InvalidArgument("no recipient was given")
            await self.name(named)
        elif not call.params.get("stale"):
            await self._store.barrier()
            await self.offer()
        return self.current()
