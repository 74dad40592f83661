"""The names of keys that the kernel of a single node may still use after their deletion.

The API and `secrets/keys` delete keys without a request for kv/, and a thread invalidates the names a moment
later. Until then `echo new > key` would write to the deleted key. A cluster refuses such a call
(`paths/tracker.py`), which a single node can spare itself: all changes are its own, so it keeps their answers
back instead. No request for kv/ may wait here, since the invalidation may need the lock that it holds.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs.vfs.kernel.inodes import KernelCache

_PAUSES_MAX: Final = 1000  # after a second, the kernel's timeout has ended the name of a key anyway


class CachedDeletedKeys:
    """`pause` sleeps for a millisecond. Without it nothing waits."""

    def __init__(self, kernel: KernelCache, pause: Callable[[], Awaitable[None]] | None) -> None:
        self._kernel = kernel
        self._pause = pause
        self._mark: int | None = None  # covers the last invalidation of such a name, until that is finished

    def note_queued(self) -> None:
        """Call it when the invalidation of such a name has been queued."""
        self._mark = self._kernel.mark()

    def are_cached(self) -> bool:
        if self._mark is not None and self._kernel.is_finished(self._mark):
            self._mark = None
        return self._mark is not None

    async def wait_dropped(self) -> None:
        """Returns when the kernel no longer uses the names of the keys that were deleted before the call."""
        mark = self._mark
        if mark is None or self._pause is None:
            return
        for _ in range(_PAUSES_MAX):
            if self._kernel.is_finished(mark):
                break
            await self._pause()
        if self._mark == mark:  # else another key was deleted meanwhile
            self._mark = None
