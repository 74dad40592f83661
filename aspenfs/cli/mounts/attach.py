"""`aspen attach`: saves a client's credentials, and mounts its export."""

import fcntl
import os
import shlex
import sys
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click
import trio
from click.core import ParameterSource

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.cli.mounts import login_unit
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.client.connection import ControlClient
from aspenfs.console.login_options import LoginOptions, login_options
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing, may_exist, skip_if
from aspenfs.daemon.options.mount_options import (
    MountOptions,
    effective_words,
    join_options,
    parse_mount,
    split_options,
)
from aspenfs.errors import Reason
from aspenfs.features.access.cli import remote, saved_logins
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.core.credentials import SAVED, ClientCredentials, ClientLogin
from aspenfs.features.client_mounts.core.export import LOGIN
from aspenfs.features.client_mounts.core.protocol import METHODS
from aspenfs.features.client_mounts.service.client import credentials_file, dial
from aspenfs.host import fstab, presence, user_files
from aspenfs.host.mountpoint import make_read_only
from aspenfs.host.state_directory.paths import StateDirectory, credentials_directory, logins_file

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
  aspen attach ~/team --export team                  as yourself, after `aspen login`
  aspen attach ~/team --export team --at-login       and again at each login
  aspen attach ~/builds --subtree /files/builds < credentials.txt
  aspen attach ~/builds --line aspenclient1-… --method jwt --role ci --proof-env ID_TOKEN

