"""Reads and writes `waiting.json` in the state directory: the files whose writes wait in an outage.

    {"paths": ["files/reports/today.csv", "kv/last-run"]}

The daemon keeps the file for as long as they wait (`status/waiting_writes.py`). So `aspen restart` can refuse
meanwhile, and a daemon that finds the file at its start knows what the last one may have lost. A client's
directory does not outlast a reboot, so its record has a copy in `/var/lib/aspenfs-clients`, or for other
users than root beside their default state directory.
"""

import json
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.host import identity, paths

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


def _copies(state_dir: Path) -> list[Path]:
    """Returns the files that hold the record."""
    copies = [state_dir / _NAME]
    if state_dir.parent == paths.runtime_path(os.geteuid()):
        with suppress(errors.InvalidArgument):  # this user has no home
            lasting = paths.default_state_path(os.environ, os.geteuid()).with_name("aspenfs-clients")
            copies.append(lasting / f"{state_dir.name}-{_NAME}")
    return copies


def read(state_dir: Path) -> FileList | None:
    for copy in _copies(state_dir):
        with suppress(OSError, ValueError, TypeError):  # a damaged record must keep no daemon from starting
            return FileList(**json.loads(copy.read_bytes()))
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
    for copy in _copies(state_dir):
        if files is not None:
            copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            identity.write_file(copy, json.dumps(files._asdict()).encode() + b"\n")
        elif copy.exists():
            identity.remove_file(copy)
