"""`tools/up` and `tools/down`, as newcomers use them."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.mount.mounting import ROOT, Mount


@pytest.mark.usefixtures("unforked")  # tools/up recognizes a daemon by its command line
def test_a_node_comes_back_where_it_was_mounted(tmp_path: Path) -> None:
    """Whoever has mounted it, and however it ended; the name of its cluster is known by then."""
    mount = Mount()
    environment = {**os.environ, **mount.environment, "DESTDIR": str(tmp_path)}

    def tool(name: str, *arguments: str) -> str:
        done = subprocess.run(
            [ROOT / "tools" / name, *arguments],
            env=environment,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    try:
        mount.start()
        place = f"demo is mounted on {mount.mountpoint}"
        assert f"{place} already\n" in tool("up")
        mount.kill()
        assert f"{place} (" in tool("up")
        assert f"unmounted {mount.mountpoint}\n" in tool("down")
        assert f"{place} (" in tool("up")
        tool("down", "--purge")
        assert not mount.state.exists()
    finally:
        if (mount.state / "daemon.pid").exists():
            mount.pid = int((mount.state / "daemon.pid").read_text())
        mount.close()
