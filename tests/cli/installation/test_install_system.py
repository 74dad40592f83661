"""`aspen install-system`: what the system needs is put in place; files of others stay as they are."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from aspenfs.cli.aspen import aspen
from aspenfs.cli.installation import install_system
from aspenfs.cli.installation.install_system import ALERTS, LINKS, PACKAGED, UNIT, copies
from aspenfs.host.installation import installed

PAGE = "usr/local/share/man/man8/mount.aspen.8"


def install(root: Path, *arguments: str, code: int = 0) -> Result:
    result = CliRunner().invoke(aspen, ["install-system", "--root", str(root), *arguments])
    assert result.exit_code == code, (result.output, result.exception)
    return result


def files(root: Path) -> dict[str, str]:
    """All that is below `root` and no directory, with what it holds or points to."""
    found = (path for path in root.rglob("*") if path.is_symlink() or not path.is_dir())
    return {
        str(path.relative_to(root)): str(path.readlink()) if path.is_symlink() else path.read_text()
        for path in found
    }


def test_all_is_put_in_place_once_and_taken_away_again(tmp_path: Path) -> None:
    (tmp_path / "sbin").mkdir()
    (tmp_path / "sbin/mount.other").write_text("of another package")
    before = files(tmp_path)
    told = install(tmp_path).output
    placed = files(tmp_path)
    assert placed.keys() == {*before, *LINKS, *(copy.path for copy in copies())}
    assert all(str(tmp_path / path) in told for path in placed.keys() - before)
    assert placed["sbin/mount.aspen"] == str(installed.program("mount.aspen"))
    assert json.loads(placed["usr/local/share/aspenfs/dashboard.json"])["panels"]
    helped = subprocess.run([tmp_path / "sbin/mount.aspen", "--help"], capture_output=True, check=True)
    assert helped.stdout.startswith(b"usage: mount.aspen")
    assert install(tmp_path).stdout == "", "all is there"
    install(tmp_path, "--remove")
    assert files(tmp_path) == before


def test_files_of_others_stay(tmp_path: Path) -> None:
    """Neither overwritten nor removed: another program's name, a unit that the administrator has edited."""
    install(tmp_path)
    edited = tmp_path / UNIT
    edited.write_text(edited.read_text().replace("RestartSec=2s", "RestartSec=9s"))
    program = tmp_path / "usr/local/bin/aspen"
    program.unlink()
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/aspen").write_text("#!/bin/sh\n# plans gardens\n")
    program.symlink_to(tmp_path / "bin/aspen")
    before = files(tmp_path)
    assert f"another file has that name: {program}, {edited}\n" in install(tmp_path, code=1).output
    assert files(tmp_path) == before
    install(tmp_path, "--remove")
    assert files(tmp_path).keys() == {UNIT, "usr/local/bin/aspen", "bin/aspen"}


def test_files_of_an_earlier_release_are_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also the links of release 0.1.0's tools/up, into a checkout that may be gone."""
    (tmp_path / "sbin").mkdir()
    (tmp_path / "sbin/mount.aspen").symlink_to("/gone/.venv/bin/mount.aspen")
    page = tmp_path / PAGE
    page.parent.mkdir(parents=True)
    page.symlink_to("/gone/docs/man/mount.aspen.8")
    newer = copies()
    older = [copy._replace(text=f"{copy.text}older edition\n") for copy in newer]
    monkeypatch.setattr("aspenfs.cli.installation.install_system.copies", lambda: older)
    assert "was of another installation: /gone/.venv/bin/mount.aspen" in install(tmp_path).output
    assert "older edition" in page.read_text()
    monkeypatch.setattr("aspenfs.cli.installation.install_system.copies", lambda: newer)
    install(tmp_path)
    assert not any("older edition" in text for text in files(tmp_path).values())


def test_another_installation_keeps_what_it_has_made(tmp_path: Path) -> None:
    install(tmp_path)
    other = tmp_path / "opt/bin/mount.aspen"
    other.parent.mkdir(parents=True)
    other.write_text("from aspenfs.cli.mount import main")
    helper = tmp_path / "sbin/mount.aspen"
    helper.unlink()
    helper.symlink_to(other)
    before = files(tmp_path)
    told = install(tmp_path, "--remove", code=1).output
    assert f"{other.parent}/aspen install-system --remove" in told
    assert files(tmp_path) == before


