"""`aspen leader`: transfers leadership to another voter."""

import click

from aspenfs.cli.cluster.member import MemberName, print_change
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures


@click.group()
def leader() -> None:
    """The Raft leader. If it fails, the voters elect another one automatically."""


@leader.command(
    epilog=f"""\b
Examples:
  aspen leader transfer          before maintenance of the leader's host
  aspen leader transfer db2

{EXIT_CODES_HELP}"""
)
@click.argument("which", metavar="[ID|NAME]", type=MemberName(), required=False, default="")
@json_option
@click.pass_obj
def transfer(settings: GlobalOptions, which: str, as_json: bool) -> None:
    """Hand leadership over to a voter; without a name, to the one that is most up to date.

    Nothing is lost and nothing fails: writes wait for a moment.
    """
    with failures(), settings.client() as client:
        done = client.call("leader.transfer", member=which).result
    print_change(done, "leads now", as_json)
