"""The parts that all watching commands share: their messages during an outage, and the option
`--require-leader`.
"""

import click

from aspenfs.client.connection import ControlClient
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure

require_leader_option = click.option(
    "--require-leader",
    is_flag=True,
    help="Exit with code 1, instead of waiting, when this node is cut off from the quorum.",
)


def watching_client(settings: GlobalOptions, require_leader: bool) -> ControlClient:
    """Returns a client that reports on stderr why a watch receives nothing."""

    def on_lost() -> None:
        click.echo(f"aspen: {client.interruption}; waiting for it (Ctrl-C exits)", err=True)

    def on_leader(has_leader: bool) -> None:
        cause = "this node has no leader, so it receives no changes"
        if has_leader:
            click.echo("aspen: this node has a leader again", err=True)
        elif require_leader:
            raise Failure(cause, advice="`aspen status` shows which voters are missing", name="NoQuorum")
        else:
            click.echo(f"aspen: {cause}; waiting (Ctrl-C exits)", err=True)

    client = settings.client(on_lost=on_lost, on_leader=on_leader)
    return client
