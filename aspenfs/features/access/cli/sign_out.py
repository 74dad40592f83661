"""`aspen identity sign-out`, and the option `--sign-out` of the commands that reset a password or factor."""

import shlex
from collections.abc import Mapping
from typing import Any

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import escape_text, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.features.access.cli.requests import follow


@declare(Property.DESTRUCTIVE)
@click.command(
    "sign-out",
    epilog='With --json: {"name", "ended", "ended_with", "stays"}; the last three are lists of texts.',
)
@click.argument("who")
@click.option("-n", "--dry-run", is_flag=True, help="Show what would be revoked, and change nothing.")
@json_option
@click.pass_obj
def command(settings: GlobalOptions, who: str, dry_run: bool, as_json: bool) -> None:
    """End the logins of WHO in all browsers and on all laptops, except the one that you are using.

    Their child tokens and leased certificates are revoked too, even on servers. It lists those, and what
    stays valid.
    """
    result = preview(settings, who) if dry_run else end_logins(settings, who)
    if as_json:
        print_json(result)
    else:
        print_result(who, result, "would end" if dry_run else "ended")


def preview(settings: GlobalOptions, who: str) -> Mapping[str, Any]:
    """Raises Failure if `end_logins` would, so that a reset can be refused as a whole."""
    return _call(settings, "identity.preview-sign-out", who)


def end_logins(settings: GlobalOptions, who: str) -> Mapping[str, Any]:
    return _call(settings, "identity.sign-out", who)


def _call(settings: GlobalOptions, method: str, who: str) -> Mapping[str, Any]:
    result = dict(follow(settings, method, lambda keepalive: None, name=who))
    for note in result.pop("notes"):
        click.echo(f"aspen: {escape_text(note)}", err=True)
    return result


def print_result(who: str, result: Mapping[str, Any], verb: str = "ended") -> None:
    if not result["ended"]:
        click.echo(f"{who} has no login to end")
    for field, lead in (("ended", verb), ("ended_with", f"{verb} with a login"), ("stays", "stays valid")):
        for text in result[field]:
            click.echo(f"{lead}: {escape_text(text)}")
    if result["stays"]:
        click.echo(f"If a thief may have any of those, run `aspen identity revoke {shlex.quote(who)}`.")


def note_logins_stay(who: str) -> None:
    click.echo(
        f"aspen: no login of {who} was revoked. If a device is lost, repeat this with --sign-out", err=True
    )
