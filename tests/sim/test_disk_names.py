"""The simulated disk refuses the same changes of names as a real one."""

from pathlib import Path
from typing import Any

import pytest

from aspenfs.host.disk import RealDisk
from tools.simulator.disk import SimDisk


@pytest.mark.parametrize(
    "line", ["open d", "unlink d", "rename f f", "rename e d", "rename e f", "make_directory f"]
)
def test_both_disks_give_the_same_errno(tmp_path: Path, line: str) -> None:
    def outcome(disk: Any) -> Any:
        method, *paths = line.split()
        disk.make_directory("d/inner")
        disk.make_directory("e")
        disk.open("f", create=True).close()
        try:
            getattr(disk, method)(*paths)
        except OSError as error:
            return error.errno
        return sorted(disk.list(""))

    assert outcome(SimDisk()) == outcome(RealDisk(tmp_path))
