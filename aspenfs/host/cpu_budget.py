"""Bounds the CPU time of a library's work on users' text, such as highlighting or comparing it.

The budget uses a signal, so it works only in the main thread: of a command, or of a rendering process.
"""

import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

BUDGET_S: Final = 2.0

_too_slow: Final = deque[int](maxlen=256)  # hashes of texts that are not tried again


class _Spent(BaseException):
    """Raised when the CPU budget runs out. As a BaseException it passes a library's `except Exception`."""


class CpuBudget:
    """The CPU time that one page or one diff may spend."""

    def __init__(self, seconds: float = BUDGET_S) -> None:
        self._whole_s = self._left_s = seconds
        self._is_running = False

    def run[T](self, text: str, work: Callable[[], T]) -> T | None:
        """Returns the result of `work`, which processes `text`; None if time or memory ran out, or a lexer
        failed.
        """
        if self._left_s <= 0 or hash(text) in _too_slow:
            return None
        began_s = time.process_time()
        result = None
        # A text counts as too slow only if it had more than half of the whole budget.
        had_enough = self._left_s > self._whole_s / 2
        signal.signal(signal.SIGPROF, self._interrupt)
        with suppress(_Spent, Exception):
            try:
                self._is_running = True
                signal.setitimer(signal.ITIMER_PROF, self._left_s, 0.1)
                result = work()
            finally:
                self._is_running = False
        signal.setitimer(signal.ITIMER_PROF, 0)
        self._left_s -= time.process_time() - began_s
        if result is None and had_enough:
            _too_slow.append(hash(text))
        return result

    def _interrupt(self, *_: object) -> None:
        if self._is_running:
            self._left_s = 0
            raise _Spent
