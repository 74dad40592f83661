"""`aspen install-system`: installs the mount helpers, systemd unit, manual pages and shell completion.

Programs are symlinks into this installation, so that upgrades apply to them. Everything else is copied,
because links to units and pages would break while the installation's disk is not mounted yet. Each copy ends
in a comment with the checksum of its content, which identifies it as ours and unmodified without a manifest.
The Debian package holds the same links and files, in Debian's places (`tools/debian/stage.py`).
"""

import hashlib
import os
import shlex
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import click

import aspenfs
from aspenfs.cli.installation import updatedb
from aspenfs.cli.installation.completion import completion_script
from aspenfs.cli.installation.manual_page import manual_page
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures
from aspenfs.console.properties import Property, declare
from aspenfs.host import mountpoint, systemd
from aspenfs.host.installation import installed

SYSTEM_FILES: Final = Path(aspenfs.__file__).with_name("system")
_MARK: Final = "installed by aspen install-system, sha256 "
_SCRIPT_BYTES_MAX: Final = 4096  # of a program that pip has made; it names the package

LINKS: Final = {
    "sbin/mount.aspen": "mount.aspen",  # for mount -t aspen
    "sbin/mount.fuse.aspen": "mount.aspen",  # the type that a mount has: for mount -o remount
    "sbin/umount.fuse.aspen": "mount.aspen",  # makes umount(8) wait for the daemon's end
    "usr/local/bin/aspen": "aspen",
    "usr/local/bin/git-remote-aspen": "git-remote-aspen",  # for git clone aspen://
}


UNIT: Final = "usr/local/lib/systemd/system/aspenfs@.service"
# A running instance whose file has gone is killed by its watchdog. So a removal leaves this copy, which lasts
# until the next boot or installation.
LEFT_UNIT: Final = "run/systemd/system/aspenfs@.service"
GENERATOR: Final = "usr/local/lib/systemd/system-generators/aspenfs-generator"
ALERTS: Final = "usr/local/share/aspenfs/alerts.yml"
NEEDRESTART: Final = "etc/needrestart/conf.d/aspenfs-local.conf"
PACKAGED: Final = "usr/lib/aspenfs/packaged"  # exists while the Debian package is installed
CONFIGURATION: Final = "etc/aspenfs"  # for hooks.toml, and INSTANCE.conf of the unit


_DEBIAN_PLACES: Final = {
    NEEDRESTART: "etc/needrestart/conf.d/aspenfs.conf",  # with the same name, dpkg would ask which to keep
    "usr/local/lib/systemd/": "lib/systemd/",
    "usr/local/share/zsh/site-functions/": "usr/share/zsh/vendor-completions/",
    "usr/local/": "usr/",
}


def debian_path(path: str) -> str:
    """Returns where the Debian package has the link or file that this command puts at `path`."""
    for local, debian in _DEBIAN_PLACES.items():
        if path.startswith(local):
            return debian + path.removeprefix(local)
    return path


class InstalledFile(NamedTuple):
    path: str  # below the root
    text: str
    comment: str = "#"  # the comment prefix in this file's syntax
    mode: int = 0o644


