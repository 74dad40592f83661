"""Sets up and rotates the daemon's log: `daemon.log` in the state directory, and also stderr in the
foreground.

Repeated records are rate-limited, so that a failing disk under a busy program is not filled with errors.
"""

import faulthandler
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs.limits import DAEMON_LOG_BYTES_MAX
from aspenfs.lru import Lru

_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"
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
        # Maps (logger, format string) to the start of its period and its count of records.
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
                record.msg = f"{record.getMessage()} ({count - RECORDS_MAX} similar messages were suppressed)"
                record.args = None
            began = now
            count = 0
        self._kinds.keep(kind, (began, count + 1))
        return count


def open_log(path: Path) -> int:
    """Opens the log file for appending, and returns the descriptor."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


class LogFile(logging.Handler):
    """A log handler that appends to `path` and rotates it to PATH.1 above `bytes_max`. Records that cannot be
    written are dropped. It opens `path` again if another program has moved or removed the file.

    `streams` are descriptors that also point to this file; they are redirected at each rotation. If there are
    none, each record is also written to stderr.
    """

    def __init__(self, path: Path, streams: tuple[int, ...], bytes_max: int = DAEMON_LOG_BYTES_MAX) -> None:
        super().__init__()
        self._path = path
        self._streams = streams
        self._bytes_max = bytes_max
        self._descriptor: int | None = None

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record) + "\n"
        except Exception:  # a mistake in a call must not end its caller
            self.handleError(record)
            return
        if not self._streams:
            with suppress(OSError):
                print(line, end="", file=sys.stderr, flush=True)
        with suppress(OSError):
            os.write(self._current(), line.encode(errors="backslashreplace"))

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)
        super().close()

    def _current(self) -> int:
        """Returns the descriptor to write to, after reopening a moved file or rotating a full one."""
        if self._descriptor is None:
            self._descriptor = open_log(self._path)
        opened = os.fstat(self._descriptor)
        is_named = False
        with suppress(FileNotFoundError):
            is_named = os.path.samestat(opened, self._path.stat())
        if not is_named or opened.st_size > self._bytes_max:
            if is_named:
                self._path.replace(self._path.with_name(self._path.name + ".1"))
            former, self._descriptor = self._descriptor, open_log(self._path)
            os.close(former)
            for stream in self._streams:
                os.dup2(self._descriptor, stream)
        return self._descriptor


def begin(path: Path, level: str, *, foreground: bool) -> None:
    """Configures logging for this process. In the background, stdout and stderr must already point
    to `path`.
    """
    handler = LogFile(path, () if foreground else (sys.stdout.fileno(), sys.stderr.fileno()))
    handler.addFilter(RateLimitFilter())
    logging.basicConfig(handlers=[handler], level=level.upper(), format=_FORMAT)
    faulthandler.enable()  # after SIGABRT from the watchdog, stderr shows where each thread was
