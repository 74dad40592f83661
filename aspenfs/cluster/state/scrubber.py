"""The scrubber: verifies the whole state database at the start of a node, and periodically while it runs.

The check before the start may take START_CHECK_S. A larger state is verified right after the start, unless
its file may be truncated. In the background a thread uses DIGEST_PERCENT of a core. Damage is reported
(`damage.py`) as if a read had found it. The checks themselves are in `check.py`.
"""

import logging
import math
import time
from pathlib import Path
from typing import Final

import trio

from aspenfs.cluster.state.check import StateCheckSummary, entry_count, may_be_cut_off, verify_file
from aspenfs.cluster.state.damage import StateDamage
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.pages import READABLE
from aspenfs.errors import Closed, Corrupt, StorageError
from aspenfs.host import presence
from aspenfs.host.loop import recurring
from aspenfs.limits import DIGEST_GROWTH_BYTES_MAX, DIGEST_PERCENT, SCRUB_PERIOD_S, START_CHECK_S

logger = logging.getLogger(__name__)

_PAGES_A_PAUSE: Final = 16  # some 0.5 ms of work
_ROWS_A_SECOND_MAX: Final = 750_000  # more than a fast machine verifies
_HOPELESS_SHARE: Final = 20  # divides the budget of a check that cannot finish, to see the first pages


class _GivenUp(Exception):
    """Aborts a walk."""


def before_start(path: Path, budget_s: float = START_CHECK_S) -> StateCheckSummary | None:
    """Verifies the state database in the directory `path`, which must not be open.

    Returns None if there is none, or if it cannot be verified within `budget_s`. Raises Corrupt if it must
    not be opened.
    """
    file = path / "data.mdb"
    if not presence.exists(file) or not READABLE:
        return None
    if entry_count(str(file)) > budget_s * _ROWS_A_SECOND_MAX:
        budget_s /= _HOPELESS_SHARE
    deadline = math.inf if may_be_cut_off(str(file)) else time.monotonic() + budget_s

    def pause() -> None:
        if time.monotonic() > deadline:
            raise _GivenUp

    try:
        return verify_file(str(file), pause=pause)
    except _GivenUp:
        return None


class Scrubber:
    """A background task that verifies the state database every `period_s`."""

    def __init__(
        self, state: StateDb, damage: StateDamage, *, due: bool, period_s: float = SCRUB_PERIOD_S
    ) -> None:
        """With `due`, the first verification starts at once instead of after one period."""
        self._state = state
        self._damage = damage
        self._due = due
        self._period_s = period_s

    async def run(self) -> None:
        """Verifies the state periodically, until cancelled."""
        if not self._due:
            await trio.sleep(self._period_s)
        while True:
            await self._scrub()
            await trio.sleep(self._period_s)

    async def _scrub(self) -> None:
        try:
            summary = await trio.to_thread.run_sync(self._walk)
        except Corrupt as error:
            self._damage.note(error)
        except (_GivenUp, Closed, StorageError) as error:
            logger.info("the state was not checked completely: %s", error)
            recurring.SCRUBBING.failed(str(error), has_condition=not isinstance(error, StorageError))
        else:
            recurring.SCRUBBING.succeeded()
            logger.info(
                "index=%d state looked over rows=%d damaged=%d",
                summary.applied_index,
                summary.keys,
                len(summary.damaged),
            )

    def _walk(self) -> StateCheckSummary:
        """Verifies the state at a throttled pace, and reports the damaged rows. Runs in a worker thread."""
        pages, resumed_s, file_bytes = 0, time.thread_time(), self._state.size_bytes()

        def pause() -> None:
            nonlocal pages, resumed_s
            pages += 1
            if pages % _PAGES_A_PAUSE:
                return
            trio.from_thread.check_cancelled()
            if self._state.size_bytes() - file_bytes > DIGEST_GROWTH_BYTES_MAX:
                raise _GivenUp("cannot finish the check: the state database grew too much while it ran")
            time.sleep((time.thread_time() - resumed_s) * (100 - DIGEST_PERCENT) / DIGEST_PERCENT)
            resumed_s = time.thread_time()

        summary = self._state.verify(pause)
        self._damage.note_rows(summary.damaged)
        return summary
