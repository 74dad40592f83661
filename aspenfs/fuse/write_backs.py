"""Lets the write-back of mapped pages wait through an outage, also without the mount option `hard`.

The kernel starts a write-back by itself, so its timeout would reach no program. The page would be lost, and
an idle program would die of SIGBUS long after the outage (`vfs/locks/lost_pages.py`).

The kernel sends only a few write-backs at a time. So all those of one outage share one deadline, which the
daemon's successor inherits.
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from aspenfs import errors
from aspenfs.limits import WRITE_BACK_WAIT_S
from aspenfs.state_machine.patience import PATIENCE, Patience

_QUEUED_S: Final = 5.0  # a write-back that follows a timed-out one so soon has waited behind it in the kernel
_DEADLINE: Final = "deadline_s"


class WriteBackWaits:
    """Gives patience to write-backs. `table`, of the ledger, has the deadline while any is under way."""

    def __init__(self, table: dict[str, float], now_s: Callable[[], float] = time.monotonic) -> None:
        self._table = table
        self._now_s = now_s
        self._deadline_s = table.get(_DEADLINE, 0.0)
        self._shared_until_s = 0.0  # a write-back that begins later, and alone, gets a new deadline
        self._running = 0
        self._is_mounted: Callable[[], bool] = lambda: False
        self._is_hard = False

    def start(self, is_mounted: Callable[[], bool], *, is_hard: bool) -> None:
        """Call it when the session begins. Write-backs wait while `is_mounted`."""
        self._is_mounted = is_mounted
        self._is_hard = is_hard
        if self._table.pop(_DEADLINE, None):  # the previous daemon's requests are about to be repeated
            self._shared_until_s = self._now_s() + _QUEUED_S

    @contextmanager
    def patient(self) -> Iterator[None]:
        """Encloses one write-back. One that a handover cancels leaves the deadline in the table."""
        if not self._running and self._now_s() > self._shared_until_s:
            self._deadline_s = self._now_s() + WRITE_BACK_WAIT_S
        self._table[_DEADLINE] = self._deadline_s
        deadline_s = math.inf if self._is_hard else self._deadline_s

        def lasts() -> bool:
            return self._now_s() < deadline_s and self._is_mounted()

        token = PATIENCE.set(Patience(lasts, is_awaited=lambda: True))
        self._running += 1
        try:
            yield
        except Exception as error:
            self._end(has_timed_out=isinstance(error, errors.NoQuorum))
            raise
        else:
            self._end(has_timed_out=False)
        finally:
            self._running -= 1
            PATIENCE.reset(token)

    def _end(self, *, has_timed_out: bool) -> None:
        if has_timed_out:
            self._shared_until_s = self._now_s() + _QUEUED_S
        else:
            self._deadline_s = self._now_s() + WRITE_BACK_WAIT_S
        if self._running == 1:
            del self._table[_DEADLINE]