def test_programs_of_root_that_others_may_change_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = tmp_path / "bin"
    place.mkdir()
    place.chmod(0o775)
    (place / "mount.aspen").touch()
    for program, is_named in ((place / "mount.aspen", True), (Path("/usr/bin/env"), False)):
        monkeypatch.setattr(installed, "program", lambda name, program=program: program)
        said = install(tmp_path / program.name).stderr
        assert ("other users can change /" in said) is is_named


def test_an_installation_in_a_closed_home_prints_the_commands_that_open_it(tmp_path, monkeypatch):
    home = tmp_path / "my home"
    programs = home / "bin"
    home.mkdir(0o700)
    programs.mkdir(0o700)
    (programs / "mount.aspen").touch()
    monkeypatch.setattr(installed, "program", lambda name: programs / name)
    warning = install(tmp_path / "closed").stderr
    assert re.search(f"chmod o\\+x .*'{home}'", warning)
    assert re.search(f"chmod -R o\\+rX .*'{programs}'", warning)
    home.chmod(0o701)
    programs.chmod(0o705)
    assert "my home" not in install(tmp_path / "open").stderr


def test_a_script_of_the_administrator_is_neither_replaced_nor_removed(tmp_path: Path) -> None:
    (tmp_path / "sbin").mkdir()
    (tmp_path / "sbin/mount.aspen").write_text("# wraps aspenfs")
    assert "sbin/mount.aspen" in install(tmp_path, code=1).stderr
    install(tmp_path, "--remove")
    assert files(tmp_path) == {"sbin/mount.aspen": "# wraps aspenfs"}


def test_only_a_new_unit_of_the_running_system_needs_a_reload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    image, system = tmp_path / "image", tmp_path / "system"
    image.mkdir()
    system.mkdir()
    monkeypatch.setattr(install_system.systemd, "is_running", lambda: True)
    assert "daemon-reload" not in install(image).output
    monkeypatch.setattr(install_system, "UNIT", str(system / UNIT))
    assert "daemon-reload" in install(system).output
    assert "daemon-reload" not in install(system).output


def test_the_manual_page_has_every_level_of_commands_with_their_options(tmp_path: Path) -> None:
    install(tmp_path)
    page = (tmp_path / "usr/local/share/man/man1/aspen.1").read_text()
    assert r"\-\-follow" in page.partition(".SS aspen audit tail\n")[2].partition(".SS")[0]
    assert page.isascii()
    assert "\b" not in page


def test_the_package_takes_over_from_an_earlier_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path)
    (tmp_path / PAGE).write_text("edited")
    enabled = tmp_path / "etc/systemd/system/multi-user.target.wants/aspenfs@mnt.service"
    enabled.parent.mkdir(parents=True)
    enabled.symlink_to(f"/{UNIT}")
    (tmp_path / PACKAGED).mkdir(parents=True)
    before = files(tmp_path)
    assert "apt remove aspenfs" in install(tmp_path, code=1).stderr
    monkeypatch.setattr(installed, "is_package", lambda: True)
    assert "apt remove aspenfs" in install(tmp_path, "--remove", code=1).stderr
    assert files(tmp_path) == before
    assert "hides /usr/share/man/man8/mount.aspen.8" in install(tmp_path).stdout
    assert {path for path in files(tmp_path) if path.startswith("usr/local")} == {PAGE, ALERTS}
    assert (tmp_path / "sbin/mount.aspen").is_symlink()
    assert enabled.readlink() == Path("/lib/systemd/system/aspenfs@.service")


@pytest.mark.parametrize("line", ['PRUNEFS="nfs  proc{}"', ' PRUNEFS = "nfs{}" # ours'])
def test_updatedb_skips_the_mounts_until_the_removal(tmp_path: Path, line: str) -> None:
    text, file = f'# PRUNEFS="fuse.aspen"\n{line}\nPRUNEPATHS="/tmp"\n', tmp_path / "etc/updatedb.conf"
    file.parent.mkdir()
    file.write_text(text.format(""))
    for _ in range(2):
        install(tmp_path)
        assert file.read_text() == text.format(" fuse.aspen")
    install(tmp_path, "--remove")
    assert file.read_text() == text.format("")
