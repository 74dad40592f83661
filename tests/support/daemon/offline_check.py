"""Damages a state directory, and checks it without a daemon."""

from mmap import PAGESIZE
from pathlib import Path

from aspenfs.daemon.check.node import CheckFinding, check_offline
from aspenfs.host.state_directory.paths import StateDirectory


def check(directory: Path, *, repair: bool) -> list[CheckFinding]:
    return list(check_offline(StateDirectory(directory), repair=repair, done=lambda totals: None))


def damage_pages(directory: Path, data: bytes) -> None:
    """Changes the number in the head of each page of LMDB that holds `data`."""
    content = bytearray((directory / "data.mdb").read_bytes())
    for start in range(0, len(content), PAGESIZE):
        content[start] ^= data in content[start : start + PAGESIZE]
    (directory / "data.mdb").write_bytes(content)
