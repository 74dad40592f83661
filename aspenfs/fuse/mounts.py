"""Finds, probes, recovers, aborts and tunes FUSE mounts through the mount table and the kernel's controls.

A hung mount cannot hang the caller: the table is read from /proc, and the one call that has to go through the
mount itself is made by a child process with a deadline. All functions block for some ms at most (`probe` up
to its deadline, and `await_first_answers` without one); from an event loop, call them in a thread.

Without a keeper, a killed daemon keeps its mount until its last thread has ended. A thread that syncs ends
when the disk answers. A thread that sends an invalidation may wait for a request that no daemon has read, and
then neither ends by itself. `mount.aspen` recognizes such a mount (the main thread is gone, others are not,
and the mount hangs) and aborts its connection, which frees both.
"""

import ctypes
import enum
import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aspenfs.host.mount_table import MountInfo, parse_mountinfo, read_mounts

FUSECTL: Final = Path("/sys/fs/fuse/connections")
BDI: Final = Path("/sys/class/bdi")
OUR_TYPES: Final = frozenset({"fuse", "fuse.aspen"})
_STATFS: Final = "import os, sys\ntry: os.statvfs(sys.argv[1])\nexcept OSError as e: sys.exit(e.errno % 256)"
PROBE_S: Final = 2.0  # a live daemon answers within this, or counts as hung

_STACKED_MAX: Final = 16  # `recover_stale` removes at most this many stacked mounts in one call
# These are flags of umount2(2).
_MNT_FORCE = 1
_MNT_DETACH = 2
_UMOUNT_NOFOLLOW = 8


class MountState(enum.Enum):
    ABSENT = "no FUSE mount of ours is there"
    SERVED = "a daemon answers"
    STALE = "mounted, but its daemon is gone"
    HUNG = "mounted, and its daemon does not answer"


# --- the table ---


def find_mount(directory: str | os.PathLike[str]) -> MountInfo | None:
    """Returns the topmost mount exactly at `directory`, or None. Never accesses that mount."""
    if not directory:  # a member may run without a mount
        return None
    wanted = os.path.abspath(directory)
    mounts = read_mounts()
    mount = _topmost(mounts, wanted)
    if mount is None and wanted != "/":
        # The parents may be symbolic links, the mountpoint itself not: the table has real paths.
        parent, name = os.path.split(wanted)
        mount = _topmost(mounts, os.path.join(os.path.realpath(parent), name))
    return mount


def mountpoints_below(directory: str | os.PathLike[str]) -> list[str]:
    """Returns the mountpoints inside the mount at `directory`."""
    mount = find_mount(directory)
    if mount is None:
        return []
    table = read_mounts()
    return [other.mountpoint for other in table if other.mountpoint.startswith(f"{mount.mountpoint}/")]


def _topmost(mounts: list[MountInfo], mountpoint: str) -> MountInfo | None:
    """Returns the mount at `mountpoint` that no other mount there covers, or None."""
    here = [mount for mount in mounts if mount.mountpoint == mountpoint]
    covered = {mount.parent_id for mount in here}
    top = [mount for mount in here if mount.mount_id not in covered]
    return top[-1] if top else None


def namespaces() -> Iterator[tuple[int, list[MountInfo]]]:
    """Yields a process id and the mount table for each mount namespace that this process may inspect, its own
    first.
    """
    seen: set[str] = set()
    for process in ("self", *filter(str.isdecimal, os.listdir("/proc"))):
        try:
            namespace = os.readlink(f"/proc/{process}/ns/mnt")
            if namespace not in seen:
                table = parse_mountinfo(Path(f"/proc/{process}/mountinfo").read_bytes())
                seen.add(namespace)
                yield os.getpid() if process == "self" else int(process), table
        except OSError:
            continue  # it has ended, or is not ours to look at


def is_of(mount: MountInfo, minor: int) -> bool:
    """Whether a mount belongs to the FUSE connection with this minor device number."""
    return (mount.major, mount.minor) == (0, minor) and mount.fs_type.partition(".")[0] == "fuse"


# --- probing and recovery ---


def probe(directory: str | os.PathLike[str], *, timeout_s: float = PROBE_S) -> MountState:
    """Returns the state of the aspenfs mount at `directory`. Only with SERVED and ABSENT is the path safe to
    touch.

    Another user's mount without allow_other counts as SERVED, because the kernel itself refuses the call.
    """
    mount = find_mount(directory)
    if mount is None or mount.fs_type not in OUR_TYPES:
        return MountState.ABSENT
    # The probe is a statfs, since the kernel may answer a stat from its cache. A child makes it, since
    # nothing can end a thread that waits for an answer.
    status = _child_status(_STATFS, mount.mountpoint, timeout_s)
    if status is None:
        return MountState.HUNG
    return MountState.STALE if status in (errno.ENOTCONN, errno.ECONNABORTED) else MountState.SERVED


