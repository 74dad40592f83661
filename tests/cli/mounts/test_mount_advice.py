"""What messages say about mounting a node again, now and at the next boot."""

import os
import shlex
from pathlib import Path

import pytest

from aspenfs.cli.mounts import mount_advice
from aspenfs.cli.mounts.mount_advice import boot_advice
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.last_mount import LastMount
from aspenfs.daemon.options.mount_options import MountOptions, join_options, parse_mount
from aspenfs.host.state_directory.paths import ROOT_STATE_DIR, StateDirectory

USUAL, OTHER = StateDirectory(ROOT_STATE_DIR), StateDirectory(Path("/srv/my node"))


def given(directory: StateDirectory, options: str = "", spec: str = "demo") -> MountOptions:
    lists = [join_options([f"state_dir={directory.path}"]), options]
    return parse_mount(spec, "/mnt/aspen", lists, environ={}, uid=0)


@pytest.fixture(autouse=True)
def fstab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty one, on a host whose root asks and has the mount helper, and never ran `tools/up`."""
    find = last_mount.find
    monkeypatch.setattr(last_mount, "find", lambda directory: None if directory == USUAL else find(directory))
    monkeypatch.setattr("aspenfs.host.fstab.FILE", tmp_path / "fstab")
    monkeypatch.setattr(mount_advice, "HELPER", Path("/bin/true"))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return tmp_path / "fstab"


def test_the_state_directory_is_named_unless_it_is_the_usual_one() -> None:
    assert mount_advice.mount_line("demo", USUAL) == "mount -t aspen demo MOUNTPOINT"
    line = mount_advice.mount_line("demo", OTHER, "/mnt")
    assert line == "mount -t aspen -o 'state_dir=/srv/my node' demo /mnt"


def test_without_the_helper_a_command_is_named_that_is_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mount_advice, "HELPER", tmp_path / "missing")
    monkeypatch.setenv("PATH", str(tmp_path))
    program = shlex.split(mount_advice.mount_line("demo", USUAL))[0]
    assert os.access(program, os.X_OK)
    assert " install-system, and in " in boot_advice(given(USUAL))


@pytest.mark.parametrize("directory", [USUAL, OTHER])
def test_the_line_for_fstab_is_found_there_again(fstab: Path, directory: StateDirectory) -> None:
    line = boot_advice(given(directory)).partition(f"{fstab}: ")[2]
    fstab.write_text(f"# <file system> …\nother /mnt/other aspen {line.split()[3]} 0 0\n{line}\n")
    assert mount_advice.mount_line("demo", directory) == "mount /mnt/aspen"
    spec, mountpoint, kind, options, *_ = (field.replace("\\040", " ") for field in line.split())
    assert kind == "aspen"
    assert parse_mount(spec, mountpoint, [options], environ={}, uid=0).state_dir == str(directory.path)


def test_a_line_of_another_node_is_not_taken(fstab: Path) -> None:
    fstab.write_text("demo /mnt/aspen aspen state_dir=/srv/second 0 0\n")
    assert mount_advice.mount_line("demo", USUAL) == "mount -t aspen demo MOUNTPOINT"


def test_a_user_without_a_home_has_no_usual_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    assert f"state_dir={ROOT_STATE_DIR}" in mount_advice.mount_line("demo", USUAL)


ALL = 'acl,ro,nowsync,metrics=127.0.0.1:9420,unseal="/etc/a, b.key",advertise=a:1,advertise=b:2,umask=027'


def test_the_line_for_fstab_repeats_the_mount_and_waits_for_the_disk_of_the_state(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/srv/my disk/state")
    directory = StateDirectory(tmp_path / "link")
    line = boot_advice(given(directory, f"create,{ALL}", "demo:/files")).partition("fstab: ")[2]
    spec, mountpoint, _, options, *_ = (field.replace("\\040", " ") for field in line.split())
    last = given(directory, ALL, "demo:/files")
    assert parse_mount(spec, mountpoint, [options], environ={}, uid=0, last_words=last.words) == last
    assert "metrics=" not in options, "it would undo a later `aspen restart -o`"
    assert "metrics=" in boot_advice(given(directory, f"forget_options,{ALL}"))
    for path in (directory.path, '"/srv/my disk/state"'):
        assert f"x-systemd.requires-mounts-for={path}" in options.split(",")


def test_advice_repeats_the_last_mount(tmp_path: Path, fstab: Path) -> None:
    directory = StateDirectory(tmp_path)
    options = given(directory, ALL, "demo:/files")
    last_mount.write(directory, LastMount.of(options))
    fstab.write_text(f"demo /mnt/aspen aspen state_dir={tmp_path} 0 0\n")  # it would not be read-only
    *_, words, spec, mountpoint = shlex.split(mount_advice.mount_line("demo", directory))
    assert parse_mount(spec, mountpoint, [words], environ={}, uid=0) == options
    last_mount.write(directory, LastMount.of(options)._replace(unit="aspenfs@mnt-aspen.service"))
    assert mount_advice.mount_line("demo", directory) == "systemctl start aspenfs@mnt-aspen.service"
    directory.last_mount.write_text('{"format": 1, "options": [7]}')
    assert mount_advice.mount_line("demo", directory) == "mount /mnt/aspen"