def copies() -> list[InstalledFile]:
    names = "mount.aspen.8", "aspenfs@.service", "aspenfs-generator", "alerts.yml"
    page, unit, generator, alerts = ((SYSTEM_FILES / name).read_text(encoding="utf-8") for name in names)
    share = "usr/local/share"
    return [
        InstalledFile(f"{share}/man/man8/mount.aspen.8", page, '.\\"'),
        InstalledFile(f"{share}/man/man1/aspen.1", manual_page(), '.\\"'),
        InstalledFile(UNIT, unit),
        InstalledFile(GENERATOR, generator, mode=0o755),
        InstalledFile(ALERTS, alerts),
        InstalledFile(
            f"{share}/aspenfs/dashboard.json", (SYSTEM_FILES / "dashboard.json").read_text("utf-8")
        ),
        InstalledFile(NEEDRESTART, (SYSTEM_FILES / "needrestart.conf").read_text(encoding="utf-8")),
        InstalledFile(f"{share}/bash-completion/completions/aspen", completion_script("bash")),
        InstalledFile(f"{share}/zsh/site-functions/_aspen", completion_script("zsh")),
        InstalledFile(f"{share}/fish/vendor_completions.d/aspen.fish", completion_script("fish")),
    ]


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command(
    "install-system",
    epilog=f"""\b
Examples:
  aspen install-system                     then mount -t aspen and /etc/fstab work
  aspen install-system --remove            before pip uninstalls aspenfs
  aspen install-system --root ./image      for an image or a package of a distribution

\b
It creates these links and files, and never replaces one that it did not create or that was edited:
{"".join(f"  /{path}{chr(10)}" for path in LINKS)}\
  /{CONFIGURATION}, an empty directory
  /{NEEDRESTART}, so that needrestart leaves the mounts alone
  and in /usr/local: the manual pages aspen(1) and mount.aspen(8), the unit aspenfs@.service with
  its generator, alert rules for Prometheus, a dashboard for Grafana, and completion for
  bash, zsh, fish
It also adds fuse.aspen to PRUNEFS in /{updatedb.CONFIGURATION}, if that file exists.

The Debian package brings all this itself. Where it is installed, this command only removes what an
earlier run has left in /usr/local, which would hide the package's files.

{EXIT_CODES_HELP}
The exit code is also 1 if another program's file is in the way.
""",
)
@click.option("--remove", is_flag=True, help="Remove what this command has installed.")
@click.option(
    "--root",
    metavar="DIR",
    default="/",
    envvar="DESTDIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="Install under this directory instead of /; also $DESTDIR.",
)
def install_system(remove: bool, root: Path) -> None:
    """Install the mount helper, manual pages, systemd unit and shell completion. For root."""
    with failures():
        try:
            if (root / PACKAGED).exists():
                _defer_to_package(root, remove=remove)
            elif installed.is_package():
                raise Failure(f"the Debian package is not installed in {root}", advice="install it there")
            elif remove:
                _remove(root)
            else:
                _install(root)
        except PermissionError as error:
            raise Failure(
                f"only root may change {Path(error.filename2 or error.filename).parent}",
                advice=f"sudo {installed.program('aspen')} install-system{' --remove' if remove else ''}",
            ) from None


def _defer_to_package(root: Path, *, remove: bool) -> None:
    """Leaves the package's links and files to dpkg, and fails if the request was to change them."""
    # Two cases fail: --remove by the package's own `aspen`, and an installation by any other `aspen`.
    if remove == installed.is_package():
        raise Failure(
            "the Debian package aspenfs provides the mount helper, manual pages, unit and completion: "
            "nothing was changed",
            advice="apt remove aspenfs" + ("" if remove else ", and run this again"),
        )
    remove_local_files(root)
    click.echo("the Debian package aspenfs provides all that this command would install")


def remove_local_files(root: Path) -> None:
    """Removes what any installation has put into /usr/local, where it hides the Debian package's files.

    Edited and foreign files stay, and are named. Enabled instances of the unit stay enabled.
    """
    is_own_by_place = {place: _is_our_program(root / place) for place in LINKS if place != debian_path(place)}
    is_own_by_place |= {
        copy.path: _is_our_copy(root / copy.path, copy)
        for copy in copies()
        if os.path.lexists(root / copy.path)
    }
    for place, is_own in is_own_by_place.items():
        path = root / place
        packaged = f"/{debian_path(place)}"
        if not os.path.lexists(path):
            continue
        if place == ALERTS:  # Prometheus would silently lose its rules
            click.echo(f"left {path}: Prometheus may read it; the package's rules are in {packaged}")
        elif is_own:
            _unlink(path)
        else:
            click.echo(f"left {path}, which hides {packaged}: it was edited, or is not of aspenfs")
    if not os.path.lexists(root / UNIT):  # the links that enable instances now have to lead to the package's
        for link in list(root.glob("etc/systemd/system/*/aspenfs@*.service")):
            if link.is_symlink() and link.readlink() == Path("/", UNIT):
                fresh = _temporary_path(link)
                fresh.symlink_to(Path("/", debian_path(UNIT)))
                fresh.replace(link)