def await_first_answers(mountpoint: str) -> None:
    """Blocks until this process's new mount has answered statfs(2) and stat(2).

    Raises OSError if statfs(2) fails.

    Until its first GETATTR the root has mode 0, and the kernel discards a reply that an invalidation has
    overtaken, as that of a takeover does. A child makes the calls: after SIGKILL, a thread would wait for
    ever for the answer of its own process, whose /dev/fuse it keeps open.
    """
    command = [sys.executable, "-I", "-S", "-c", f"{_STATFS}\nos.path.exists(sys.argv[1])", mountpoint]
    if (number := subprocess.run(command, check=False).returncode) > 0:
        raise OSError(number, os.strerror(number), mountpoint)


def is_stale(directory: str | os.PathLike[str], *, timeout_s: float = PROBE_S) -> bool:
    """Whether the daemon of the mount at `directory` is gone, so that every call on it gives ENOTCONN."""
    return probe(directory, timeout_s=timeout_s) is MountState.STALE


def _child_status(code: str, argument: str, timeout_s: float) -> int | None:
    """Runs Python code in a child process and returns its exit status. After the timeout it kills the child
    without waiting for it, and returns None.

    It uses posix_spawn and waitpid, because subprocess waits without a limit for a child that it has killed.
    """
    child = os.posix_spawn(sys.executable, [sys.executable, "-I", "-S", "-c", code, argument], os.environ)
    deadline_s = time.monotonic() + timeout_s
    pause_s = 0.001
    while time.monotonic() < deadline_s:
        ended, status = os.waitpid(child, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.05)
    os.kill(child, signal.SIGKILL)
    time.sleep(pause_s)
    os.waitpid(child, os.WNOHANG)  # this reaps it if the request was not yet read; else init does, in the end
    return None


def recover_stale(directory: str | os.PathLike[str]) -> int:
    """Unmounts the stale aspenfs mounts stacked at `directory`, and returns their number.

    A mount that is served, hung or of another type stays. Raises OSError if the kernel or fusermount3
    refuses.
    """
    for count in range(_STACKED_MAX):
        mount = find_mount(directory)
        if mount is None or not is_stale(directory):
            return count
        detach(mount.mountpoint)
    raise OSError(
        errno.ELOOP,
        f"too many stale mounts are stacked on the mountpoint (limit {_STACKED_MAX})",
        os.fspath(directory),
    )


def detach(mountpoint: str) -> None:
    """Unmounts lazily, as `umount -l` does. Raises OSError."""
    if os.geteuid() == 0:
        _umount2(mountpoint, _MNT_DETACH | _UMOUNT_NOFOLLOW)
        return
    run = subprocess.run(
        ["fusermount3", "-u", "-z", "--", mountpoint], capture_output=True, text=True, check=False
    )
    if run.returncode != 0:
        raise OSError(errno.EPERM, f"fusermount3: {run.stderr.strip()}", mountpoint)


def _umount2(mountpoint: str, flags: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.umount2(os.fsencode(mountpoint), flags) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), mountpoint)


# --- the connection ---


def dev_fuse_fds() -> list[int]:
    """Returns this process's descriptors of /dev/fuse, one per mount that it serves."""
    descriptors = []
    for name in os.listdir("/proc/self/fd"):
        try:
            if os.readlink(f"/proc/self/fd/{name}") == "/dev/fuse":
                descriptors.append(int(name))
        except FileNotFoundError:
            continue  # the descriptor that listed the directory is closed by now
    return sorted(descriptors)


def abort(connection: int, *, fusectl: Path = FUSECTL) -> None:
    """Aborts a FUSE connection: requests in flight fail with ECONNABORTED, later ones with ENOTCONN.
    `connection` is the mount's `minor`.

    It uses fusectl if that is mounted, which the mount's owner may do. Otherwise it forces an umount, which
    needs root and may also remove the mount. Raises OSError if there is no such connection or no permission.
    """
    control = fusectl / str(connection) / "abort"
    if control.exists():
        control.write_text("1\n")
        return
    for mount in read_mounts():
        if is_of(mount, connection):
            try:
                _umount2(mount.mountpoint, _MNT_FORCE | _UMOUNT_NOFOLLOW)
            except OSError as error:
                if error.errno != errno.EBUSY:  # after EBUSY the mount is still in use, but aborted
                    raise
            return
    raise OSError(errno.ENXIO, f"FUSE connection {connection} not found")


def set_read_ahead(directory: str | os.PathLike[str], kib: int) -> None:
    """Sets how far the kernel reads ahead on the mount at `directory`. Needs root; raises OSError if refused.

    1024 makes one READ of 1 MiB out of eight, and cold sequential reads about a third faster. Call it after
    the mount has answered a request: the daemon's reply to INIT lowers it to the kernel's default.
    """
    mount = find_mount(directory)
    if mount is None:
        raise OSError(errno.ENOENT, "not a mountpoint", os.fspath(directory))
    (BDI / f"{mount.major}:{mount.minor}" / "read_ahead_kb").write_text(f"{kib}\n")
