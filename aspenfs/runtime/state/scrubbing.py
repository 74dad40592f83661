"""Scrubbing: the whole state database is verified, before the node serves and now and then while it does.

Before the start it may take START_CHECK_S; a larger state is verified right after it, unless its file may be
cut off. In the background a thread takes DIGEST_PERCENT of a core. Damage that it finds is treated like
damage that a read meets.

Belongs here: when, and how fast. Not here: detecting damage (`check.py`), reporting it (`damage.py`).
"""

import logging
import math
import time
from pathlib import Path
from typing import Final

import trio

from aspenfs.errors import Closed, Corrupt, StorageError
from aspenfs.limits import DIGEST_GROWTH_BYTES_MAX, DIGEST_PERCENT, SCRUB_PERIOD_S, START_CHECK_S
from aspenfs.runtime.state.check import Summary, may_be_cut_off, verify_file
from aspenfs.runtime.state.damage import Damage
from aspenfs.runtime.state.database import StateDb
from aspenfs.runtime.state.pages import READABLE

logger = logging.getLogger(__name__)

_PAGES_A_PAUSE: Final = 16  # some 0.5 ms of work


class _GivenUp(Exception):
    """Aborts a walk."""


def before_start(path: Path, budget_s: float = START_CHECK_S) -> Summary | None:
    """Verifies the state database in the directory `path`, which nobody has open. None: there is none, or
    it is too large for that. Corrupt: it must not be opened."""
    file = path / "data.mdb"
    if not file.exists() or not READABLE:
        return None
    deadline = math.inf if may_be_cut_off(str(file)) else time.monotonic() + budget_s

    def pause() -> None:
        if time.monotonic() > deadline:
            raise _GivenUp

    try:
        return verify_file(str(file), pause=pause)
    except _GivenUp:
        return None


class Scrubber:
    """`run` beside the store."""

    def __init__(self, state: StateDb, damage: Damage, *, due: bool,
                 period_s: float = SCRUB_PERIOD_S) -> None:  # fmt: skip
        """`due`: at once, not after a period."""
        self._state, self._damage, self._due, self._period_s = state, damage, due, period_s

    async def run(self) -> None:
        """Until cancelled."""
        if not self._due:
            await trio.sleep(self._period_s)
        while True:
            await self._scrub()
            await trio.sleep(self._period_s)

    async def _scrub(self) -> None:
        try:
            found = await trio.to_thread.run_sync(self._walk)
        except Corrupt as error:
            self._damage.note(error)
        except (_GivenUp, Closed, StorageError) as error:
            logger.info("the state was not looked over to its end: %s", error)
        else:
            logger.info("index=%d state looked over rows=%d damaged=%d", found.applied_index, found.keys,
                        len(found.damaged))  # fmt: skip

    def _walk(self) -> Summary:
        """In a thread."""
        pages, resumed_s, file_bytes = 0, time.thread_time(), self._state.size_bytes()

        def pause() -> None:
            nonlocal pages, resumed_s
            pages += 1
            if pages % _PAGES_A_PAUSE:
                return
            trio.from_thread.check_cancelled()
            if self._state.size_bytes() - file_bytes > DIGEST_GROWTH_BYTES_MAX:
                raise _GivenUp("the state's file grew too much meanwhile")
            time.sleep((time.thread_time() - resumed_s) * (100 - DIGEST_PERCENT) / DIGEST_PERCENT)
            resumed_s = time.thread_time()

        found = self._state.verify(pause)
        self._damage.note_rows(found.damaged)
        return found
