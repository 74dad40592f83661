"""The lock file that allows one daemon per state directory, and the pid file that identifies the daemon.

The lock is flock(2) on the file `lock`. The kernel releases it however the process ends, so there is never a
stale lock. `daemon.pid` is informational and plays no part in locking. A keeper shares the lock with its
daemons, so nothing else can use the directory between two of them.

While the holder serves a mount, `lock` contains the number of the FUSE connection (`mounts.Mount.minor`), and
0 while it serves without a mount. Any other holder is starting or stopping, so it is worth waiting for.
"""

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from aspenfs import errors
from aspenfs.fuse import mounts
from aspenfs.host.state_directory.paths import StateDirectory

# After umount(8) a daemon commits what is left, gives space back, and hands leadership over.
ENDING_S: Final = 40.0
# Until the daemon notices the unmount, `lock` keeps a connection number that another mount may reuse.
NOTICING_S: Final = 2.0
_LOOK_S: Final = 0.02


class StateLock:
    """The exclusive lock on a state directory. Use it as a context manager, or call `release`."""

    __slots__ = ("_descriptor", "_directory")

    def __init__(self, directory: StateDirectory, descriptor: int) -> None:
        self._directory = directory
        self._descriptor = descriptor

    @classmethod
    def acquire(cls, directory: StateDirectory, *, wait_s: float = 0.0) -> Self:
        """Takes the lock and writes `daemon.pid`. Raises Busy, naming the holder's pid, if the lock is taken.

        Waits up to `wait_s` for a holder that serves no mount. The directory must exist. Disk errors are
        raised as OSError.
        """
        descriptor = os.open(directory.lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            begun_s = time.monotonic()
            while not _try_lock(descriptor):
                connection = _connection(descriptor)
                most_s = min(wait_s, NOTICING_S) if is_serving(directory) else wait_s
                if time.monotonic() - begun_s >= most_s:
                    raise errors.Busy(_busy_message(directory, connection))
                time.sleep(_LOOK_S)
            os.ftruncate(descriptor, 0)  # a killed holder may have left its number
            _remove_keeper_files(directory)
            _write_pid(directory)
        except BaseException:
            os.close(descriptor)
            raise
        return cls(directory, descriptor)

    @classmethod
    def inherit(cls, directory: StateDirectory, descriptor: int) -> Self:
        """Goes on with the lock that a keeper holds, and writes `daemon.pid`."""
        _write_pid(directory)
        return cls(directory, descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def serves(self, connection: int | None) -> None:
        """Writes the number of the served FUSE connection into the lock file, or clears it for None."""
        os.ftruncate(self._descriptor, 0)
        if connection is not None:
            with suppress(OSError):  # on a full disk; a second daemon then only waits longer for its refusal
                os.pwrite(self._descriptor, b"%d\n" % connection, 0)

    def release(self) -> None:
        """Removes `daemon.pid` and releases the lock. A second call does nothing."""
        if self._descriptor < 0:
            return
        # The pid file goes first: once the lock is free, a file of that name is the next daemon's.
        self._directory.pid.unlink(missing_ok=True)
        _remove_keeper_files(self._directory)
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)  # also for the keeper
        os.close(self._descriptor)
        self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.release()


def _remove_keeper_files(directory: StateDirectory) -> None:
    directory.keeper_pid.unlink(missing_ok=True)
    directory.keeper_socket.unlink(missing_ok=True)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _connection(descriptor: int) -> int:
    """Returns the number of the FUSE connection in the lock file, or 0 if there is none."""
    text = os.pread(descriptor, 20, 0)
    return int(text) if text.endswith(b"\n") else 0


def _busy_message(directory: StateDirectory, connection: int) -> str:
    """Returns the error message that names the lock's holder and explains how to free the lock."""
    pid = holder_pid(directory)
    holder = "another daemon" if pid is None else f"the daemon with pid {pid}"
    text = f"{directory.path}: this state directory is in use by {holder}"
    advice = "unmount that daemon's mount first"
    other = "name another directory with -o state_dir="
    if not connection and is_serving(directory):
        return f"{text}, which runs without a mount; run `aspen stop` first, or {other}"
    if not connection or pid is None:
        return f"{text}; {advice}, or {other}"
    for process, table in mounts.namespaces():
        for mount in table:
            if mounts.is_of(mount, connection):
                if process == os.getpid():
                    return f"{text}; {advice} (umount {mount.mountpoint}), or {other}"
                return (
                    f"{text}: it is unmounted here, but still mounted at {mount.mountpoint} in another mount "
                    f"namespace, that of process {process} ({_command(process)}); stop that process, or run: "
                    f"nsenter --mount=/proc/{process}/ns/mnt umount {mount.mountpoint}"
                )
    return f"{text}: it is unmounted, but files there are still open; close them, or run: kill {pid}"


def _command(process: int) -> str:
    try:
        return Path(f"/proc/{process}/comm").read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return "already exited"


def holder_pid(directory: StateDirectory) -> int | None:
    """Returns the pid in `daemon.pid`, or None. After a kill, that process may no longer exist."""
    try:
        return int(directory.pid.read_text(encoding="ascii"))
    except FileNotFoundError, ValueError:
        return None


def is_serving(directory: StateDirectory) -> bool:
    """Returns whether the lock file has a number, meaning that its holder still serves."""
    try:
        return directory.lock.read_bytes().endswith(b"\n")
    except OSError:
        return False


def is_dying(pid: int) -> bool:
    """Returns whether the process was killed but still has a thread blocked in the kernel.

    Its files, including locks and FUSE connections, stay open until that thread exits.
    """
    try:
        # The state follows the command's name, which is in parentheses and may contain some.
        state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0]
        return state == b"Z" and len(os.listdir(f"/proc/{pid}/task")) > 1
    except FileNotFoundError, ProcessLookupError:
        return False


def _write_pid(directory: StateDirectory) -> None:
    """Writes `daemon.pid` atomically, by renaming a temporary file. A full disk may leave none."""
    fresh = directory.pid.with_name("daemon.pid.new")
    try:
        fresh.write_text(f"{os.getpid()}\n", encoding="ascii")
        fresh.replace(directory.pid)
    except OSError:  # on a full disk, overwriting the old file needs no new block
        with suppress(OSError):
            fresh.unlink(missing_ok=True)
        with suppress(OSError), directory.pid.open("r+", encoding="ascii") as file:
            file.write(f"{os.getpid()}\n")
            file.truncate()
