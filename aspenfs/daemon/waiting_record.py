"""Reads and writes `waiting.json` in the state directory: the files whose writes wait in an outage.

    {"paths": ["files/reports/today.csv", "kv/last-run"]}

The daemon keeps the file for as long as they wait (`status/waiting_writes.py`). So `aspen restart` can refuse
meanwhile.
"""

import json
import os
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.host import presence
from aspenfs.host.state_directory import identity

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
    with suppress(OSError, ValueError, TypeError):  # a damaged record must keep no daemon from starting
        return FileList(**json.loads((state_dir / _NAME).read_bytes()))
    return None


def price(mountpoint: str) -> str:
    """Returns the way to end the wait of a mount's writes, and what that costs."""
    unmount = shlex.join(["umount", "-f", "-l", mountpoint])
    return (
        f"`{unmount}` or stopping the daemon ends the wait, but then their bytes are only kept on this "
        "host, and their programs may still exit with 0"
    )


def write(state_dir: Path, files: FileList | None) -> None:
    """Replaces the record durably, or removes it for None."""
    path = state_dir / _NAME
    if files is not None:
        identity.write_file(path, json.dumps(files._asdict()).encode() + b"\n")
    elif presence.exists(path):
        identity.remove_file(path)