def _install(root: Path) -> None:
    if changeable := _changeable_by_others(installed.program("mount.aspen")):
        click.echo(
            f"warning: root runs these programs, and other users can change {changeable}; unless you trust "
            "them, install aspenfs where only root may write, for instance in /opt/aspenfs",
            err=True,
        )
    obstacles = [_link(root / place, installed.program(name)) for place, name in LINKS.items()]
    obstacles += [_write(root / copy.path, copy) for copy in copies()]
    (root / LEFT_UNIT).unlink(missing_ok=True)
    (root / CONFIGURATION).mkdir(mode=0o755, parents=True, exist_ok=True)
    updatedb.exclude_mounts(root)
    _warn_if_closed()
    if left := [str(path) for path in obstacles if path]:
        raise Failure(
            f"not created, because another file has that name: {', '.join(left)}",
            advice="move it away if nobody needs it, and run this again",
        )


def _warn_if_closed() -> None:
    """Warns, with the commands that fix it, if other users cannot reach all that `aspen` needs to run."""
    needed = {
        installed.program("aspen").parent,
        Path(aspenfs.__file__).parents[1],  # the checkout, or site-packages
        Path(click.__file__).parents[1],  # the libraries
        Path(sys.executable).resolve().parent,  # pyenv and conda keep Python in a home directory
    }
    above = {parent for folder in needed for parent in (*folder.parents, *folder.resolve().parents)}
    impassable = _closed_to_others(above, stat.S_IXOTH)
    unreadable = _closed_to_others(needed, stat.S_IROTH | stat.S_IXOTH)  # made under a umask such as 077
    closed = impassable + unreadable
    if not closed:
        return
    lines = [
        "warning: other users and their services cannot run `aspen`, "
        f"because {closed[0]} is not accessible to them.",
        "  Either install it and its Python in world-readable directories; the data stays:",
        "    (umask 022; git clone REPOSITORY_URL /opt/aspenfs) && /opt/aspenfs/tools/up --install",
        "  or give them access, which also exposes the other world-readable files there:",
    ]
    if Path(closed[0]).is_relative_to("/opt"):  # it is in the right place already
        lines[1:] = ["  Give them access:"]
    if impassable:
        lines.append(f"    chmod o+x {shlex.join(impassable)}")
    if unreadable:
        lines.append(f"    chmod -R o+rX {shlex.join(unreadable)}")
    click.echo("\n".join(lines), err=True)


def _closed_to_others(folders: set[Path], needed_bits: int) -> list[str]:
    return sorted(str(folder) for folder in folders if folder.stat().st_mode & needed_bits != needed_bits)


def _changeable_by_others(program: Path) -> Path | None:
    """Returns the first component of the program's path that a user other than root can modify, or None."""
    for path in (*reversed(program.parents), program):
        status = path.stat()
        shared = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not status.st_mode & stat.S_ISVTX
        if status.st_uid != 0 or shared:
            return path
    return None


def _link(path: Path, program: Path) -> Path | None:
    """Makes `path` a symlink to `program`. Returns `path` if a foreign file is in the way, otherwise None."""
    if path.exists() and path.samefile(program):
        return None  # linked already, or installed in that very place
    if os.path.lexists(path):
        if not _is_our_program(path):
            return path
        click.echo(f"{path} was of another installation: {os.readlink(path)}")
    fresh = _temporary_path(path)
    fresh.symlink_to(program)
    fresh.replace(path)
    click.echo(f"linked {path} -> {program}")
    return None


