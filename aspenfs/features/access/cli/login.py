"""`aspen login`, `aspen logout`, and `aspen git-credential`, through which git gets the token."""

import getpass
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import click

from aspenfs.console.login_options import LoginOptions, login_options
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    Failure,
    escape_text,
    failures,
    format_duration,
    print_json,
)
from aspenfs.console.properties import Property, declare
from aspenfs.errors import Reason
from aspenfs.features.access.cli import remote, saved_logins, second_factor
from aspenfs.features.access.cli.saved_logins import SavedLogin
from aspenfs.host.installation import installed
lazy from aspenfs.features.access.cli import browser_login

METHODS: Final = ("userpass", "oidc", "jwt", "approle", "cert", "token")
_LOOKUP: Final = "auth/token/lookup-self"
_REQUEST_BYTES_MAX: Final = 65_536  # from git
_GIT_NOT_SET: Final = 5  # the exit code of git-config(1) for a setting that does not exist


@declare(Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen login aspen.example.org:8200 --user ann --ca-cert aspen.crt --git
  aspen login aspen.example.org:8200 --method oidc
  aspen login aspen.example.org:8200 --method jwt --role ci --proof-env ID_TOKEN
  aspen login               again, with the address, CA, method and name of the last time
  aspen login --status

\b
A password or other proof is asked for, or read from standard input.
With --json: {{"address", "name", "entity_id", "policies", "accessor", "ttl_s", "renewable"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("address", required=False)
@click.option(
    "--method",
    type=click.Choice(METHODS),
    help="The auth method. Default: the one last used, or userpass.",
)
@click.option("--user", metavar="NAME", help="The user name, for userpass. Default: your name on this host.")
@click.option(
    "--code",
    metavar="CODE",
    help="The code of your second factor, or a recovery code. Default: prompt for it.",
)
@login_options
@click.option(
    "--ca-cert", type=click.Path(exists=True, dir_okay=False), help="Trust this CA instead of the system's."
)
@click.option(
    "--ca-fingerprint",
    metavar="SHA256",
    help="Fetch the CA of `aspen setup`, and trust it for this address if it has this fingerprint.",
)
@click.option(
    "--system-ca", is_flag=True, help="Make aspen and git forget this address's CA, and trust the system's."
)
@click.option(
    "--callback-port",
    type=click.IntRange(1, 65535),
    default=8250,
    help="The local port of the callback, for oidc. Default: 8250.",
)
@click.option("--git", "sets_git", is_flag=True, help="Make git use the token for this address.")
@click.option("--status", is_flag=True, help="Do not log in; show who is logged in.")
@json_option
@click.pass_obj
def login(
    settings: GlobalOptions,
    /,
    *,
    address: str | None,
    method: str | None,
    user: str | None,
    ca_cert: str | None,
    callback_port: int,
    sets_git: bool,
    status: bool,
    as_json: bool,
    ca_fingerprint: str | None = None,
    code: str | None = None,
    system_ca: bool = False,
    **given: Any,
) -> None:
    """Log in at a cluster's HTTP ADDRESS, and keep the token for other commands and for git."""
    with failures():
        known = _known(address)  # the saved login at this address, with the settings of the last time
        if system_ca:
            if ca_cert or ca_fingerprint is not None or status:
                raise click.UsageError(
                    "--system-ca cannot be combined with --ca-cert, --ca-fingerprint or --status"
                )
            # Only a login at this very address shows that git, which tries no other member, can do without.
            known = known._replace(ca_cert=None, members={})
        if ca_fingerprint is not None:
            if ca_cert or status:
                raise click.UsageError("--ca-fingerprint cannot be combined with --ca-cert or --status")
            ca_cert = remote.fetch_authority(known.address, ca_fingerprint, settings.timeout_s)
        if status:
            known = remote.renewed(known, settings.timeout_s)
            token = _look_up(known, settings.timeout_s)
        else:
            known, options = _chosen(known, method, user, ca_cert, LoginOptions(**given))
            known, token = _log_in(known, options, callback_port, settings.timeout_s, code)
            if not token.get("num_uses"):  # the request would take one
                known = remote.with_members(known, settings.timeout_s)
            with saved_logins.editing() as saved:
                saved.current = known.address
                saved.logins[known.address] = known
        _show(known, token, as_json)
        if system_ca:
            _unpin_git(known)
        if sets_git:
            _set_up_git(known)
        elif not as_json and not status:
            click.echo("  for git, run `aspen login --status --git` once, or:")
            click.echo("\n".join(f"    {shlex.join(command)}" for command in _git_commands(known)))


def _set_up_git(known: SavedLogin) -> None:
    for command in _git_commands(known):
        if subprocess.run(command, check=False).returncode:
            raise Failure("you are logged in, but git could not be configured")
    click.echo(f"git uses this login for {known.address}", err=True)
    _warn_of_other_ca(known)


def _known(address: str | None) -> SavedLogin:
    if address and "/invitation#" in address:
        raise Failure(
            "the URL is an invitation link, not a cluster's address",
            advice="open it in a browser to choose a password, then run the `aspen login` that came with it",
        )
    if (known := saved_logins.load().at(address)) is None:
        raise Failure("you have not logged in yet", advice="run `aspen login ADDRESS`", name=remote.ENDED)
    return known


def _chosen(
    last: SavedLogin, method: str | None, user: str | None, ca_cert: str | None, options: LoginOptions
) -> tuple[SavedLogin, LoginOptions]:
    """Returns the settings of a new login. What is not given is as in the last login by the same method."""
    method = method or ("userpass" if user else last.method)
    if user and method != "userpass":
        raise click.UsageError(f"--user can only be used with userpass, not with {method}")
    if method == last.method and options.path in (None, last.path):
        options = options._replace(path=last.path)
        if method == "userpass":
            user = user or last.name
        else:
            options = options._replace(role=options.role or last.name)
        if last.certificate and not options.client_cert:
            options = options._replace(client_cert=last.certificate[0], client_key=last.certificate[1])
    options.check(method)
    name = (user or getpass.getuser()) if method == "userpass" else options.role
    trusted = os.path.abspath(ca_cert) if ca_cert else last.ca_cert
    new = SavedLogin(last.address, trusted, options.certificate_files(), method, options.path, name)
    return new._replace(cluster_id=last.cluster_id, members=last.members), options


def _log_in(
    known: SavedLogin, options: LoginOptions, port: int, timeout_s: float, code: str | None
) -> tuple[SavedLogin, Mapping[str, Any]]:
    """Returns the login with its token, and what is known of the token in the fields of a lookup."""
    method = known.method
    mount = remote.mount_of(known)
    send = partial(remote.send, known, timeout_s)
    if code and method != "userpass":
        raise click.UsageError(f"--code can only be used with userpass, not with {method}")
    send("read", "sys/seal-status")  # so that nobody types a password for a wrong address
    source = options.source(method, f"password of {known.name}" if method == "userpass" else "")
    proof = source.read() if source else ""
    if method == "token":
        return _check_token(known, proof.strip(), timeout_s)
    if method == "oidc":
        response = browser_login.log_in(send, mount, known.name, port)
    elif method == "userpass":
        response = second_factor.log_in(partial(send, "update"), mount, known.name or "", proof, code)
    else:
        response = remote.log_in_machine(known, timeout_s, proof)
        if source and source.is_lasting:
            known = known._replace(proof=source)
    known = remote.with_auth(known, response)
    auth = response["auth"]
    if "default" in auth["policies"] and not auth.get("num_uses"):  # it may look itself up, at no cost
        return known, _look_up(known, timeout_s)
    return known, {**auth, "display_name": known.name or method, "ttl": auth["lease_duration"]}


def _check_token(known: SavedLogin, token: str, timeout_s: float) -> tuple[SavedLogin, Mapping[str, Any]]:
    if not (token.isascii() and token.isprintable()):
        raise Failure("invalid token: it must be a single word")
    try:
        token_info = _look_up(known._replace(token=token), timeout_s)
    except Failure as failure:
        if failure.name == remote.ENDED:
            raise Failure(f"{known.address} does not recognize this token", name="AccessDenied") from None
        raise
    renews = token_info["renewable"] and not token_info["num_uses"]
    return remote.with_token(known, token, token_info["ttl"], renews=renews), token_info


def _look_up(known: SavedLogin, timeout_s: float) -> Mapping[str, Any]:
    """Describes the token, with its `max_ttl`."""
    return dict(remote.send(known, timeout_s, "read", _LOOKUP, {"with_max_ttl": "true"})["data"])


def _end_in_words(known: SavedLogin, token: Mapping[str, Any]) -> str:
    """Says when a token ends, and promises a renewal only if that would move the end."""
    if not token["ttl"]:
        return "does not expire"
    end = f"expires in {format_duration(token['ttl'])}"
    if not known.renews_at_s or "max_ttl" not in token:
        return end
    if not token["max_ttl"]:
        return f"{end}; using it renews it"
    if token["max_ttl"] > token["ttl"]:
        return f"{end}; using it renews it, for {format_duration(token['max_ttl'])} at most"
    return end


def _show(known: SavedLogin, token: Mapping[str, Any], as_json: bool) -> None:
    policies = sorted({*token["policies"], *(token.get("identity_policies") or ())})
    if as_json:
        facts = {"address": known.address, "name": token["display_name"], "policies": policies}
        same = {name: token[name] for name in ("entity_id", "accessor", "renewable")}
        print_json(facts | same | {"ttl_s": token["ttl"]})
        return
    for line in (
        f"logged in at {known.address} as {token['display_name']}",
        f"  policies: {', '.join(policies) or 'none'}",
        f"  the token {_end_in_words(known, token)}",
    ):
        click.echo(escape_text(line))


def _unpin_git(known: SavedLogin) -> None:
    if not shutil.which("git"):
        return
    command = ["git", "config", "--global", "--unset-all", f"http.{known.address}.sslCAInfo"]
    if subprocess.run(command, check=False).returncode not in (0, _GIT_NOT_SET):
        raise Failure(
            "you are logged in, but git still uses the previous CA", advice=f"run `{shlex.join(command)}`"
        )
    click.echo(f"git and aspen trust the system's CAs for {known.address}", err=True)


def _warn_of_other_ca(known: SavedLogin) -> None:
    overriding = os.environ.get("GIT_SSL_CAINFO")
    if known.ca_cert and overriding and overriding != known.ca_cert:
        click.echo(
            "aspen: warning: $GIT_SSL_CAINFO overrides this login's CA; "
            "if git refuses the certificate, run `unset GIT_SSL_CAINFO`",
            err=True,
        )


def _own_command() -> list[str]:
    """Returns the words by which git starts this program."""
    program = os.path.abspath(sys.argv[0])
    if not installed.is_portable():
        return ["aspen" if shutil.which("aspen") else program]
    if program == installed.LOCATION:  # aspen.pyz itself, or its unpacked folder
        return [sys.executable, program]
    return [program]  # the PATH of an editor's git may lack ~/.local/bin


def _git_commands(known: SavedLogin) -> list[list[str]]:
    """Returns the commands that set git up. The empty helper keeps other helpers from storing the token."""
    config = ["git", "config", "--global"]
    helper = f"credential.{known.address}.helper"
    commands = [
        [*config, "--replace-all", helper, ""],
        [*config, "--add", helper, f"!{shlex.join(_own_command())} git-credential"],
    ]
    if known.ca_cert:
        commands.append([*config, f"http.{known.address}.sslCAInfo", known.ca_cert])
    return commands


@declare(Property.ANY_HOST)
@click.command(epilog=EXIT_CODES_HELP)
@click.argument("address", required=False)
@click.option("--local", is_flag=True, help="Only forget the token; it stays valid until it expires.")
@click.pass_obj
def logout(settings: GlobalOptions, address: str | None, local: bool) -> None:
    """Revoke and forget the token of the last login, or of the login at ADDRESS."""
    with failures():
        known = _known(address)
        if not known.token:
            click.echo(f"you were not logged in at {known.address}")
            return
        # The login is forgotten first, since a worker that finds its token revoked would log in again.
        forgotten = remote.with_token(known, "", 0, renews=False)._replace(proof=())
        saved_logins.replace(known, forgotten)
        try:
            if not local:
                _revoke(known, settings.timeout_s)
        except BaseException:  # also Ctrl-C: only the token itself can be used to revoke it later
            saved_logins.replace(forgotten, known)
            raise
    click.echo(f"logged out of {known.address}")


def _revoke(known: SavedLogin, timeout_s: float) -> None:
    try:
        remote.send(known, timeout_s, "update", "auth/token/revoke-self")
    except Failure as failure:
        if failure.name != remote.ENDED:
            failure.advice = "the token is not revoked, and is kept; `aspen logout --local` forgets it"
            raise


def _why_refused(known: SavedLogin, timeout_s: float) -> Failure:
    """Returns why the forge has refused a token. Another login would not help a disabled identity."""
    try:
        remote.send(known, timeout_s, "read", _LOOKUP)
    except Failure as failure:
        if failure.reason == Reason.IDENTITY_DISABLED:
            return failure
    return remote.ended(known)


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command("git-credential")
@click.argument("action")
@click.pass_obj
def git_credential(settings: GlobalOptions, action: str) -> None:
    """Give git the token of `aspen login`, for the address of that login alone. See gitcredentials(7)."""
    lines = sys.stdin.buffer.read(_REQUEST_BYTES_MAX).decode(errors="replace").split("\n")
    attributes = {name: value for name, _, value in (line.partition("=") for line in lines)}
    with failures():
        logins = saved_logins.load().logins
    try:
        known = logins[saved_logins.origin(f"{attributes['protocol']}://{attributes['host']}")]
    except KeyError, Failure:
        return
    if action == "erase" and attributes.get("password") == known.token:  # the forge has refused it
        _why_refused(known, settings.timeout_s).show()
    elif action == "get":
        try:
            known = remote.renewed(known, settings.timeout_s)
            if 0 < known.ends_at_s < time.time():
                raise remote.ended(known)
        except Failure as failure:
            failure.show()
            click.echo("quit=1")
        else:
            click.echo(f"username=token\npassword={known.token}")
