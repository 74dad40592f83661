"""aspenfs@.service and its generator, as systemd would run them."""

import glob
import os
import re
import subprocess

import pytest

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.cli.installation.install_system import SYSTEM_FILES
from aspenfs.daemon.process import exit_code
from aspenfs.daemon.takeover.readiness import watchdog_s
from aspenfs.host import fstab, mountpoint, systemd
from tests.cli.inputs import Place

UNIT = dict(re.findall(r"^(\w+)=(.*)", (SYSTEM_FILES / "aspenfs@.service").read_text(), re.MULTILINE))
FINAL = [int(code) for code in UNIT["RestartPreventExitStatus"].split()]


def arguments(where, **configuration):
    values = dict(pair.split("=") for pair in UNIT["Environment"].split()) | configuration
    line = UNIT["ExecStart"].replace("%f", str(where)).replace("%n", "aspenfs@mnt.service")
    return [re.sub(r"\$\{(\w+)\}", lambda found: values[found[1]], word) for word in line.split()[1:]]


@pytest.fixture
def place(tmp_path, monkeypatch):
    place = Place(tmp_path)
    monkeypatch.setenv("ASPEN_STATE_DIR", str(place.state.path))
    return place


def test_without_a_configuration_it_mounts_the_cluster_of_the_state_directory(place):
    options = mount._options(mount._parse_arguments(arguments(place.mountpoint)), foreground=True)
    assert (options.name, options.unit) == ("demo", "aspenfs@mnt.service")


@pytest.mark.parametrize(("given", "mlock"), [("noatime", "required"), ("mlock=optional", "optional")])
def test_it_requires_locked_memory_unless_its_configuration_says_otherwise(place, given, mlock):
    parsed = mount._parse_arguments(arguments(place.mountpoint, ASPEN_OPTIONS=given))
    assert mount._options(parsed, foreground=True).effective_mlock == mlock


@pytest.mark.parametrize(
    ("configuration", "cause"),
    [
        ({"ASPEN_SPEC": "other"}, "holds the cluster 'demo'"),
        ({"ASPEN_OPTIONS": "state_dir=/nonexistent"}, "does not contain a cluster"),
        ({"ASPEN_OPTIONS": "nosiud"}, "unknown option"),
    ],
)
def test_a_mistake_ends_the_restarts(place, capsys, configuration, cause):
    assert mount.main(arguments(place.mountpoint, **configuration)) in FINAL
    assert cause in capsys.readouterr().err


def test_the_daemon_is_started_again_only_if_that_may_help():
    assert exit_code(errors.Busy("the port is taken"), is_unit=True) in FINAL
    assert exit_code(errors.NoQuorum(), is_unit=True) not in FINAL
    assert exit_code(errors.Busy("the port is taken"), is_unit=False) == mount.ExitCode.MOUNT_FAILED


def test_the_watchdog_of_another_process_is_not_fed():
    assert watchdog_s({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "7"}, 7) == 0.5
    assert watchdog_s({"WATCHDOG_USEC": "500000", "WATCHDOG_PID": "8"}, 7) is None


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        ("ASPEN_STATE_DIR=/old\n#ASPEN_STATE_DIR=/no\nASPEN_STATE_DIR='/srv/a b' \r\n", ["/srv/a b"]),
        ("ASPEN_STATE_DIR=/no\nASPEN_OPTIONS=ro,state_dir=/srv/100%,acl\n", ["/srv/100%%"]),
        ("ASPEN_OPTIONS=ro\n", []),
    ],
)
def test_the_generator_makes_a_unit_wait_for_its_state(tmp_path, text, paths):
    file = tmp_path / "a\\x2db.conf"  # for /a-b
    file.write_text(text)
    environ = {"PATH": os.environ["PATH"], "ASPEN_CONFIGURATION_DIR": str(tmp_path)}
    subprocess.run(["sh", SYSTEM_FILES / "aspenfs-generator", tmp_path], env=environ, check=True)
    made = "".join(path.read_text() for path in tmp_path.glob("aspenfs@a?x2db.service.d/*"))
    assert re.findall('RequiresMountsFor="(.*)"', made) == paths
    (pattern,) = re.findall(r"EnvironmentFile=-([^\\\n]*)\n", made)
    assert glob.glob(pattern) == [str(file)]


