"""The daemon's log: `daemon.log` in the state directory, and in the foreground stderr too.

Belongs here: the handlers, and rotating the file while the daemon runs. Not here: the bound on repeated
records (`flood.py`).
"""

import faulthandler
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs.daemon.flood import FloodFilter
from aspenfs.limits import DAEMON_LOG_BYTES_MAX

_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"


def open_log(path: Path) -> int:
    """A descriptor that appends to the log."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


class LogFile(logging.Handler):
    """Appends to `path`, which moves to PATH.1 when it has more than `bytes_max`. A record that the disk
    refuses is dropped.

    `streams` are the descriptors that lead to this file too, and follow it to the new one. If there are
    none, each record is also written to stderr.
    """

    def __init__(self, path: Path, streams: tuple[int, ...], bytes_max: int = DAEMON_LOG_BYTES_MAX) -> None:
        super().__init__()
        self._path, self._streams, self._bytes_max = path, streams, bytes_max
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
        if self._descriptor is None:
            self._descriptor = open_log(self._path)
        if os.fstat(self._descriptor).st_size > self._bytes_max:
            with suppress(FileNotFoundError):  # somebody has moved or removed it
                self._path.replace(self._path.with_name(self._path.name + ".1"))
            former, self._descriptor = self._descriptor, open_log(self._path)
            os.close(former)
            for stream in self._streams:
                os.dup2(self._descriptor, stream)
        return self._descriptor


def begin(path: Path, level: str, *, foreground: bool) -> None:
    """Sends the records of this process to the log. In the background its stdout and stderr are that file."""
    handler = LogFile(path, () if foreground else (sys.stdout.fileno(), sys.stderr.fileno()))
    handler.addFilter(FloodFilter())
    logging.basicConfig(handlers=[handler], level=level.upper(), format=_FORMAT)
    faulthandler.enable()  # after SIGABRT from the watchdog, stderr shows where each thread was
