"""`aspen account second-factor`, and the part of `aspen login` that asks for a code."""

import getpass
import io
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import click
lazy import segno

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.errors import Reason
from aspenfs.features.access.cli import sign_out
from aspenfs.features.access.cli.requests import ask, login_in_use
from aspenfs.features.access.core.logins import challenge
from aspenfs.monitoring.act_ids import one_act

Answer = Mapping[str, Any]
Update = Callable[[str, Answer], Answer]

_user = click.option(
    "--user", metavar="NAME", help="The user name. Default: the logged-in user, or your name on this host."
)
_path = click.option(
    "--path",
    metavar="NAME",
    help="The mount path of userpass below auth/. Default: the one you logged in with, or userpass.",
)


def log_in(update: Update, mount: str, name: str, password: str, code: str | None) -> Answer:
    """Returns the answer to a login by password. In a terminal, it first enrols a factor that is required."""
    try:
        answer = update(f"auth/{mount}/login/{name}", {"password": password})
    except Failure as failure:
        if failure.reason != Reason.NOT_ENROLLED or not sys.stdin.isatty():
            raise
        click.echo("Your administrator requires a second factor.", err=True)
        begun = update(f"auth/{mount}/second-factor/enroll", {"username": name, "password": password})
        answer = _confirm(update, challenge.VALIDATE, begun["data"])
        click.echo(_recovery_text(answer["data"]), err=True)
    if id_ := challenge.id_in(answer["auth"]):
        code = code or _typed("code of your second factor", "specify it with --code, or use a token")
        answer = update(challenge.VALIDATE, challenge.answer(id_, code))
        for warning in answer["warnings"]:
            click.echo(f"aspen: {warning}", err=True)
    return answer


def _typed(what: str, advice: str = "specify it as the next line of standard input") -> str:
    """Asks for `what` in a terminal, or else reads it as a line of standard input. Raises Failure."""
    if sys.stdin.isatty():
        return str(click.prompt(what, hide_input=what.startswith("password"), err=True))
    line = sys.stdin.buffer.readline(4096).decode("utf-8-sig", "replace").rstrip("\r\n")
    if not line:
        raise Failure(f"the {what} is required", advice=advice, name="AccessDenied")
    return line


def _confirm(update: Update, path: str, begun: Answer) -> Answer:
    """Shows a new key, and sends its first code. In a terminal, a typo does not cost the scanned key."""
    if sys.stderr.isatty():
        drawn = io.StringIO()
        segno.make_qr(begun["url"]).terminal(drawn, border=2, compact=True)
        for line in drawn.getvalue().splitlines():  # a light theme would invert it
            click.secho(line, fg="bright_white", bg="black", err=True)
    click.echo(f"Add this key to your authenticator app: {begun['key']}", err=True)
    while True:
        code = _typed("code that the app shows")
        try:
            return update(path, challenge.answer(begun["mfa_request_id"], code))
        except Failure as failure:
            if failure.reason != Reason.WRONG_FIRST_CODE or not sys.stdin.isatty():
                raise
            failure.show()


def _recovery_text(confirmed: Answer) -> str:
    head = "Your second factor is on. These recovery codes are shown only now, and each works once:"
    return "\n  ".join([head, *confirmed["recovery_codes"]])


def _own_login(settings: GlobalOptions, path: str | None) -> tuple[str, str]:
    """Returns the path of the userpass mount, and the user's name if they have logged in by password."""
    with failures():
        known = login_in_use(settings)
    own_path, name = (known.path, known.name) if known and known.method == "userpass" else (None, None)
    mount = (path or own_path or "userpass").strip("/").removeprefix("auth/")
    return f"auth/{mount}", name or ""


def _with_password(settings: GlobalOptions, path: str, name: str) -> Answer:
    """Sends a user's password to `path`, and again with a code if their present second factor demands one."""
    name = name or getpass.getuser()
    data = {"username": name, "password": _typed(f"password of {name}")}
    answer = ask(settings, "update", path, data)
    if challenge.id_in(answer["auth"]):
        answer = ask(settings, "update", path, data | {"code": _typed("code of your current second factor")})
    return answer


