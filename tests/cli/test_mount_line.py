"""What messages say about mounting a node again, now and at the next boot."""

import os
import shlex
from pathlib import Path

import pytest

from aspenfs.cli import mount_line
from aspenfs.cli.mount_line import at_boot
from aspenfs.daemon.options import parse_mount
from aspenfs.daemon.paths import ROOT_STATE_DIR, StateDirectory

USUAL, OTHER = StateDirectory(ROOT_STATE_DIR), StateDirectory(Path("/srv/my node"))


@pytest.fixture(autouse=True)
def fstab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty one, on a host whose root asks and has the mount helper."""
    monkeypatch.setattr(mount_line, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(mount_line, "HELPER", Path("/bin/true"))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "fstab"


def test_the_state_directory_is_named_unless_it_is_the_usual_one() -> None:
    assert mount_line.mount_line("demo", USUAL) == "mount -t aspen demo MOUNTPOINT"
    line = mount_line.mount_line("demo", OTHER, "/mnt")
    assert line == "mount -t aspen -o 'state_dir=/srv/my node' demo /mnt"


def test_without_the_helper_a_command_is_named_that_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mount_line, "HELPER", Path("/nonexistent"))
    monkeypatch.setenv("PATH", "/nonexistent")
    program = shlex.split(mount_line.mount_line("demo", USUAL))[0]
    assert os.access(program, os.X_OK)
    assert " install-system, and in " in at_boot("demo", USUAL, "/mnt/aspen")


@pytest.mark.parametrize("directory", [USUAL, OTHER])
def test_the_line_for_fstab_is_found_there_again(fstab: Path, directory: StateDirectory) -> None:
    line = at_boot("demo", directory, "/mnt/aspen").partition(f"{fstab}: ")[2]
    fstab.write_text(f"# <file system> …\nother /mnt/other aspen {line.split()[3]} 0 0\n{line}\n")
    assert mount_line.mount_line("demo", directory) == "mount /mnt/aspen"
    spec, mountpoint, kind, options, *_ = (field.replace("\\040", " ") for field in line.split())
    assert kind == "aspen"
    assert parse_mount(spec, mountpoint, [options], environ={}, uid=0).state_dir == str(directory.path)


def test_a_line_of_another_node_is_not_taken(fstab: Path) -> None:
    fstab.write_text("demo /mnt/aspen aspen state_dir=/srv/second 0 0\n")
    assert mount_line.mount_line("demo", USUAL) == "mount -t aspen demo MOUNTPOINT"


def test_a_user_without_a_home_has_no_usual_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    assert f"state_dir={ROOT_STATE_DIR}" in mount_line.mount_line("demo", USUAL)
