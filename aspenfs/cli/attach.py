"""`aspen attach`: saves a client's credentials, and mounts its export."""

import os
import shlex
import sys
import time
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click
import trio
from click.core import ParameterSource

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.client.connection import ControlClient
from aspenfs.console.login_options import LoginOptions, login_options
from aspenfs.console.options import json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing, skip_if
from aspenfs.daemon.mount_options import MountOptions, join_options, parse_mount
from aspenfs.daemon.state_lock import is_serving
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.core.credentials import ClientCredentials, ClientLogin
from aspenfs.features.client_mounts.core.protocol import METHODS
from aspenfs.features.client_mounts.service import credentials_file, dial
from aspenfs.fuse import mounts
from aspenfs.host import user_files
from aspenfs.host.paths import StateDirectory, credentials_directory

_RENEWAL_S: Final = 20.0  # a mount that has missed a rotation of the CA reads its file after 12 s
_AT_BOOT: Final = ("bg", "_netdev", "nofail", "x-systemd.mount-timeout=0")


def _directory(ctx: click.Context, param: click.Parameter, text: str) -> str:
    if credentials.PREFIX in text:
        raise click.UsageError("pass the credentials on standard input: other users can read a command line")
    return text


@declare(Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  echo aspenclient1-… | aspen attach /mnt/builds     the line that `aspen export create` prints
  aspen attach ~/builds --subtree /files/builds < credentials.txt
  aspen attach ~/builds --line aspenclient1-… --method jwt --role ci --proof-env ID_TOKEN

\b
`echo` is built into the shell, so the token does not appear in any command line.
A client that logs in reads its proof again for each login, except from standard input.
umount DIR, or fusermount3 -u DIR for a user, unmounts it.
With --json: {{"cluster", "export", "client", "mountpoint", "file", "fstab"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("directory", metavar="DIR", callback=_directory)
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
@click.option(
    "--line",
    metavar="LINE",
    help="Attach with this line, which `aspen export line` prints and which contains no token.",
)
@click.option("--method", type=click.Choice(METHODS), help="The login method to use with --line.")
@login_options
@if_missing()
@json_option
def attach(
    directory: str,
    subtree: str,
    file: Path | None,
    option_lists: tuple[str, ...],
    line: str | None,
    method: str | None,
    as_json: bool,
    **login: Any,
) -> None:
    """Mount an export at DIR as a client, with the credentials on standard input or by a login."""
    root = click.get_current_context().find_root()
    # Only a warning, since scripts give --state-dir to each command.
    if root.get_parameter_source("state_dir") is ParameterSource.COMMANDLINE:
        click.echo(
            "warning: attach ignores --state-dir; use -o state_dir= to set a client's state directory",
            err=True,
        )
    with failures():
        attached = _given(line, method, LoginOptions(**login))
        path = (file or _default_file(attached, directory)).absolute()
        spec = attached.cluster + ("" if subtree == "/" else f":/{subtree.lstrip('/')}")
        words = [join_options([f"client={path}"]), *option_lists]
        options = parse_mount(spec, os.path.abspath(directory), words, environ=os.environ, uid=os.geteuid())
        is_mounted = _is_mounted(attached, path, options)
        skip_if(
            lambda: is_mounted and credentials_file.read(path).token == attached.token,
            f"{options.mountpoint} is already mounted",
        )
        (_renew if is_mounted else _save_and_mount)(attached, path, options)
    boot_options = join_options(dict.fromkeys((*options.words, *_AT_BOOT)))
    fstab = " ".join(map(_escaped, (spec, options.mountpoint, "aspen", boot_options)))
    if as_json:
        facts = {"cluster": attached.cluster, "export": attached.export, "client": attached.client}
        print_json(facts | {"mountpoint": options.mountpoint, "file": str(path), "fstab": f"{fstab} 0 0"})
        return
    if is_mounted:
        click.echo(
            f"{options.mountpoint} was mounted already; it is connected, and these credentials are saved"
        )
        if option_lists or subtree != "/":
            click.echo(
                "warning: it keeps its options and subtree; to change them, unmount it first", err=True
            )
        return
    click.echo(f"the export {attached.export} of {attached.cluster} is mounted at {options.mountpoint}")
    if attached.login is not None:
        click.echo(f"  this host logs in at {attached.login}; its settings are in {path}")
    else:
        click.echo(f"  this host is the client {attached.client}; its credentials are in {path}")
    if os.geteuid() == 0:
        click.echo(f"  for /etc/fstab: {fstab} 0 0")
    else:
        again = ["mount.aspen", spec, options.mountpoint, "-o", join_options(options.words)]
        click.echo(f"  to mount it again: {shlex.join(again)}")


def _given(line: str | None, method: str | None, options: LoginOptions) -> ClientCredentials:
    """Returns the credentials on standard input, or a public line with its login."""
    if line is None and method is None and not any(options):
        parsed = credentials.decode(_read_input())
        if parsed.token:
            return parsed
    if line is None or method is None:
        raise click.UsageError("a login needs both --method and --line; `aspen export line` prints the line")
    parsed = credentials.decode(os.fsencode(line))
    if parsed.token:
        raise click.UsageError("this line contains a token: pass it on standard input, without --method")
    options.check(method)
    source = tuple(options.source(method) or ())
    login = ClientLogin(
        method, options.mount(method), options.role or "", source, options.certificate_files()
    )
    return parsed._replace(login=login)


def _read_input() -> bytes:
    if sys.stdin.isatty():
        click.echo("paste the credentials that `aspen export create` printed, and press Enter:", err=True)
        return sys.stdin.buffer.readline(credentials_file.FILE_BYTES_MAX)
    return user_files.read_bytes("-", credentials_file.FILE_BYTES_MAX)


def _default_file(given: ClientCredentials, directory: str) -> Path:
    """Returns where the credentials are saved without --file.

    Each mount that logs in has its own file, since jobs on one host may share a line but not a proof.
    """
    name = given.client or f"{given.export}-{zlib.crc32(os.fsencode(os.path.abspath(directory))):08x}"
    return credentials_directory(os.environ, os.geteuid()) / f"{given.cluster}-{name}.client"


def _is_mounted(given: ClientCredentials, path: Path, options: MountOptions) -> bool:
    """Whether this client of this export is mounted there already."""
    # The first three fields of credentials are the cluster, the export and the client.
    return (
        path.exists()
        and credentials_file.read(path)[:3] == given[:3]
        and is_serving(StateDirectory(Path(options.state_dir)))
        and mounts.probe(options.mountpoint) is mounts.MountState.SERVED
    )


def _renew(given: ClientCredentials, path: Path, options: MountOptions) -> None:
    """Saves credentials that a member admits, and waits until the running mount is connected. A login is
    not tried first, since its proof may work only once.
    """
    try:
        if given.login is None:
            trio.run(dial.check, given)
    except errors.AspenError as error:
        raise Failure(
            f"cannot save the credentials: {error}", name=type(error).__name__, reason=error.reason
        ) from None
    credentials_file.write(path, given)
    end_s = time.monotonic() + _RENEWAL_S
    with ControlClient(str(StateDirectory(Path(options.state_dir)).control_socket)) as control:
        while not control.call("status").result["client"]["connected"]:
            if time.monotonic() > end_s:
                raise Failure(
                    f"the credentials are saved, but {options.mountpoint} is not connected yet",
                    advice="`aspen status` shows why",
                )
            time.sleep(0.1)


def _save_and_mount(given: ClientCredentials, path: Path, options: MountOptions) -> None:
    """Saves the credentials, and mounts the export. If that fails, it restores the former file."""
    former = credentials_file.read(path) if path.exists() else None  # it refuses to replace any other file
    path.parent.mkdir(parents=True, exist_ok=True)
    credentials_file.write(path, given)
    try:
        words = tuple(word for word in options.words if word != "bg")  # only a line that works is saved
        mount.start(mount.check(replace(options, words=words)))
    except (mount.Refused, errors.AspenError) as refusal:
        if former is None:
            path.unlink()
        else:
            credentials_file.write(path, former)
        is_denied = isinstance(refusal, mount.Refused) and isinstance(refusal.__cause__, PermissionError)
        is_foreign = os.geteuid() and is_denied
        advice = "name a directory of your own, such as ~/aspen, or use sudo" if is_foreign else ""
        raise Failure(str(refusal), advice=advice) from None


def _escaped(field: str) -> str:
    """Escapes a field of fstab(5)."""
    return "".join(f"\\{ord(character):03o}" if character in " \t\n\\" else character for character in field)