def _is_our_program(path: Path) -> bool:
    """Whether `path` is a symlink to a program of any aspenfs installation, even of a deleted one."""
    if not path.is_symlink() or path.readlink().name not in LINKS.values():
        return False
    try:
        with path.open("rb") as script:
            return b"aspenfs" in script.read(_SCRIPT_BYTES_MAX)
    except FileNotFoundError:
        return True


def _write(path: Path, copy: InstalledFile) -> Path | None:
    """Installs `copy` at `path`. Returns `path` if a foreign or edited file is in the way, otherwise None."""
    text = _with_checksum(copy)
    if os.path.lexists(path):
        if not _is_our_copy(path, copy):
            return path
        if not path.is_symlink() and path.read_text(encoding="utf-8") == text:
            return None
    fresh = _temporary_path(path)
    fresh.write_text(text, encoding="utf-8")
    fresh.chmod(copy.mode)
    fresh.replace(path)
    click.echo(f"wrote {path}")
    if path == Path("/", UNIT) and systemd.is_running():
        click.echo("  systemd reads it after: systemctl daemon-reload")
    return None


def _with_checksum(copy: InstalledFile) -> str:
    text = copy.text.rstrip("\n") + "\n"
    if copy.path.endswith(".json"):  # it has no comments, so the line of its last brace gets a field
        text = text.removesuffix("}\n")
        return f'{text}, "__comment": "{_MARK}{hashlib.sha256(text.encode()).hexdigest()}"}}\n'
    return f"{text}{copy.comment} {_MARK}{hashlib.sha256(text.encode()).hexdigest()}\n"


def _is_our_copy(path: Path, copy: InstalledFile) -> bool:
    """Returns whether the file was written by `aspen install-system`, of any release, and is unmodified."""
    if path.is_symlink():  # tools/up of release 0.1.0 linked the page
        return path.readlink().parts[-3:] == ("docs", "man", path.name)
    text = path.read_text(encoding="utf-8", errors="replace")
    without_last_line = text[: text.rstrip("\n").rfind("\n") + 1]
    return text == _with_checksum(copy._replace(text=without_last_line))


def _temporary_path(path: Path) -> Path:
    """Returns an unused name next to `path`, for an atomic replacement. It makes the parent directory."""
    path.parent.mkdir(parents=True, exist_ok=True)
    fresh = path.with_name(f".{path.name}.new")
    fresh.unlink(missing_ok=True)
    return fresh


def _remove(root: Path) -> None:
    helper = root / "sbin/mount.aspen"
    if _is_our_program(helper) and helper.readlink() != installed.program("mount.aspen") and helper.exists():
        other = helper.readlink()
        raise Failure(
            f"{helper} belongs to another installation, {other}: nothing was removed",
            advice=f"{other.with_name('aspen')} install-system --remove",
        )
    if systemd.is_running(root) and (root / UNIT).exists():
        shutil.copyfile(root / UNIT, root / LEFT_UNIT)
    for place, name in LINKS.items():
        path = root / place
        if path.is_symlink() and path.readlink() == installed.program(name):
            _unlink(path)
        elif os.path.lexists(path):
            click.echo(f"left {path}: it is not of this installation")
    for copy in copies():
        path = root / copy.path
        if os.path.lexists(path):
            if _is_our_copy(path, copy):
                _unlink(path)
            else:
                click.echo(f"left {path}: it was edited, or is not of this command")
    updatedb.exclude_mounts(root, undo=True)
    for mounted in mountpoint.unprotect_all() if root == Path("/") else ():
        click.echo(f"{mounted} is still mounted; after unmounting it, run: chattr -i {shlex.quote(mounted)}")
    with suppress(OSError):  # it stays unless it is empty
        (root / CONFIGURATION).rmdir()


def _unlink(path: Path) -> None:
    path.unlink()
    click.echo(f"removed {path}")
