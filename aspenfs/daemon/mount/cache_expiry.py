"""Expires the kernel's long-lived cache entries when a single node becomes part of a cluster.

On a single node the kernel may cache names for an hour. Other nodes can join at any time; those names are
then expired one by one, in the background.
"""

import logging
from typing import Final

import trio

from aspenfs.daemon.tasks import pause
from aspenfs.fuse import expiry
from aspenfs.fuse.notifier import Notifier
from aspenfs.host.loop import recurring
from aspenfs.vfs.filesystem import FileSystem

log = logging.getLogger(__name__)

LOOK_S: Final = 0.1  # interval for checking whether this is still the only node
TICK_S: Final = 2.0  # twice the longest kernel cache timeout in a cluster


class CacheExpiry:
    """The background task that expires cached names after other nodes have joined."""

    def __init__(self, filesystem: FileSystem, notifier: Notifier) -> None:
        self.filesystem = filesystem
        self.notifier = notifier
        self._must_expire = False  # the kernel still caches names from single-node operation

    async def run(self) -> None:
        """Polls the membership and advances the cache timers, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recurring.MOUNT.repeat, LOOK_S, self._expire, self._is_due)
            nursery.start_soon(recurring.MOUNT.repeat, TICK_S, self.filesystem.tick)

    def _is_due(self) -> bool:
        self._must_expire = self.filesystem.changes.refresh_membership() or self._must_expire
        return self._must_expire

    async def _expire(self) -> None:
        if not self._is_due():
            return
        log.info("other nodes have joined: the kernel keeps nothing for longer than a second from now on")
        names = self.filesystem.directories.names_held()
        expire = self.notifier.expire_entry
        if not expiry.is_supported():
            # This kernel can only invalidate. For names that exist that would detach all mounts inside, and
            # take the working directory from processes. So they stay for their hour, and are invalidated if
            # they change.
            async for held in names:
                self.filesystem.paths.keep_inherited(held)
            names = self.filesystem.directories.names_held_absent()
            expire = self.notifier.invalidate_entry
        count = 0
        async for parent, name in names:
            while not self.notifier.has_room_for_names:
                await pause()
            expire(parent, name)
            count += 1
        self._must_expire = False
        mark = self.notifier.mark()
        while not self.notifier.is_finished(mark):
            await pause()
        self.filesystem.coherence.long_timeouts_ended()
        log.info("names that the kernel had kept: %d", count)
