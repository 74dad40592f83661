"""`aspen mute` and `aspen unmute`: accept a warning, so that it reaches neither hooks nor alerts."""

from collections.abc import Mapping
from typing import Any

import click

from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, print_json
from aspenfs.console.table import print_table

_member_option = click.option(
    "--member", metavar="NAME", help="Apply to this member only. Default: all members."
)


@click.command(
    epilog=f"""\b
Examples:
  aspen mute secrets_sealed --member c --reason 'only a tie-breaker'
  aspen mute two_voters --for 7d
  aspen mute                                 lists the mutes

\b
With --json: {{"name", "member", "until", "reason"}}, or without WARNING a list of those.

{EXIT_CODES_HELP}"""
)
@click.argument("warning", required=False)
@_member_option
@click.option(
    "--for",
    "for_ms",
    type=Duration(needs_unit=True, allows_zero=False),
    help="Mute the warning for this long, such as 2h or 7d. Default: indefinitely.",
)
@click.option("--reason", default="", help="A note for the other operators.")
@json_option
@click.pass_obj
def mute(
    settings: GlobalOptions,
    warning: str | None,
    member: str | None,
    for_ms: int | None,
    reason: str,
    as_json: bool,
) -> None:
    """Mute a warning, by the name that `aspen status` shows. Problems cannot be muted.

    It stays listed, but reaches neither hooks nor the shipped alerts, also if it ends and returns. You can
    mute a warning before it appears. Muting it again replaces the time and the reason.
    """
    if warning is None:
        if member is not None or for_ms or reason:
            raise click.UsageError("name the warning to mute")
        _list_mutes(settings, as_json)
        return
    with failures(), settings.client() as client:
        new_mute = client.call("mute.set", name=warning, member=member, for_ms=for_ms, reason=reason).result
    if as_json:
        print_json(new_mute)
    else:
        how_long = f"until {new_mute['until']}" if new_mute["until"] else "for good"
        click.echo(f"{warning} is muted on {_place(new_mute)} {how_long}")


def _list_mutes(settings: GlobalOptions, as_json: bool) -> None:
    with failures(), settings.client() as client:
        mutes = client.call("mute.list").result
    if as_json:
        print_json(mutes)
    elif mutes:
        rows = [(row["name"], _place(row), row["until"] or "for good", row["reason"] or "-") for row in mutes]
        print_table(("WARNING", "ON", "UNTIL", "REASON"), rows)
    else:
        click.echo("no warning is muted")


def _place(one: Mapping[str, Any]) -> str:
    return one["member"] or "all members"


@click.command(epilog=f"\b\nExample:\n  aspen unmute secrets_sealed\n\n{EXIT_CODES_HELP}")
@click.argument("warning")
@_member_option
@json_option
@click.pass_obj
def unmute(settings: GlobalOptions, warning: str, member: str | None, as_json: bool) -> None:
    """End the mutes of a warning, so that it reaches hooks and alerts again.

    With --json: a list of the mutes that have ended.
    """
    with failures(), settings.client() as client:
        ended = client.call("mute.remove", name=warning, member=member).result
    if as_json:
        print_json(ended)
    elif ended:
        click.echo(f"{warning} is no longer muted on {', '.join(map(_place, ended))}")
    else:
        click.echo(f"{warning} was not muted on {member or 'any member'}")
