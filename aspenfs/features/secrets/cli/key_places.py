"""Keeps the keys that open the secrets out of aspenfs, where they would lie beside what they protect."""

import os
import sys
from pathlib import Path
from typing import IO, Final

import click

from aspenfs.console.output import Failure
from aspenfs.host.mount_table import aspen_mounts

_DANGER: Final = "is inside a mount of aspenfs, so every member and every backup has a copy"
_ADVICE: Final = (
    "keep key shares and auto-unseal keys on a host's own disk, and copy them to other hosts with ssh"
)


def require_outside_mounts(file: Path | IO[str], advice: str = _ADVICE) -> None:
    """Raises Failure if a key file, or the standard input or output for shares, is or would be in a mount."""
    if _is_in_mount(file):
        name = file if isinstance(file, Path) else f"standard {'input' if file is sys.stdin else 'output'}"
        raise Failure(f"{name} {_DANGER}", advice=advice)


def warn_if_in_mount(file: Path, advice: str) -> None:
    """Warns about a key in a mount that may have another purpose, such as SOPS."""
    if _is_in_mount(file):
        click.echo(f"aspen: {file} {_DANGER}: {advice}", err=True)


def _is_in_mount(file: Path | IO[str]) -> bool:
    """Compares devices, so links and bind mounts count."""
    try:
        status = os.stat(
            (file if file.exists() else file.parent) if isinstance(file, Path) else file.fileno()
        )
        return any(os.makedev(mount.major, mount.minor) == status.st_dev for mount in aspen_mounts())
    except OSError:  # a stream without a descriptor, or a path whose use will fail too
        return False
