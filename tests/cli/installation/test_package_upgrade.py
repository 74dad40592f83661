"""What the Debian package's preinst and postinst do with the mounts that run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs.cli.installation.package_upgrade import NodeProcess, check_mounts, node_processes, restart_mounts

KEEPER, DAEMON = "aspenfs.cli.keeper", "aspenfs.cli.daemon"
PACKAGED, OTHER = "/usr/lib/aspenfs/builds/1/bin/python", "/opt/aspenfs/bin/python"


def test_keepers_are_found_by_their_command_line_if_they_are_python(tmp_path: Path) -> None:
    (tmp_path / "aspenfs/cli").mkdir(parents=True)
    (tmp_path / "aspenfs/__init__.py").touch()
    (tmp_path / "aspenfs/cli/keeper.py").write_text("print(flush=True); input()")
    command = [sys.executable, "-P", "-m", KEEPER, "/a state"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen(command, env={"PYTHONPATH": str(tmp_path)}, **pipes) as keeper,
        subprocess.Popen(
            [PACKAGED, "-m", KEEPER], executable="/bin/sh", cwd=script(tmp_path), **pipes
        ) as shell,
    ):
        assert keeper.stdout.readline() == shell.stdout.readline() == b"\n"
        found = [one for one in node_processes() if one.parent == os.getpid() and one.module == KEEPER]
        keeper.communicate(b"\n")
    assert [(one.pid, one.uid, one.python, one.arguments) for one in found] == [
        (keeper.pid, os.getuid(), sys.executable, ["/a state"])
    ]


def script(directory: Path) -> Path:
    (directory / KEEPER).write_text("exec 2>/dev/null; echo; read line")
    return directory


@pytest.mark.needs("root")
def test_each_mount_is_restarted_as_its_user_and_the_others_are_named(capsys: pytest.CaptureFixture) -> None:
    def process(pid: int, python: str, module: str, *arguments: str, parent: int = 1) -> NodeProcess:
        return NodeProcess(4000 + pid, pid, parent, 5000, [6000], python, module, arguments)

    processes = [
        process(2, PACKAGED, KEEPER, "/fails\x1b"),
        process(3, OTHER, KEEPER, "/moved-here"),
        process(4, PACKAGED, DAEMON, parent=3),
        process(5, PACKAGED, KEEPER, "/moved-away"),
        process(6, OTHER, DAEMON, parent=5),
        process(7, PACKAGED, DAEMON),
    ]
    aspen = ["sh", "-c", 'echo "$(id -u) $(id -G) $*"; [ "$2" = /moved-here ]', "aspen"]
    assert not restart_mounts(processes, aspen)
    said = capsys.readouterr().out
    assert [line for line in said.splitlines() if line.startswith("aspenfs:   ")] == [
        "aspenfs:   4002 5000 6000 --state-dir /fails? restart",
        "aspenfs:   4003 5000 6000 --state-dir /moved-here restart",
    ]
    assert said.count("FAILED") == said.count("has no keeper") == 1
    assert f"/moved-away runs from {OTHER}" in said
    assert "pid 7 has no keeper" in said
    assert restart_mounts(processes[1:], aspen)


@pytest.mark.needs("root")
def test_the_package_is_refused_for_its_own_mounts_only(capsys: pytest.CaptureFixture) -> None:
    def keeper(pid: int, python: str, state: str) -> NodeProcess:
        return NodeProcess(4000 + pid, pid, 1, 5000, [], python, KEEPER, [state])

    check = ["sh", "-c", '[ "$1" = /fine ] || { echo "too old for $(id -u)"; false; }', "check"]
    assert check_mounts([keeper(2, PACKAGED, "/fine"), keeper(3, OTHER, "/old")], check)
    assert not check_mounts([keeper(2, PACKAGED, "/old"), keeper(3, PACKAGED, "/fine")], check)
    assert capsys.readouterr().out.splitlines() == [
        "aspenfs:   too old for 4002",
        "aspenfs: REFUSED for the mount of user 4002 with its state in /old; "
        "the installed package stays as it is",
    ]
