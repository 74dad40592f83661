"""Keeps the keys that open the secrets out of aspenfs, where they would lie beside what they protect."""

import os
from pathlib import Path
from typing import IO, Final

import click

from aspenfs.console.output import Failure

_DANGER: Final = "is inside a mount of aspenfs, so every member and every backup has a copy"


def require_outside_mounts(file: Path | IO[str]) -> None:
    """Raises Failure if a key file, or the standard output for shares, is or would be in a mount."""
    if _is_in_mount(file):
        raise Failure(
            f"{file if isinstance(file, Path) else 'standard output'} {_DANGER}",
            advice="keep what opens the secrets on a host's own disk, and copy it to other hosts by ssh",
        )


def warn_if_in_mount(file: Path | IO[str], advice: str) -> None:
    """Warns about a key file, or the standard input with shares, that is in a mount."""
    if _is_in_mount(file):
        click.echo(
            f"aspen: {file if isinstance(file, Path) else 'standard input'} {_DANGER}: {advice}", err=True
        )


def _is_in_mount(file: Path | IO[str]) -> bool:
    """Compares devices, so links and bind mounts count. Importing `aspenfs.fuse` would load libfuse."""
    try:
        found = os.stat((file if file.exists() else file.parent) if isinstance(file, Path) else file.fileno())
        mounts = Path("/proc/self/mountinfo").read_bytes().splitlines()
    except OSError:  # a stream without a descriptor, or a path whose use will fail too
        return False
    device = b"%d:%d" % (os.major(found.st_dev), os.minor(found.st_dev))
    return any(b" - fuse.aspen " in line and line.split()[2] == device for line in mounts)
