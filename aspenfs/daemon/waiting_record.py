"""Reads and writes `waiting.json` in the state directory: the files whose writes wait in an outage.

    {"paths": ["files/reports/today.csv", "kv/last-run"]}

The daemon keeps the file for as long as they wait (`status/waiting_writes.py`). So `aspen restart` can refuse
meanwhile, and a daemon that finds the file at its start knows what the last one may have lost.
"""

import json
import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.host import identity

LOSS_WARNING_S: Final = 24 * 3600  # an outage may be over long before anybody looks
LOSS_ADVICE: Final = "write them again, even if their programs exited with 0; this warning clears after a day"
_NAME: Final = "waiting.json"
_SHOWN_MAX: Final = 20  # a message has no more paths


def printable(path: bytes) -> str:
    return repr(os.fsdecode(path))[1:-1]


class FileList(NamedTuple):
    """Files for a message, which shows only the first of many."""

    paths: Sequence[str]  # each is below the mountpoint, and `printable`

    @property
    def total(self) -> int:
        return len(self.paths)

    @property
    def is_abridged(self) -> bool:
        return self.total > _SHOWN_MAX

    def __str__(self) -> str:
        rest = f" and {self.total - _SHOWN_MAX} more" if self.is_abridged else ""
        return ", ".join(self.paths[:_SHOWN_MAX]) + rest


def read(state_dir: Path) -> FileList | None:
    try:
        return FileList(**json.loads((state_dir / _NAME).read_bytes()))
    except (OSError, ValueError, TypeError):  # a damaged record must keep no daemon from starting
        return None


def price(mountpoint: str) -> str:
    """Returns the way to end the wait of a mount's writes, and what that costs."""
    unmount = shlex.join(["umount", "-f", "-l", mountpoint])
    return (
        f"`{unmount}` or stopping the daemon ends the wait, but loses what these files have not saved, "
        "and their programs may still exit with 0"
    )


def write(state_dir: Path, files: FileList | None) -> None:
    """Replaces the record durably, or removes it for None."""
    if files is None:
        identity.remove_file(state_dir / _NAME)
    else:
        identity.write_file(state_dir / _NAME, json.dumps(files._asdict()).encode() + b"\n")
