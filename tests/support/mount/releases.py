"""Nodes of an earlier release, for tests in which old and new ones meet (`tests/compat/`)."""

import compileall
import functools
import re
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from tests.support.mount.mounting import ROOT, Mount
from tests.support.sizes import cases

COMPAT: Final = ROOT / "tests" / "compat"


class Release:
    """An earlier release, unpacked. Close it.

    `version` is what it calls itself, such as 0.4.0.dev0, and `name` is that without the suffix.
    """

    def __init__(self, wheel: str | Path) -> None:
        self.version = Path(wheel).name.split("-")[1]
        self.name = self.version.partition(".dev")[0]
        self.path = Path(tempfile.mkdtemp(prefix="aspen-release-"))
        with zipfile.ZipFile(COMPAT / wheel) as archive:
            archive.extractall(self.path)
        # The installed script `aspen` is that of the code under test, and imports this module.
        if not (start := self.path / "aspenfs/cli/start.py").exists():
            start.write_text("from aspenfs.cli.aspen import main\n")
        compileall.compile_dir(self.path, quiet=1)

    def used_by(self, node: Mount) -> None:
        """From its next start on; its commands at once."""
        node.environment["PYTHONPATH"] = str(self.path)

    def close(self) -> None:
        shutil.rmtree(self.path)


FIRST: Final = functools.partial(Release, "aspenfs-0.1.0-py3-none-any.whl")
SECOND: Final = functools.partial(Release, "aspenfs-0.2.0.dev0-py3-none-linux_x86_64.whl")
THIRD: Final = functools.partial(Release, "aspenfs-0.3.0.dev0-py3-none-linux_x86_64.whl")
FOURTH: Final = functools.partial(Release, "aspenfs-0.4.0.dev0-py3-none-linux_x86_64.whl")
FIFTH: Final = functools.partial(Release, "aspenfs-0.5.0.dev0-py3-none-linux_x86_64.whl")
# The releases that have a keeper and clients, by name, with the newest last.
RECENT: Final = {"0.3.0": THIRD, "0.4.0": FOURTH, "0.5.0": FIFTH}


def recent_cases() -> list[str]:
    """Returns the names in `RECENT` that this run tests: the newest, and with `--long` all."""
    *older, last = RECENT
    return cases(last, long=older)


def upgrade(node: Mount) -> None:
    """To the code under test, from its next start on."""
    node.environment["PYTHONPATH"] = str(ROOT)


def unpack_state(directory: Path, commit: str = "61cef80") -> None:
    """Makes `directory`, which is not there yet, the state directory that a release has written."""
    with tempfile.TemporaryDirectory(dir=directory.parent) as unpacked:
        subprocess.run(
            ["tar", "--sparse", "-xJf", COMPAT / f"state-{commit}.tar.xz", "-C", unpacked], check=True
        )
        next(Path(unpacked).rglob("wal")).parent.rename(directory)


def surface(kind: str) -> list[str]:
    """Returns the items of one kind, such as `option`, that release 0.5.0 offers to scripts."""
    items = re.findall(rf"(?m)^{kind} +(.*)", (COMPAT / "surface-0.5.0.txt").read_text())
    assert items
    return items
