"""Lets the hosts of a service apply a change one at a time, by flock(2) on a file of the mount.

The holder of the lock writes a line into the file before it applies a change, and removes the line when its
program has stayed up. So a line without a lock is a failure, even if the whole host was lost. No start
removes it: a service manager tries bad values again and again, and one attempt may be slow to fail.

The line gets its newline only at the moment when the change is applied. Until then the program has its old
values, and may well die of those. So a line without a lock and without a newline is no failure: nobody has
tried the change, and the next host does. Release 0.6.0 ignores the newline, and always writes it at once.

The line does not identify the change: a digest would let its readers guess passwords, and hosts may have
inputs of their own. Instead, each host notes its own inputs when it first sees a line, and waits for them to
change. A host that sees the line late may hold a good change back, but never applies the bad one.
"""

import fcntl
import os
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.secrets.cli.run.inputs import POLL_S, InputState
from aspenfs.features.secrets.cli.run.process import say, shown
from aspenfs.features.secrets.cli.run.readings import place_in_cluster
from aspenfs.host import presence

_NOTICE_S: Final = 2 * POLL_S  # in which the other hosts see a line, before its failure can prompt a repair
_LEAD: Final = b"the turn of "
_LINE_BYTES_MAX: Final = 256
_ADVICE: Final = "give --turns a file of its own in kv/ or files/, which the service's user can write"


class Turns:
    """One host's use of the file. All methods raise OSError and Failure."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._locked: int | None = None
        self._own = b""  # the line that `end` removes
        self._is_proven = False  # by a first lock: access(2) does not show that an export is read-only
        self._seen = b""
        self._suspect: InputState | None = None  # the inputs at the first sight of `_seen`, until they change

    def verify(self, watched: Sequence[str]) -> bytes:
        """Returns the file's line, or raises Failure if that file is unfit for --turns.

        It only reads, so that it works in an outage.
        """
        real = Path(os.path.realpath(self._path))
        nearest = str(real if presence.exists(real) else real.parent)
        if (place := place_in_cluster(nearest)) is None:
            reason = "is not on a mount of aspenfs, so other hosts cannot see it"
        elif place.is_relative_to("secrets"):
            reason = "is a secret, so each poll would be audited"
        elif any(real.is_relative_to(os.path.realpath(path)) for path in watched):
            reason = "is watched, so each turn would be a change"
        elif not os.access(nearest, os.W_OK):
            reason = "cannot be written"
        else:
            return self._line()
        raise Failure(f"{shown(self._path)} {reason}", advice=_ADVICE)

    def note_start(self, line: bytes, state: InputState) -> None:
        """Remembers the line that `verify` has returned, with the inputs that were read after it."""
        if line:
            self._seen = line
            self._suspect = state
            say(f"{escape_bytes(line)} has not succeeded, but a start always gets the newest values")

    def observe(self, read_inputs: Callable[[], InputState]) -> None:
        """Reads the line. If another host has written a new one, the present inputs become suspect."""
        if (line := self._line()) != self._seen:
            self._suspect = read_inputs() if line and line != self._own else None
            self._seen = line

    def forget_unless(self, state: InputState) -> None:
        """Ends the suspicion unless `state` still has the suspect values.

        `state` must have been read after the last `observe`.
        """
        if self._suspect and not state.has_values_of(self._suspect):
            self._suspect = None

    def take(self, read_inputs: Callable[[], InputState]) -> None:
        """Gets the lock, or raises Failure with the reason to wait."""
        if self._suspect:
            self._forget_if_untried()
        if not self._lock():
            raise Failure("another host is taking its turn")
        self.observe(read_inputs)
        if self._suspect:  # a line has appeared since this poll began, and the next poll judges it
            self._unlock()
            raise Failure("another host has had its turn")

    def announce(self) -> None:
        """Writes this host's line, and gives the other hosts time to see it."""
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        self._own = _LEAD + os.fsencode(f"{os.uname().nodename} at {when} ({secrets.token_hex(4)})")
        self._write(self._own)
        time.sleep(_NOTICE_S)

    def begin_trial(self) -> None:
        """Makes the program's end count as a failure of the change. Call it just before that is applied."""
        self._write(self._own + b"\n")

    def end(self) -> None:
        """Lets the next host go on. Call it at each poll, since it may have to get the lock again."""
        try:
            if (self._own or not self._is_proven) and self._lock():
                if self._own and self._line() == self._own:
                    self._write(b"")
                self._own = b""
            self._is_proven = True
        finally:
            self._unlock()

    def _line(self) -> bytes:
        try:
            with open(self._path, "rb") as file:
                line = file.read(_LINE_BYTES_MAX).strip()
        except FileNotFoundError:
            return b""
        if line and not line.startswith(_LEAD):
            raise Failure(
                f"cannot use {shown(self._path)} for --turns: it has other content, which would be erased",
                advice=_ADVICE,
            )
        return line

    def _forget_if_untried(self) -> None:
        """Ends the suspicion if the line's host has left before it applied the change, or raises Failure."""
        turn = escape_bytes(self._seen)
        with open(self._path, "rb") as file, suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            content = file.read(_LINE_BYTES_MAX)
            fcntl.flock(file, fcntl.LOCK_UN)  # close(2) may return before its release, and `take` locks next
            if content == self._seen:  # which has no newline
                self._suspect = None
                return
            if content.strip() == self._seen:
                raise Failure(
                    f"{turn} has failed: store other values, "
                    f"or empty {shown(self._path)} to retry the current ones"
                )
        raise Failure(f"waiting for {turn} to end")

    def _lock(self) -> bool:
        if self._locked is None:
            self._locked = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o666)
        try:
            fcntl.flock(self._locked, fcntl.LOCK_EX | fcntl.LOCK_NB)  # also if it is held: it may be lost
        except OSError as error:
            self._unlock()
            if not isinstance(error, BlockingIOError):
                raise OSError(error.errno, error.strerror, self._path) from None
        return self._locked is not None

    def _unlock(self) -> None:
        descriptor, self._locked = self._locked, None
        if descriptor is not None:
            with suppress(OSError):  # `_write` has reported it
                os.close(descriptor)

    def _write(self, content: bytes) -> None:
        assert self._locked is not None
        try:
            os.pwrite(self._locked, content, 0)
            os.ftruncate(self._locked, len(content))
            os.fsync(self._locked)
        except OSError as error:
            self._unlock()
            raise OSError(error.errno, error.strerror, self._path) from None
