"""How the portable `aspen` refuses what only a full installation can do.

`cli/portable.py` describes that program. Each start of `aspen` imports this module.
"""

from collections.abc import Sequence
from typing import Final

import click

from aspenfs.console.output import EXIT_UNREACHABLE, Failure
from aspenfs.console.properties import Property, place_of, properties_at

_BY_LOGIN: Final = (Property.BY_LOGIN, Property.LOGIN_WITHOUT_NODE)


def refusal() -> Failure:
    return Failure(
        "this needs a full installation; the portable `aspen` only has the commands that work through a "
        "login",
        advice="run it on a member of the cluster, or on another host that has aspenfs installed",
        name="NotSupported",
    )


def check_place(context: click.Context) -> None:
    """Raises Failure for a command that needs a member or a mount, before it asks for any input."""
    if place_of(properties_at(context)) not in (*_BY_LOGIN, Property.ANY_HOST):
        raise refusal()


def lack_of_daemon(*, has_login: bool) -> Failure:
    """Returns the error for a command that turns to this host's daemon, which may be of another release."""
    context = click.get_current_context(silent=True)
    if has_login or place_of(properties_at(context)) not in _BY_LOGIN:
        return refusal()
    advice = "run `aspen login ADDRESS`"
    return Failure("you are not logged in", advice=advice, exit_code=EXIT_UNREACHABLE, name="Unreachable")


@click.command(context_settings={"ignore_unknown_options": True}, add_help_option=False, hidden=True)
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def absent_command(context: click.Context, words: Sequence[str]) -> None:
    """This command needs a full installation of aspenfs: run it on a member of the cluster."""
    context.meta["json"] = "--json" in words
    raise refusal()
