"""Nodes of an earlier release, for tests in which old and new ones meet (`tests/compat/`)."""

import compileall
import functools
import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from tests.mount.mounting import ROOT, Mount

COMPAT: Final = ROOT / "tests" / "compat"


class Release:
    """An earlier release, unpacked. Close it."""

    def __init__(self, wheel: str) -> None:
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


def upgrade(node: Mount) -> None:
    """To the code under test, from its next start on."""
    node.environment["PYTHONPATH"] = str(ROOT)


def unpack_state(directory: Path) -> None:
    """Makes `directory`, which is not there yet, the state directory that release 0.1.0 has written."""
    above = directory.parent
    subprocess.run(["tar", "--sparse", "-xJf", COMPAT / "state-61cef80.tar.xz", "-C", above], check=True)
    (above / "stateref").rename(directory)


def unpack_second_state(directory: Path) -> None:
    """Makes `directory`, which is not there yet, the state directory that release 0.2.0 has written."""
    directory.mkdir(mode=0o700)
    archive = COMPAT / "state-d8a8600.tar.xz"
    subprocess.run(["tar", "--sparse", "--strip-components=2", "-xJf", archive, "-C", directory], check=True)
