"""Decides whether the mount of a member or client ends with its daemon, or is left to a successor."""

from collections.abc import Callable

import trio

from aspenfs.daemon.takeover.takeover import Takeover
from aspenfs.fuse.session import Keeping


class Stopping:
    """`stop` is the event that ends the daemon. `takeover` is None if it has no keeper."""

    def __init__(self, stop: trio.Event, takeover: Takeover | None, *, ends_with_keeper: bool) -> None:
        self._stop = stop
        self._takeover = takeover
        self._ends_with_keeper = ends_with_keeper
        # Whether the keeper holds the mount: from the start for a successor, and else once the mount answers.
        self.is_kept = takeover is not None and takeover.is_successor
        self.is_unmounted = False
        self._is_unmounting = False  # a signal has asked for the end of the mount, not for a handover

    def mount_stays(self) -> bool:
        """Whether the mount is left to a successor if this daemon ends now."""
        return self.is_kept and not self._is_unmounting

    def keeping(self, stays: Callable[[], bool]) -> Keeping | None:
        """Returns what the FUSE session needs, or None without a keeper. `stays` may add to `mount_stays`."""
        return None if self._takeover is None else self._takeover.keeping(stays, self.note_unmounted)

    def note_mounted(self) -> None:
        self.is_kept = self._takeover is not None

    def note_unmounted(self) -> None:
        self.is_unmounted = True

    def note_keeper_gone(self) -> None:
        if self._ends_with_keeper:
            self._stop.set()

    def unmount(self) -> None:
        """Ends the daemon together with its mount."""
        self._is_unmounting = True
        if self._takeover is not None:
            self._takeover.stopping()
        self._stop.set()
