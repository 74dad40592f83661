"""Small file systems on loop devices, for the state directories of nodes that run out of space."""

import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.machine import require
from tests.support.waiting import DEADLINE_S, wait_for


@contextmanager
def loop_disk(mkfs: Sequence[str], size_bytes: int) -> Iterator[Path]:
    """Yields the mountpoint of a new file system. Its loop device goes with the mount."""
    require("loop")
    base = Path(tempfile.mkdtemp(prefix="aspen-full-"))
    image, mountpoint = base / "image", base / "disk"
    mountpoint.mkdir()
    with image.open("wb") as file:
        file.truncate(size_bytes)
    subprocess.run([*mkfs, str(image)], check=True, timeout=DEADLINE_S)
    subprocess.run(["mount", "-o", "loop", str(image), str(mountpoint)], check=True, timeout=30)
    try:
        yield mountpoint
    finally:
        # The threads of a daemon that was killed may hold on to it for a moment.
        command = ["umount", str(mountpoint)]
        assert wait_for(lambda: not subprocess.run(command, check=False, timeout=30).returncode, 30)
        image.unlink()
        mountpoint.rmdir()
        base.rmdir()
