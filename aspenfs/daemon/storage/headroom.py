"""Keeps the last bytes of the disk, the *headroom*, for keys, locks, secrets, logins and the audit trail.

Every member stores everything, so one large copy would otherwise stop those on all members at once. The
entrances of bulk data (files, pushes, messages) call `admit` before they accept any. What has been accepted
is not tested again on this member, and neither is work that bypasses them: deleting, repair, restores.

Not here: a disk that is really full (`cluster/store/disk_space.py`), the status (`status/disk_usage.py`).
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.host import presence
from aspenfs.limits import GIB, HEADROOM_BYTES, HEADROOM_PARTS, MIB
from aspenfs.seams import Clock

FILE_NAME: Final = "headroom"  # in the state directory; it exists once the disk has had more free space
WAIT_S: Final = 30.0  # for space that is being freed, which may need a compaction
_POLL_S: Final = 0.1
_NEAR_SHARE: Final = 0.1
_PLENTY_BYTES: Final = 2 * GIB  # no disk takes as much within _PLENTY_NS, so it need not be measured again
_PLENTY_NS: Final = 250_000_000


def default_bytes(disk_bytes: int) -> int:
    """Returns the headroom of a disk of this size, unless the mount option sets it."""
    return min(HEADROOM_BYTES, disk_bytes // HEADROOM_PARTS)


class Headroom:
    """The `BulkRoom` of a member. All methods run in the loop's thread."""

    def __init__(self, directory: Path, size_bytes: int | None, clock: Clock) -> None:
        """`size_bytes` is the mount option."""
        self._directory = directory
        self._chosen_bytes = size_bytes
        self._now = clock.monotonic_ns
        self._evictable_bytes: Callable[[], int] = lambda: 0
        self._is_majority_full: Callable[[], bool] = lambda: False
        self._can_free: Callable[[], bool] = lambda: False
        self._reclaimable_bytes: Callable[[], int] = lambda: 0
        self._plenty_until_ns = 0  # until then, `_room_bytes` is not measured again
        self._admits_until_ns = 0
        self._room_bytes = 0
        self._disk_bytes = 0
        self._is_recorded = presence.exists(directory / FILE_NAME)
        self._has_been_left = self._is_recorded
        self.size_bytes = 0
        self.room_bytes()

    @property
    def is_enforced(self) -> bool:
        """False while a member has never had more free space than the default, as after an upgrade on a tight
        disk. Writes that worked before that upgrade must go on.
        """
        return self._has_been_left or self._chosen_bytes is not None

    def count_evictable(self, evictable_bytes: Callable[[], int]) -> None:
        """Counts what an object store's cache can free as room, so that writers wait for that eviction."""
        self._evictable_bytes = evictable_bytes

    def heed_majority(self, is_full: Callable[[], bool]) -> None:
        """Has `admit` also refuse while `is_full()` says that most voters have no room.

        They refuse new chunks by themselves, but not the small files and messages that travel in the log.
        """
        self._is_majority_full = is_full

    def wait_while(self, can_free: Callable[[], bool]) -> None:
        self._can_free = can_free

    def count_reclaimable(self, reclaimable_bytes: Callable[[], int]) -> None:
        self._reclaimable_bytes = reclaimable_bytes

    def available_bytes(self) -> int:
        """Returns `room_bytes` together with the space that the history of files would give up."""
        room_bytes = self.room_bytes()
        return min(self._disk_bytes, room_bytes + self._reclaimable_bytes())

    def room_bytes(self) -> int:
        now_ns = self._now()
        if now_ns >= self._plenty_until_ns:
            self._room_bytes = self._measure()
            if self._room_bytes > _PLENTY_BYTES:
                self._plenty_until_ns = now_ns + _PLENTY_NS
        return self._room_bytes

    def has_room(self) -> bool:
        now_ns = self._now()
        if now_ns < self._admits_until_ns:  # every write passes here
            return True
        if self.is_reached() or self._is_majority_full():
            return False
        self._admits_until_ns = self._plenty_until_ns
        return True

    def is_reached(self) -> bool:
        """Whether this member's own disk has only the headroom left."""
        return self.room_bytes() == 0 and self.size_bytes > 0 and self.is_enforced

    def is_near(self) -> bool:
        """Whether bulk data may take less than a tenth of the disk."""
        return self.available_bytes() < self._disk_bytes * _NEAR_SHARE

    async def admit(self) -> None:
        if self.has_room():
            return
        with trio.move_on_after(WAIT_S):
            while self._can_free() and not self.has_room():  # noqa: ASYNC110 – a disk sends no event
                await trio.sleep(_POLL_S)
        if self.is_reached():
            raise errors.NoSpace(
                "the disk of the state directory has no space for files, pushes and messages: its last "
                f"{self.size_bytes // MIB:,} MiB are kept for keys and secrets"
            )
        if self._is_majority_full():
            raise errors.NoSpace("most voters have no disk space for files, pushes and messages")

    def _measure(self) -> int:
        """Returns the bytes that bulk data may still take. It also follows a disk that has been resized."""
        disk = os.statvfs(self._directory)
        free_bytes = disk.f_bavail * disk.f_frsize
        self._disk_bytes = disk.f_blocks * disk.f_frsize
        if self._chosen_bytes is None:
            self.size_bytes = default_bytes(self._disk_bytes)
        else:
            self.size_bytes = self._chosen_bytes
        beyond_bytes = free_bytes + self._evictable_bytes() - self.size_bytes
        if beyond_bytes > 0 and not self._is_recorded:
            self._record_leaving()
        if not self.is_enforced:
            return free_bytes
        return max(0, min(free_bytes, beyond_bytes))

    def _record_leaving(self) -> None:
        self._has_been_left = True
        with suppress(OSError):  # the next measurement tries again
            (self._directory / FILE_NAME).touch(0o600)
            self._is_recorded = True
