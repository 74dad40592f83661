"""`aspen attach`: saves a client's credentials, and mounts its export."""

import errno
import os
import sys
from pathlib import Path
from typing import Final

import click

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.console.options import json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.daemon.mount_options import MountOptions, join_options, parse_mount
from aspenfs.daemon.state_lock import is_serving
from aspenfs.features.exports.core import credentials
from aspenfs.features.exports.core.credentials import ClientCredentials
from aspenfs.features.exports.service import credentials_file
from aspenfs.fuse import mounts
from aspenfs.host.paths import StateDirectory

_ROOT_CONFIGURATION: Final = Path("/etc/aspenfs")


@click.command(
    epilog=f"""\b
Examples:
  echo aspenclient1-… | aspen attach /mnt/builds     the line that `aspen export create` prints
  aspen attach ~/builds --subtree /files/builds < credentials.txt

\b
`echo` is built into the shell, so other users see the token in no command line.
umount DIR, or fusermount3 -u DIR for a user, ends the mount.
With --json: {{"cluster", "export", "client", "mountpoint", "file", "fstab"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("directory", metavar="DIR")
@click.option(
    "--subtree", metavar="PATH", default="/", help="Show only this directory, such as /files/builds."
)
@click.option(
    "--file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Where to save the credentials. Default: in /etc/aspenfs for root, else in ~/.config/aspenfs.",
)
@click.option(
    "-o", "option_lists", metavar="OPTIONS", multiple=True, help="Mount options, such as ro or uid=."
)
@json_option
def attach(
    directory: str, subtree: str, file: Path | None, option_lists: tuple[str, ...], as_json: bool
) -> None:
    """Mount an export at DIR as a client, with the credentials on standard input."""
    if credentials.PREFIX in directory:
        raise click.UsageError("give the credentials on standard input: others can read a command line")
    with failures():
        given = credentials.decode(_read_input())
        path = (file or _default_file(given)).absolute()
        spec = given.cluster + ("" if subtree == "/" else f":/{subtree.lstrip('/')}")
        words = [join_options([f"client={path}"]), *option_lists]
        options = parse_mount(spec, os.path.abspath(directory), words, environ=os.environ, uid=os.geteuid())
        is_mounted = _save_and_mount(given, path, options)
    fstab = " ".join(
        map(_escaped, (spec, options.mountpoint, "aspen", join_options([*options.words, "_netdev"])))
    )
    if as_json:
        facts = {"cluster": given.cluster, "export": given.export, "client": given.client}
        print_json(facts | {"mountpoint": options.mountpoint, "file": str(path), "fstab": f"{fstab} 0 0"})
        return
    if is_mounted:
        click.echo(
            f"{options.mountpoint} is mounted already; if its token was refused, it takes this one in seconds"
        )
        return
    click.echo(f"the export {given.export} of {given.cluster} is mounted at {options.mountpoint}")
    click.echo(f"  this host is the client {given.client}; its credentials are in {path}")
    if os.geteuid() == 0:
        click.echo(f"  for /etc/fstab: {fstab},nofail 0 0")


def _read_input() -> bytes:
    if sys.stdin.isatty():
        click.echo("paste the credentials that `aspen export create` has printed, and press Enter:", err=True)
        return sys.stdin.buffer.readline(credentials_file.FILE_BYTES_MAX)
    return sys.stdin.buffer.read(credentials_file.FILE_BYTES_MAX)


def _default_file(given: ClientCredentials) -> Path:
    configuration = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "aspenfs"
    return (configuration if os.geteuid() else _ROOT_CONFIGURATION) / f"{given.cluster}-{given.client}.client"


def _save_and_mount(given: ClientCredentials, path: Path, options: MountOptions) -> bool:
    """Returns True if the export was mounted there already. After a failure the file is as it was."""
    former = credentials_file.read(path) if path.exists() else None  # it refuses to replace any other file
    path.parent.mkdir(parents=True, exist_ok=True)
    credentials_file.write(path, given)
    is_served = is_serving(StateDirectory(Path(options.state_dir))) and former is not None
    if (
        is_served
        and former
        and former[:3] == given[:3]
        and mounts.probe(options.mountpoint) is mounts.MountState.SERVED
    ):
        return True
    try:
        mount.start(mount.check(options))
    except (mount.Refused, errors.AspenError) as refusal:
        if former is None:
            path.unlink()
        else:
            credentials_file.write(path, former)
        is_foreign = os.geteuid() and str(refusal) == f"{options.mountpoint}: {os.strerror(errno.EACCES)}"
        advice = "name a directory of your own, such as ~/aspen, or use sudo" if is_foreign else ""
        raise Failure(str(refusal), advice=advice) from None
    return False


def _escaped(field: str) -> str:
    """Escapes a field of fstab(5)."""
    return "".join(f"\\{ord(character):03o}" if character in " \t\n\\" else character for character in field)
