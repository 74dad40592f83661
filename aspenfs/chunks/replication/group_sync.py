"""Group commit for chunks: concurrent callers share one sync."""

from collections.abc import Callable

import trio


class GroupSync:
    """Runs a blocking sync in a thread, one at a time, for all waiting callers. Call it in the loop's thread.

    A running sync may have begun before a new caller's bytes were written. So that caller waits for the next
    sync, which it shares with all others that arrive meanwhile.
    """

    def __init__(self, sync: Callable[[], object], is_dirty: Callable[[], bool]) -> None:
        """`sync` must be safe to run in any thread. `is_dirty` returns whether there is anything to sync."""
        self._sync = sync
        self._is_dirty = is_dirty
        # Each caller draws the next ticket. `_covered` is the last one that a finished sync has served.
        self._asked = self._covered = 0
        self._ended = trio.Event()  # replaced after each sync
        self.busy = False
        self.syncs = 0

    async def __call__(self) -> None:
        """Waits until all earlier writes are durable. Raises SyncFailed, which is permanent: the process must
        end.
        """
        if not self.busy and not self._is_dirty():
            return
        self._asked += 1
        ticket = self._asked
        while self._covered < ticket:
            if self.busy:
                await self._ended.wait()
            else:
                await self._run()

    async def _run(self) -> None:
        covers = self._asked
        self.busy = True
        try:
            await trio.to_thread.run_sync(self._sync)
            self._covered = covers
            self.syncs += 1
        finally:
            self.busy = False
            self._ended.set()
            self._ended = trio.Event()