def generate(tmp_path, fstab=""):
    """Runs the generator on a host that has enabled the unit for /mnt/a-b. Returns its three directories."""
    early, normal, late, wants = (tmp_path / name for name in ("early", "normal", "late", "etc/x.wants"))
    for folder in (early, normal, late, wants):
        folder.mkdir(parents=True)
    (wants / "aspenfs@mnt-a\\x2db.service").symlink_to("elsewhere")
    (tmp_path / "fstab").write_text(fstab)
    script = (
        (SYSTEM_FILES / "aspenfs-generator").read_text().replace("/etc/systemd/system", str(wants.parent))
    )
    environ = {"PATH": os.environ["PATH"], "SYSTEMD_FSTAB": str(tmp_path / "fstab")}
    subprocess.run(["sh", "-c", script, "sh", normal, early, late], env=environ, check=True)
    return early, normal, late


def test_an_enabled_instance_gets_a_mount_unit_that_follows_it(tmp_path):
    *_, late = generate(tmp_path)
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)", (late / systemd.mount_unit("/mnt/a-b")).read_text()))
    assert unit["Where"] == "/mnt/a-b"
    assert unit["Requires"] == unit["After"] == systemd.service("/mnt/a-b")
    assert unit["Environment"].startswith(f"{systemd.MOUNT_UNIT_VARIABLE}=")


def test_a_bind_mount_is_no_local_file_system_even_without_netdev(tmp_path):
    fstab = (
        "demo /mnt/client/ aspen client=/x 0 0\r\n"
        "#/mnt/a-b/files /srv/comment none bind\n"
        "/mnt/a-bc /srv/other none bind\n"
        "/mnt/a-b/files/x /srv/netdev none bind,_netdev 0 0\n"
        "/mnt/client/files /srv/client none bind,ro 0 0\n"
        "  /mnt/a-b/files/my\\040site /srv/my\\040site none bind"
    )
    early, _, late = generate(tmp_path, fstab)
    rewritten = {"srv-client.mount", "srv-my\\x20site.mount"}
    assert {file.name for file in early.glob("*.mount")} == rewritten
    assert "Before=remote-fs.target" in (early / "srv-client.mount").read_text()
    assert {file.name for file in early.glob("local-fs.target.requires/*.mount")} == rewritten
    lazy = {file.parent.stem for file in late.glob("*.mount.d/aspenfs.conf")}
    assert lazy == {*rewritten, "srv-netdev.mount"}


