"""`aspen forge channel`: commands for the channels of a Pijul repository."""

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing
from aspenfs.console.table import print_table
from aspenfs.errors import Reason
from aspenfs.features.forge.cli.client import complete_repository, safe
from aspenfs.features.forge.cli.repository_name import RepositoryName
from aspenfs.features.forge.cli.transport import request

_repository = click.argument("repo", type=RepositoryName(), shell_complete=complete_repository)


@click.group()
def channel() -> None:
    """Channels of a Pijul repository. Its writers may change them."""


@channel.command("list")
@_repository
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, repo: str, as_json: bool) -> None:
    """List the channels of REPO, with their states."""
    channels = request(settings, "forge.channel.list", name=repo)
    if as_json:
        print_json(channels)
    else:
        rows = [[channel["channel"], str(channel["changes"]), channel["state"]] for channel in channels]
        print_table(["CHANNEL", "CHANGES", "STATE"], rows, empty="no channels")


@channel.command()
@_repository
@click.argument("name")
@click.option("--from", "source", metavar="CHANNEL", help="Start with the changes of this channel.")
@if_missing(Reason.CHANNEL_EXISTS)
@json_option
@click.pass_obj
def create(settings: GlobalOptions, repo: str, name: str, source: str | None, as_json: bool) -> None:
    """Create the channel NAME, empty or as a fork."""
    created = request(settings, "forge.channel.create", name=repo, channel=name, source=source)
    if as_json:
        print_json(created)


@declare(Property.DESTRUCTIVE)
@channel.command()
@_repository
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.pass_obj
def delete(settings: GlobalOptions, repo: str, name: str, yes: bool) -> None:
    """Delete the channel NAME. The files of its changes stay."""
    if not yes:
        click.confirm(f"Delete the channel {name} of {repo}?", abort=True)
    request(settings, "forge.channel.delete", name=repo, channel=name)


@declare(Property.DESTRUCTIVE)
@channel.command()
@_repository
@click.argument("name")
@click.argument("change")
@json_option
@click.pass_obj
def unrecord(settings: GlobalOptions, repo: str, name: str, change: str, as_json: bool) -> None:
    """Take CHANGE and all that depend on it off the channel NAME, and list them.

    CHANGE is a hash or its beginning. The files of the changes stay, and a push can bring them back.
    """
    unrecorded = request(settings, "forge.channel.unrecord", name=repo, channel=name, change=change)
    if as_json:
        print_json(unrecorded)
    else:
        for removed in unrecorded:
            click.echo(safe(f"{removed['change']}  {removed['message']}"))
