"""Rate-limits repeated log records, so that a failing disk under a busy program is not filled with error
messages.
"""

import logging
import threading
import time
from collections.abc import Callable
from typing import Final

from aspenfs.lru import Lru

RECORDS_MAX: Final = 30  # of one kind
PERIOD_S: Final = 60.0
_KINDS_MAX: Final = 1_000


class RateLimitFilter(logging.Filter):
    """Passes the first RECORDS_MAX records of each kind per period, and later reports how many were dropped.

    Records are of the same kind if they have the same logger and format string.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._kinds = Lru[tuple[str, object], tuple[float, int]](_KINDS_MAX)
        self._lock = threading.RLock()  # any thread logs

    def filter(self, record: logging.LogRecord) -> bool:
        with self._lock:
            return self._count(record) < RECORDS_MAX

    def _count(self, record: logging.LogRecord) -> int:
        """Counts the record, and returns how many of its kind came before it in this period."""
        kind = record.name, record.msg
        now = self._clock()
        began, count = self._kinds.get(kind) or (now, 0)
        if now - began >= PERIOD_S:
            if count > RECORDS_MAX:
                record.msg = f"{record.getMessage()} ({count - RECORDS_MAX} like this were left out before)"
                record.args = None
            began, count = now, 0
        self._kinds.keep(kind, (began, count + 1))
        return count
