"""`umount.fuse.aspen DIR [-flnrv] [-N NAMESPACE] [-t TYPE]`: the helper that umount(8) runs for a mount with
`_netdev`.

It unmounts and then waits for the daemon and its keeper to exit. Otherwise systemd would stop the network and
unmount the state's disk while the daemon is still committing changes and transferring leadership. For other
mounts umount(8) may not look up the subtype, and then runs no helper.

It also stops the mount unit that `system/aspenfs-generator` writes.

The program is a symlink to `mount.aspen`, which dispatches on the name that it was called by.
"""

import os
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs.cli.mounts.remount import running_options
from aspenfs.daemon.state_lock import ENDING_S, NOTICING_S, holder_pid, is_serving
from aspenfs.host import mountpoint, systemctl, systemd
from aspenfs.host.state_directory.paths import StateDirectory

NAME: Final = "umount.fuse.aspen"
_LOOK_S: Final = 0.02
_JOBS_LOOK_S: Final = 0.1
_USERS_S: Final = 600.0  # ends the wait for a unit that is ordered between the service and its mount unit


def main(arguments: Sequence[str]) -> int:
    """Runs umount(8), waits for the daemon to exit, and returns umount's exit code. The first argument is the
    resolved mountpoint.
    """
    is_for_mount_unit = systemd.MOUNT_UNIT_VARIABLE in os.environ
    if is_for_mount_unit:
        _wait_for_users_of_service(arguments[0])
    options = running_options(arguments[0]) if arguments and "-N" not in arguments else None
    directory = StateDirectory(Path(options.state_dir)) if options is not None else None
    pid = _last_pid(directory) if directory is not None else None
    words = list(arguments)
    if "-t" in words:  # for umount(8) itself it would select mounts
        del words[words.index("-t") : words.index("-t") + 2]
    # umount(8) may run its helper without a PATH.
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **os.environ}
    command = ["umount", "--internal-only", "--no-canonicalize", *words]
    code = subprocess.run(command, env=environment, check=False).returncode
    if code == 0 and directory is not None and pid is not None and "-l" not in arguments:
        wait_for_end(directory, pid)
    if code == 0 and is_for_mount_unit:  # the mount may be older than the release that protects at the start
        mountpoint.protect(arguments[0])
    return code


def _wait_for_users_of_service(path: str) -> None:
    """Waits until the stopping units with After=aspenfs@INSTANCE.service have stopped.

    systemd orders them against the service alone, but the mount unit stops before the service does.
    """
    end_s = time.monotonic() + _USERS_S
    with suppress(OSError):  # a systemd that does not answer must not keep the mount
        users = systemctl.related(systemd.service(path), "Before") - {systemd.mount_unit(path)}
        while users & systemctl.jobs("stop", "restart") and time.monotonic() < end_s:
            time.sleep(_JOBS_LOOK_S)


def _last_pid(directory: StateDirectory) -> int | None:
    """Returns the pid of the keeper, which ends after the daemon, or else that of the daemon."""
    with suppress(OSError, ValueError):
        if _has_files(keeper := int(directory.keeper_pid.read_text(encoding="ascii"))):
            return keeper
    return holder_pid(directory)


def wait_for_end(directory: StateDirectory, pid: int) -> None:
    """Waits up to ENDING_S for the process to exit, but only briefly if the daemon keeps serving, for
    instance a bind mount.
    """
    begun_s = time.monotonic()
    while _has_files(pid):  # its log is open for a moment after it has given up the lock
        if time.monotonic() - begun_s > (NOTICING_S if is_serving(directory) else ENDING_S):
            return
        time.sleep(_LOOK_S)


def _has_files(pid: int) -> bool:
    """Returns whether the process has open descriptors. A zombie has none."""
    try:
        return bool(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return False
