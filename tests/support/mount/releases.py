"""Nodes of an earlier release, for tests in which old and new ones meet (`tests/compat/`)."""

import functools
import re
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.support import history, machine
from tests.support.mount.mounting import ROOT, Mount

COMPAT: Final = ROOT / "tests" / "compat"


class Release:
    """A private copy of an earlier release. Close it.

    `version` is what it calls itself, such as 0.4.0.dev0, and `name` is that without the suffix.
    """

    def __init__(self, name: str) -> None:
        machine.require("history")
        self.name = name
        self.path = Path(tempfile.mkdtemp(prefix="aspen-release-"))
        shutil.copytree(history.built(name), self.path, dirs_exist_ok=True)
        (metadata,) = self.path.glob("aspenfs-*.dist-info")
        self.version = metadata.stem.removeprefix("aspenfs-")

    def used_by(self, node: Mount) -> None:
        """From its next start on; its commands at once."""
        node.environment["PYTHONPATH"] = str(self.path)

    def found(self, node) -> None:
        """Makes a cluster on `node`, and upgrades it. This release could not join one that is made anew."""
        self.used_by(node)
        node.init()
        node.stop()
        upgrade(node)
        node.start()

    def close(self) -> None:
        shutil.rmtree(self.path)


FIRST: Final = functools.partial(Release, "0.1.0")
SIXTH: Final = functools.partial(Release, "0.6.0")
SEVENTH: Final = functools.partial(Release, "0.7.0")
NINTH: Final = functools.partial(Release, "0.9.0")
TENTH: Final = functools.partial(Release, "0.10.0")
# Only this release runs beside the code under test. Earlier ones write data that it must open.
PREVIOUS: Final = functools.partial(Release, history.PREVIOUS)


def upgrade(node: Mount) -> None:
    """To the code under test, from its next start on."""
    node.environment["PYTHONPATH"] = str(ROOT)


def upgrade_at_once(cluster) -> None:
    """Stops all members, and starts them with the code under test. That works from every release."""
    for node in cluster:
        node.stop()
        upgrade(node)
    with ThreadPoolExecutor() as pool:  # a start waits for the other members
        for started in [pool.submit(node.start) for node in cluster]:
            started.result()
    cluster.wait_leader()


def unpack_state(directory: Path, commit: str = "61cef80") -> None:
    """Makes `directory`, which is not there yet, the state directory that a release has written."""
    with tempfile.TemporaryDirectory(dir=directory.parent) as unpacked:
        subprocess.run(
            ["tar", "--sparse", "-xJf", COMPAT / f"state-{commit}.tar.xz", "-C", unpacked], check=True
        )
        next(Path(unpacked).rglob("wal")).parent.rename(directory)


def surface(kind: str) -> list[str]:
    """Returns the items of one kind, such as `option`, that release 0.11.0 offers to scripts."""
    items = re.findall(rf"(?m)^{kind} +(.*)", (COMPAT / "surface-0.11.0.txt").read_text())
    assert items
    return items