def test_no_line_that_waits_for_the_mount_is_a_local_file_system(tmp_path):
    (tmp_path / "link").symlink_to("/mnt/a-b/files")
    dependents = {
        "tmpfs /srv/www/cache tmpfs": "/srv/www/cache",  # before the line that it depends on
        "/srv/www/images /srv/images none bind": "/srv/images",
        "tmpfs /srv/images/small tmpfs size=1M": "/srv/images/small",
        "LABEL=scratch /mnt/a-b/files/scratch/ ext4 defaults 0 2": "/mnt/a-b/files/scratch",
        f"tmpfs {tmp_path}/link/linked tmpfs defaults": "/mnt/a-b/files/linked",
        "/mnt//a-b/files/disk.img /srv/image ext4 loop": "/srv/image",
        "overlay /srv/merged overlay ro,x-systemd.requires-mounts-for=/srv/www": "/srv/merged",
        'tmpfs /srv/quoted tmpfs x-systemd.requires-mounts-for="/srv/www"': "/srv/quoted",
        "/dev/vdb /srv/www/grown ext4 x-systemd.growfs": "/srv/www/grown",
        "tmpfs /srv/by_unit tmpfs x-systemd.after=srv-www.mount": "/srv/by_unit",
        "tmpfs /srv/by_service tmpfs x-systemd.requires=aspenfs@mnt-other.service": "/srv/by_service",
        "tmpfs /srv/www/lazy tmpfs x-systemd.automount": "/srv/www/lazy",
    }
    others = [
        "/mnt/a-b/files/www /srv/www none bind,_netdev",
        "/dev/vda1 / ext4 defaults 0 1",
        "/dev/vda2 /srv ext4 defaults 0 2",
        "/dev/vda3 none swap sw",
        "tmpfs /srv/www-cache tmpfs defaults",
    ]
    early, _, late = generate(tmp_path, "\n".join([*dependents, *others]))
    units = list(early.glob("*.mount"))
    assert {unit.name for unit in units} == set(map(systemd.mount_unit, dependents.values()))
    assert not any("local-fs.target" in unit.read_text() for unit in units)
    assert "ext4 defaults,_netdev 0 2" in (late / "aspenfs-dependents.fstab").read_text()  # for fsck
    growing = early / "local-fs.target.d/50-order-systemd-growfs@srv-www-grown.service.conf"
    assert str(growing.readlink()) == os.devnull
    for below in ("srv-www-.automount", "srv-images-.mount", "mnt-a\\x2db-.mount"):
        assert "DefaultDependencies=no" in (late / f"{below}.d/aspenfs-inside.conf").read_text()


def test_the_mount_unit_fails_with_advice_if_the_service_has_lost_its_mount(place, monkeypatch, capsys):
    monkeypatch.setenv(systemd.MOUNT_UNIT_VARIABLE, "mnt.mount")
    assert mount.main(["aspenfs@mnt.service", str(place.mountpoint)]) == mount.ExitCode.MOUNT_FAILED
    assert "systemctl restart" in capsys.readouterr().err


@pytest.mark.needs("mounts")
def test_only_an_empty_mountpoint_is_protected_and_that_can_be_undone(tmp_path, monkeypatch):
    monkeypatch.setattr(mountpoint, "PROTECTED", tmp_path / "protected")
    (empty := tmp_path / "empty").mkdir()
    (tmp_path / "used/file").mkdir(parents=True)
    try:
        for path in (empty, empty, tmp_path / "used"):
            assert mountpoint.protect(str(path)) == []
        (tmp_path / "used/file").rmdir()
        with pytest.raises(PermissionError):
            (empty / "stranded").touch()
    finally:
        assert mountpoint.unprotect_all() == []
    empty.rmdir()
    assert not mountpoint.PROTECTED.exists()


def test_one_note_names_the_directories_that_the_host_cannot_protect(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise PermissionError

    monkeypatch.setattr(mountpoint.linux, "change_inode_flags", refuse)
    monkeypatch.setattr(fstab, "FILE", tmp_path / "fstab")
    top, bound, missing = (tmp_path / name for name in ("aspen", "www", "missing"))
    top.mkdir()
    bound.mkdir()
    fstab.FILE.write_text(f"{top}/files/a {bound} none bind\n{top}/files/b {missing} none bind\n")
    (note,) = mountpoint.unprotected_notes(mountpoint.protect(str(top)))
    assert note.endswith(f"`chattr +i`: {top}, {bound}")


@pytest.mark.needs("mounts")
def test_the_directories_on_which_fstab_binds_its_folders_are_protected_too(tmp_path, monkeypatch):
    monkeypatch.setattr(mountpoint, "PROTECTED", tmp_path / "protected")
    monkeypatch.setattr(fstab, "FILE", tmp_path / "fstab")
    top, bound, other = (tmp_path / name for name in ("aspen", "www", "other"))
    for path in (top, bound, other):
        path.mkdir()
    fstab.FILE.write_text(f"{top}/files/www {bound}/ none bind 0 0\n{top}2/www {other} none bind 0 0\n")
    try:
        mountpoint.protect(str(top))
        (other / "upload").touch()
        with pytest.raises(PermissionError):
            (bound / "upload").touch()
    finally:
        assert mountpoint.unprotect_all() == []
    bound.rmdir()
