"""Finds out whether unlocked memory could reach a disk, and has the words for that risk and its remedy."""

from pathlib import Path
from typing import Final

RISK: Final = "the keys of the secrets could be swapped to a disk, since this member may not lock memory"
REMEDY: Final = (
    "turn swap off, or start the member again with CAP_IPC_LOCK (--cap-add IPC_LOCK) or 64 MB of lockable "
    "memory (ulimit -l 65536, LimitMEMLOCK=64M)"
)
REFUSAL: Final = (
    f"{RISK}: {REMEDY}; to accept that, give it the option mlock=optional, for a systemd unit in "
    "ASPEN_OPTIONS of /etc/aspenfs/INSTANCE.conf"
)


def is_on() -> bool:
    try:
        lines = Path("/proc/swaps").read_bytes().splitlines()
    except FileNotFoundError:  # the kernel was built without swap
        return False
    except OSError:  # a sandbox forbids the look, so there may be some
        return True
    return len(lines) > 1  # the first line is the heading
