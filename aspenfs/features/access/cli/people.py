"""`aspen account add`: gives a person a password, an identity and the rights to use the forge."""

import re
import secrets
from collections.abc import Mapping
from functools import partial
from typing import Any

import click

from aspenfs import errors
from aspenfs.console.login_options import read_secret
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing
from aspenfs.errors import Reason
from aspenfs.features.access.cli import administrators
from aspenfs.features.access.cli.requests import ask, follow, login_in_use, unless_unavailable
from aspenfs.features.access.core.identity import newcomer
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS
from aspenfs.features.access.core.logins.login_address import LoginAddress
from aspenfs.monitoring.act_ids import one_act


@declare(Property.NODE_FIRST)
@click.command(
    epilog=f"""\b
Examples:
  aspen account add ann
  aspen account add bob --group developers --password-file bob.txt

\b
With --json: {{"name", "groups", "password", "login", "install"}}; "password" is null if you gave it.
"install" is the line that installs `aspen` and logs in, or null without HTTPS.

{EXIT_CODES_HELP}"""
)
@click.argument("name")
@click.option(
    "--group",
    "groups",
    multiple=True,
    metavar="NAME",
    help="Also add the user to this group, creating it if needed.",
)
@click.option(
    "--password-file",
    metavar="FILE",
    help="Read the password from a file, or - for stdin.  [default: a random one]",
)
@click.option("--admin", is_flag=True, help="Make the user an administrator, as `aspen account admin` does.")
@click.option(
    "--same-person", is_flag=True, help="Let the user take over the repository roles that NAME already has."
)
@if_missing(Reason.USER_EXISTS)
@json_option
@click.pass_obj
@one_act()
def add(
    settings: GlobalOptions,
    name: str,
    groups: tuple[str, ...],
    password_file: str | None,
    as_json: bool,
    admin: bool = False,
    same_person: bool = False,
) -> None:
    """Add a person, and print their password and login. For administrators.

    The person joins the group `people`. Its policy, which you can edit, lets them use the repositories that
    admit them, create their own below NAME/, and manage their account. It gives no access to secrets.
    """
    if rule := newcomer.broken_rule(name):
        raise click.UsageError(rule)
    with failures():
        password = secrets.token_hex(12) if password_file is None else read_secret(password_file, "", "")
    address = login_address(settings)
    login = address.command(name)
    groups = tuple(newcomer.groups_to_join(groups))
    person = newcomer.Newcomer(
        name,
        partial(_ask, settings),
        lambda text: click.echo(f"note: {text}", err=True),
        is_same_person=same_person,
    )
    if obstacle := person.obstacle(partial(_is_folder_of_others, settings, name)):
        raise Failure(obstacle.cause, advice=obstacle.advice, name=obstacle.error, reason=obstacle.reason)
    if not same_person:
        _check_no_namesake(settings, name)
    with failures():
        new_groups = person.check_groups(groups)
    if new_groups:
        _check_new_groups(settings, name, new_groups)
    if admin:
        administrators.create_group(settings)
        groups = tuple(dict.fromkeys((*groups, ADMINISTRATORS)))
    person.create_everybody()
    person.add(groups, password)
    shown = password if password_file is None else None
    if as_json:
        install = address.installing_command("--user", name)
        print_json({"name": name, "groups": groups, "password": shown, "login": login, "install": install})
        return
    click.echo(f"{name} is added to {', '.join(groups)}. Send this by a channel that you both trust:")
    click.echo(f"  {login}")
    if shown:
        click.echo(
            f"  password: {shown}\nIt is shown only now, and {name} can change it on the page /account."
        )
    offer_installation(address, name)


def _check_no_namesake(settings: GlobalOptions, name: str) -> None:
    try:
        with unless_unavailable():
            for note in follow(settings, "identity.check-name", None, name=name)["notes"]:
                click.echo(f"note: {note}", err=True)
    except Failure as failure:
        if failure.reason == Reason.MAY_BE_SAME_PERSON:
            failure.advice = "--same-person confirms that"
        raise


def _check_new_groups(settings: GlobalOptions, name: str, groups: list[str]) -> None:
    """Fails before anybody is added if a group would be refused for its Unix namesake."""
    try:
        with unless_unavailable():
            follow(settings, "identity.check-name", None, name=name, groups=groups)
    except Failure as failure:
        # COMPAT(0.11.0): its members lack the field, and refuse no such group.
        if failure.reason != Reason.UNKNOWN_FIELD:
            raise


def offer_installation(address: LoginAddress, name: str) -> None:
    """Prints the line that installs `aspen`. It goes to stderr, since scripts read the lines of stdout."""
    if line := address.installing_command("--user", name):
        click.echo(
            f"If {name} has no `aspen`, this line installs it and logs in. It needs Python 3.15:", err=True
        )
        click.echo(f"  {line}", err=True)


def _is_folder_of_others(settings: GlobalOptions, name: str) -> bool:
    return any(
        name not in repository["admins"] for repository in follow(settings, "forge.list", None, folder=name)
    )


def _ask(settings: GlobalOptions, operation: str, path: str, data: Mapping[str, Any]) -> Mapping[str, Any]:
    try:
        return ask(settings, operation, path, data)["data"] or {}
    except Failure as failure:
        if operation == "read" and failure.name == "NotFound":
            raise errors.NotFound(failure.message).because(failure.reason) from None
        raise


def login_address(settings: GlobalOptions, *, prints_note: bool = True) -> LoginAddress:
    """Returns the address for links and printed logins: the one that works here, or the member's choice."""
    if login := login_in_use(settings):
        if fetched := re.search(r"/ca-([0-9a-f]{64})\.crt$", login.ca_cert or ""):  # by `fetch_authority`
            return LoginAddress(login.address, fetched[1])
        return LoginAddress(login.address, needs_ca_file=bool(login.ca_cert))
    address = follow(settings, "setup.address", None)
    if address["note"] and prints_note:
        click.echo(f"aspen: {address['note']}", err=True)
    return LoginAddress(address["url"], address["ca_fingerprint"])
