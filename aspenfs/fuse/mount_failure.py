"""Finds out why libfuse cannot mount. It and fusermount3 write the cause only to stderr."""

import os
from collections.abc import Callable
from typing import Final

from aspenfs.host import linux

_REMEDIES: Final = {
    "Operation not permitted": (
        "mounting needs CAP_SYS_ADMIN or a setuid fusermount3: give a container --cap-add SYS_ADMIN, and a "
        "user's service NoNewPrivileges=no"
    ),
    "Permission denied": (
        "check the mountpoint's permissions, and `journalctl -k` for a denial by AppArmor or SELinux: Ubuntu "
        "lets users mount only in places such as their home, and Docker needs --security-opt "
        "apparmor=unconfined"
    ),
    "Invalid argument": (
        "`journalctl -k` names the option that the kernel has refused: context= and its relatives need "
        "SELinux to be enabled, and a label that its policy knows"
    ),
    "no write access": "choose a mountpoint that you own, or mount as root",
    "failed to exec": "install fusermount3 (Debian: apt-get install fuse3), or mount with CAP_SYS_ADMIN",
    "too many FUSE": "raise mount_max in /etc/fuse.conf",
}


def retry(mount: Callable[[], None]) -> str:
    """Repeats a failed `mount` with stderr captured. Returns the cause and the remedy, or "" if it works now.

    A first attempt is not captured, since a child that another thread starts would inherit the redirection.
    """
    with open(linux.memfd_create("aspenfs-mount"), "w+", errors="replace") as captured:
        stderr = os.dup(2)
        os.dup2(captured.fileno(), 2)
        try:
            mount()
        except RuntimeError as error:
            captured.seek(0)
            cause = "; ".join(line.strip() for line in captured if line.startswith("fuse")) or str(error)
            return "; ".join([cause, *(remedy for words, remedy in _REMEDIES.items() if words in cause)])
        finally:
            os.dup2(stderr, 2)
            os.close(stderr)
    return ""
