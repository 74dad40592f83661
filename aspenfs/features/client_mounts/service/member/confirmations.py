"""Tells a member's clients, twice a second, up to which time they have received all notices.

One barrier serves them all, and nothing waits for a client. The time is on the client's own clock: that in
its last ping, and what has passed on the member between the ping's arrival and the start of the barrier.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final

import trio

from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.client_mounts.service.member.channel import ClientChannel
from aspenfs.features.client_mounts.service.member.session import Member
from aspenfs.state_machine.types import Event
from aspenfs.vfs.fronts import Front

# A confirmation lasts twice as long. More frequent barriers would take a read lease.
PERIOD_S: Final = 0.5
_CLIENTS_A_TURN: Final = 32


class Confirmations:
    """Sends the confirmations. `channels` is a live view of the present connections."""

    def __init__(self, member: Member, channels: Collection[ClientChannel]) -> None:
        self._member = member
        self._channels = channels
        self._store = member.files.tree.store
        # Each of these functions removes one observer of the store.
        self._observers: list[Callable[[], None]] = []
        self._secrets_revision = 0
        # Access times change without a notice. This maps a front and an inode that it holds to the new atime
        # and the ctime, until the next round sends them.
        self._access_times: dict[Front, dict[int, tuple[int, int]]] = {}

    async def round(self) -> None:
        """Passes one barrier, and then confirms its time to each client whose clock is known."""
        now_s = trio.current_time()
        due = [
            (channel, now_s + channel.clock_ahead_s)
            for channel in self._channels
            if channel.clock_ahead_s is not None
        ]
        if not due:
            while self._observers:
                self._observers.pop()()
            return
        if not self._observers:
            self._observers.append(self._store.observe(self._secrets_changed, (ENTRIES[:2],)))
            self._observers.append(
                self._store.observe(self._files_changed, self._member.files.tree.keyspaces)
            )
        await self._store.barrier()
        is_all_committed = await self._member.files.is_all_committed()
        times, self._access_times = self._access_times, {}
        for count, (channel, time_s) in enumerate(due, 1):
            access_times = tuple(times.get(channel.cache, {}).items())
            channel.confirm(time_s, is_all_committed, self._secrets_revision, access_times)
            if not count % _CLIENTS_A_TURN:
                await trio.lowlevel.checkpoint()

    def _secrets_changed(self, revision: int, events: Sequence[Event], origin: object) -> None:
        self._secrets_revision = revision

    def _files_changed(self, revision: int, events: Sequence[Event], origin: object) -> None:
        files = self._member.files
        holders = self._member.filesystem.fronts.holders
        for ino, times in files.access_times(events):
            for front in holders.get((files.tree, ino), ()):
                self._access_times.setdefault(front, {})[ino] = times
