"""`tools/up` and `tools/down`, as newcomers use them."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.mount.mounting import ROOT, Mount, alive, find_keeper, read_pid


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
        keeper = find_keeper(mount.state)
        os.utime(mount.state / "daemon.pid", (0, 0))  # the checkout has changed since
        with open(mount.mountpoint / "files/f", "wb", buffering=0) as file:
            assert f"{place} already\n" in tool("up")
            file.write(b"still open")
        successor = read_pid(mount.state / "daemon.pid")
        assert successor != mount.pid
        assert "restart" not in tool("up")
        os.kill(successor, signal.SIGSTOP)
        tool("down", "--kill")
        assert (alive(keeper), alive(successor), mount.is_mounted()) == (False, False, False)
        mount.start().kill()
        assert f"{place} (" in tool("up")
        assert f"unmounted {mount.mountpoint}\n" in tool("down")
        assert f"{place} (" in tool("up")
        tool("down", "--purge")
        assert not mount.state.exists()
    finally:
        mount.close()