\b
`echo` is built into the shell, so the token does not appear in any command line.
A client that logs in reads its proof again for each login, except from standard input.
With --method, DIR must not be mounted yet, since that mount may be another job's.
umount DIR, or fusermount3 -u DIR for a user, unmounts it.
An empty DIR loses its write permissions, so that it takes no file while it is unmounted.
With --json: {{"cluster", "export", "client", "mountpoint", "file", "fstab", "unit"}}.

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
@click.option(
    "--export", metavar="NAME", help="Mount this share or export with the login that `aspen login` has saved."
)
@click.option("--at-login", is_flag=True, help="Also mount it at each login, by a systemd user unit.")
@login_options
@if_missing()
@json_option
def attach(
    *,
    directory: str,
    subtree: str,
    file: Path | None,
    option_lists: tuple[str, ...],
    line: str | None,
    method: str | None,
    export: str | None,
    at_login: bool,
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
    if export is not None and (line or method or any(login.values())):
        raise click.UsageError(
            "--export uses the saved login, and takes neither --line nor a login's options"
        )
    with failures():
        if export is None:
            attached = _given(line, method, LoginOptions(**login))
            default_words = list[str]()
            shared_folder = ""
        else:
            attached, default_words, shared_folder = _by_saved_login(export, root.obj)
        if shared_folder and subtree == "/":
            subtree = shared_folder
        if at_login:
            _check_at_login(attached)
        path = (file or _default_file(attached, directory)).absolute()
        spec = attached.cluster + ("" if subtree == "/" else f":/{subtree.lstrip('/')}")
        words = [join_options([f"client={path}", *default_words]), *option_lists]
        options = parse_mount(spec, os.path.abspath(directory), words, environ=os.environ, uid=os.geteuid())
        saved = _credentials_of_mount(path, options)
        is_mounted = saved is not None and _may_adopt(saved, attached)
        unit = login_unit.LoginUnit(options.mountpoint)
        lacks_unit = at_login and not presence.exists(unit.file)
        skip_if(
            lambda: saved and is_mounted and _has_nothing_new(attached, saved) and not lacks_unit,
            f"{options.mountpoint} is already mounted",
        )
        if is_mounted:
            _refuse_other_options(options, option_lists)
            current = _renew(attached, path, options)
        else:
            with unit.paused():
                current = _save_and_mount(attached, path, options)
        if at_login:
            unit.install(options)
            if not is_mounted:
                unit.replace_mount(options)
    if cause := attached.outdated_by(current):
        click.echo(
            f"warning: this line is outdated, since {cause}. This mount has caught up, but a stored copy "
            f"must be replaced: on a member, `{attached.renewal_command}` prints a new line",
            err=True,
        )
    boot_options = join_options(dict.fromkeys((*options.words, *_AT_BOOT)))
    fstab_line = " ".join(map(fstab.escaped, (spec, options.mountpoint, "aspen", boot_options, "0", "0")))
    if as_json:
        facts = {"cluster": attached.cluster, "export": attached.export, "client": attached.client}
        places = {"mountpoint": options.mountpoint, "file": str(path), "fstab": fstab_line}
        print_json(facts | places | {"unit": unit.name if at_login else None})
        return
    of_unit = f"  {unit.name} mounts it at each login; to remove that: {unit.removal_command}"
    if is_mounted:
        click.echo(
            f"{options.mountpoint} was mounted already; it is connected, and these credentials are saved"
        )
        if at_login:
            click.echo(of_unit)
        return
    click.echo(f"the export {attached.export} of {attached.cluster} is mounted at {options.mountpoint}")
    if shared_folder:
        click.echo("  everybody in this share can read all its files, even those of mode 600")
    if attached.uses_saved_login:
        click.echo(f"  it uses your login at {attached.login}, and stops working at `aspen logout`")
    elif attached.login is not None:
        click.echo(f"  this host logs in at {attached.login}; its settings are in {path}")
    else:
        click.echo(f"  this host is the client {attached.client}; its credentials are in {path}")
    if at_login:
        click.echo(of_unit)
    elif os.geteuid() == 0:
        click.echo(f"  for /etc/fstab: {fstab_line}")
    else:
        again = ["mount.aspen", spec, options.mountpoint, "-o", join_options(options.words)]
        click.echo(f"  to mount it again: {shlex.join(again)}")


def _check_at_login(attached: ClientCredentials) -> None:
    """Raises Failure or UsageError if no unit could mount with these credentials."""
    if attached.login is not None and attached.login.source[:1] == ("env",):
        raise click.UsageError("--at-login cannot use --proof-env, since the next login lacks that variable")
    login_unit.check_systemd()


def _by_saved_login(export: str, settings: GlobalOptions) -> tuple[ClientCredentials, list[str], str]:
    """Fetches an export's public line with the saved login.

    Returns it with its default mount options, and with its folder if it is a share.
    """
    login = saved_logins.load().at()
    if login is None:
        raise Failure("you are not logged in", advice="run `aspen login ADDRESS`", name=remote.ENDED)
    if not login.token:
        raise remote.ended(login)
    try:
        answer = remote.send(
            login,
            settings.timeout_s,
            "update",
            "export/line",
            {"name": export},
            "/api/v1",
            is_repeatable=True,
        )["data"]
    except Failure as failure:
        if failure.reason == Reason.NO_EXPORT:
            failure.advice = (
                f"check the name, or ask an administrator for that share, or for the policy export-{export}"
            )
        elif failure.reason == Reason.NO_ROUTE:
            failure.advice = "--export needs a member of release 0.11.0 or later"
        raise
    source = "file", str(logins_file(os.environ).absolute())
    public_line = credentials.decode(answer["line"].encode())
    shared_folder = answer.get("subtree", "")
    is_personal = answer["trust"] == LOGIN or bool(shared_folder)
    is_roots_own = is_personal and os.geteuid() == 0  # only root has allow_other by default
    words = ["noallow_other"] if is_roots_own else []
    saved_login = ClientLogin(SAVED, login.address, "", source, ())
    return public_line._replace(login=saved_login), words, shared_folder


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


def _credentials_of_mount(path: Path, options: MountOptions) -> ClientCredentials | None:
    """Returns the credentials in the file `path`, if a client that uses this file has the mountpoint."""
    running = KeptMount.find(StateDirectory(Path(options.state_dir)))
    if running is None or not running.is_mounted or not path.exists():
        return None
    is_same_place = running.at_same_place(options).mountpoint == running.options.mountpoint
    is_same_file = os.path.realpath(running.options.client or "") == os.path.realpath(path)
    return credentials_file.read(path) if is_same_place and is_same_file else None


def _may_adopt(saved: ClientCredentials, given: ClientCredentials) -> bool:
    """Whether a running mount is the one that this command would make.

    Jobs share a public line, so with a login that takes --if-missing and the same source of the proof. A
    variable never counts as the same, since each job has its own value.
    """
    if not given.is_same_client(saved):
        return False
    if given.login is None:
        return True
    if given.uses_saved_login:  # the mount follows that login, whoever has made it
        return given.login == saved.login
    return may_exist() and given.login == saved.login and given.login.source[:1] != ("env",)


def _refuse_other_options(wanted: MountOptions, option_lists: Sequence[str]) -> None:
    """Raises Failure if the running mount lacks a given option, such as `ro`, or shows another subtree."""
    running = KeptMount.find(StateDirectory(Path(wanted.state_dir)))
    if running is None:
        return
    given_words = effective_words(list(split_options(option_lists)))
    lacking = [f"-o {word}" for word in given_words if word not in (*running.options.words, "bg")]
    if wanted.subtree not in ("/", running.options.subtree):
        lacking.append(f"--subtree {wanted.subtree}")
    if "noinotify" in wanted.words and running.options.tries_inotify:
        lacking.append("-o noinotify")
    if lacking:
        raise Failure(
            f"{wanted.mountpoint} is mounted already without {' '.join(lacking)}, so nothing was changed",
            advice="unmount it first, or leave that out to save only the credentials",
        )


def _has_nothing_new(given: ClientCredentials, saved: ClientCredentials) -> bool:
    """Whether a mount that has the `saved` credentials gains nothing from the `given` ones."""
    if given.login is None:
        return given.token == saved.token
    return not set(given.fingerprints).isdisjoint(saved.fingerprints)  # else it may have missed a rotation


def _renew(given: ClientCredentials, path: Path, options: MountOptions) -> ClientCredentials:
    """Saves credentials that a member admits, and waits until the running mount is connected. A login is
    not tried first, since its proof may work only once. Returns like `_save_and_mount`.
    """
    try:
        current = trio.run(dial.check, given) if given.login is None else given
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
    return current


def _save_and_mount(given: ClientCredentials, path: Path, options: MountOptions) -> ClientCredentials:
    """Saves the credentials, and mounts the export. Returns them with the present addresses and CAs."""
    words = tuple(word for word in options.words if word != "bg")  # only a line that works is saved
    try:
        checked = mount.check(replace(options, words=words))  # it refuses a directory that is mounted
        with _only_attach_at(checked.mountpoint), _saved_on_success(given, path):
            make_read_only(checked.mountpoint)
            mount.start(checked)
    except (mount.Refused, errors.AspenError) as refusal:
        is_denied = isinstance(refusal, mount.Refused) and isinstance(refusal.__cause__, PermissionError)
        is_foreign = os.geteuid() and is_denied
        advice = "name a directory of your own, such as ~/aspen, or use sudo" if is_foreign else ""
        raise Failure(str(refusal), advice=advice) from None
    return credentials_file.read(path)  # the daemon has saved what its member has sent


@contextmanager
def _only_attach_at(mountpoint: str) -> Iterator[None]:
    """Keeps a second job from replacing the credentials before the first one's daemon has read them."""
    descriptor = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise errors.Busy(f"another `aspen attach` is mounting at {mountpoint}") from None
        yield
    finally:
        os.close(descriptor)


@contextmanager
def _saved_on_success(given: ClientCredentials, path: Path) -> Iterator[None]:
    """Saves credentials for the block. If that fails, it restores the former file."""
    # Reading it refuses to replace any other file.
    former = credentials_file.read(path) if presence.exists(path) else None
    path.parent.mkdir(parents=True, exist_ok=True)
    credentials_file.write(path, given)
    try:
        yield
    except mount.Refused, errors.AspenError:
        if former is None:
            path.unlink()
        else:
            credentials_file.write(path, former)
        raise
