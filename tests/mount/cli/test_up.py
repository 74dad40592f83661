"""`tools/up` and `tools/down`, as newcomers use them."""

import os
import re
import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.support.mount.mounting import ROOT, Mount, alive, find_keeper, kill_with_keeper, read_pid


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


@pytest.mark.usefixtures("unforked")
def test_after_sudo_the_printed_lines_work_and_nobody_else_removes_the_mount(tmp_path: Path) -> None:
    mountpoint = tmp_path / "it's my mount"
    plain = os.environ | {"DESTDIR": str(tmp_path / "system")}
    under_sudo = plain | {"SUDO_UID": "1000", "ASPEN_STATE_DIR": str(tmp_path / "my state")}
    of_another_node = plain | {"ASPEN_STATE_DIR": str(tmp_path / "other")}
    run = partial(subprocess.run, cwd=ROOT, capture_output=True, text=True, timeout=100)
    try:
        printed = run(["tools/up", mountpoint], env=under_sudo, check=True).stdout
        first, *lines, last = re.findall(r"(?m)^  (.*)", printed.partition("\nTry")[2])
        assert first == "sudo -s"
        session = run(["bash", "-ec", "\n".join(lines)], env=plain)
        assert (session.returncode, session.stderr) == (0, "")
        assert session.stdout.startswith("hello\n")

        for options in ([], ["--kill"], ["--purge"]):
            refusal = run(["tools/down", *options, mountpoint], env=of_another_node)
            assert (refusal.returncode, "belongs to another node" in refusal.stderr) == (32, True)
        assert (mountpoint / "kv/greeting").read_text() == "hello\n"

        assert "unmounted" in run(["bash", "-ec", f"{lines[0]}\n{last}"], env=plain).stdout
        run(["tools/up", mountpoint], env=under_sudo, check=True)
        kill_with_keeper(tmp_path / "my state")
        assert "unmounted" in run(["tools/down", mountpoint], env=of_another_node).stdout
    finally:
        run(["tools/down", "--kill", mountpoint], env=under_sudo)