@click.group("second-factor", epilog=EXIT_CODES_HELP)
def second_factor() -> None:
    """Protect logins by password with the codes of an authenticator app (TOTP)."""


@second_factor.command()
@_user
@_path
@json_option
@click.pass_obj
def enroll(settings: GlobalOptions, user: str | None, path: str | None, as_json: bool) -> None:
    """Set up or replace your second factor by a QR code, and print new recovery codes.

    It asks for your password and the codes, or reads each as a line of standard input.
    """
    mount, name = _own_login(settings, path)
    begun = _with_password(settings, f"{mount}/second-factor/enroll", user or name)["data"]
    confirmed = _confirm(partial(ask, settings, "update"), f"{mount}/second-factor/confirm", begun)["data"]
    _print(as_json, confirmed, _recovery_text(confirmed))


@declare(Property.DESTRUCTIVE)
@second_factor.command()
@_user
@_path
@json_option
@click.pass_obj
def remove(settings: GlobalOptions, user: str | None, path: str | None, as_json: bool) -> None:
    """Turn your second factor off. It asks for your password and a code."""
    mount, name = _own_login(settings, path)
    _with_password(settings, f"{mount}/second-factor/remove", user or name)
    _print(as_json, {"enrolled": False}, "your second factor is off")


@declare(Property.DESTRUCTIVE)
@second_factor.command()
@click.argument("user")
@click.option(
    "--sign-out",
    "signs_out",
    is_flag=True,
    help="Also revoke their logins, with child tokens and leased certificates.",
)
@_path
@json_option
@click.pass_obj
def reset(
    settings: GlobalOptions, user: str, path: str | None, as_json: bool, signs_out: bool = False
) -> None:
    """Remove the second factor of a USER who has lost it, and end their lockout. For administrators."""
    method, _, name = user.rpartition(":")  # as the pages and the audit trail name a login
    mount, _ = _own_login(settings, method or path)
    who = f"{mount.removeprefix('auth/')}:{name}"
    if signs_out:
        sign_out.preview(settings, who)
    result: dict[str, Any] = {"enrolled": False}
    with one_act():
        ask(settings, "delete", f"{mount}/users/{name}/second-factor")
        if signs_out:
            result["sign_out"] = sign_out.end_logins(settings, who)
    _print(as_json, result, f"{user} has no second factor now, and can enroll with the password")
    if not signs_out:
        sign_out.note_logins_stay(user)
    elif not as_json:
        sign_out.print_result(who, result["sign_out"])


@second_factor.command()
@click.option("--off", is_flag=True, help="Make the second factor optional again.")
@_path
@json_option
@click.pass_obj
def require(settings: GlobalOptions, off: bool, path: str | None, as_json: bool) -> None:
    """Require a second factor of all users of one userpass method. For administrators.

    People without one enroll at their next login. Git and etcd's clients then need tokens.
    """
    mount, _ = _own_login(settings, path)
    ask(settings, "update", f"{mount}/second-factor", {"required": not off})
    effect = "optional" if off else "required: people enroll at their next login, and programs need tokens"
    _print(as_json, {"required": not off}, f"at {mount}/, a second factor is {effect}")


@second_factor.command("list")
@_path
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, path: str | None, as_json: bool) -> None:
    """Show which users have a second factor. For administrators."""
    mount, _ = _own_login(settings, path)
    users = ask(settings, "list", f"{mount}/second-factor")["data"]["key_info"]
    if as_json:
        print_json([{"user": user, **factor} for user, factor in users.items()])
    else:
        rows = [(user, "on" if factor["enrolled"] else "off") for user, factor in users.items()]
        print_table(("USER", "SECOND FACTOR"), rows, empty="no users")


def _print(as_json: bool, value: Answer, text: str) -> None:
    if as_json:
        print_json(value)
    else:
        click.echo(text)
