"""`umount.fuse.aspen DIR [-flnrv] [-N NAMESPACE] [-t TYPE]`: umount(8) runs it for a mount with `_netdev`.

It unmounts, and returns when the daemon has ended. Without it systemd would go on to stop the network and
unmount the state's disk while the daemon commits what is left and hands leadership over.
For other mounts umount(8) may not look up the subtype, and then runs no helper.
The program is a link to `mount.aspen`, which looks at the name that it was called by.
"""

import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from aspenfs.cli.remount import served_with
from aspenfs.daemon.lock import ENDING_S, NOTICING_S, holder_pid, is_serving
from aspenfs.daemon.paths import StateDirectory

NAME: Final = "umount.fuse.aspen"
_LOOK_S: Final = 0.02


def main(arguments: Sequence[str]) -> int:
    """The exit code of umount(8), which passes the mountpoint first, resolved."""
    options = served_with(arguments[0]) if arguments and "-N" not in arguments else None
    directory = StateDirectory(Path(options.state_dir)) if options is not None else None
    pid = holder_pid(directory) if directory is not None else None
    words = list(arguments)
    if "-t" in words:  # for umount(8) itself it would select mounts
        del words[words.index("-t") : words.index("-t") + 2]
    # umount(8) may run its helper without a PATH.
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", **os.environ}
    command = ["umount", "--internal-only", "--no-canonicalize", *words]
    code = subprocess.run(command, env=environment, check=False).returncode
    if code == 0 and directory is not None and pid is not None and "-l" not in arguments:
        wait_for_end(directory, pid)
    return code


def wait_for_end(directory: StateDirectory, pid: int) -> None:
    """Does not wait for a daemon that goes on serving, for instance a bind mount."""
    begun_s = time.monotonic()
    while _has_files(pid):  # its log is open for a moment after it has given up the lock
        if time.monotonic() - begun_s > (NOTICING_S if is_serving(directory) else ENDING_S):
            return
        time.sleep(_LOOK_S)


def _has_files(pid: int) -> bool:
    """False for a zombie too."""
    try:
        return bool(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return False
