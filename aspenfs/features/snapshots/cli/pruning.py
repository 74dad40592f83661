"""`aspen pruning`: lets a cluster that was restored from a backup delete old snapshots and expired trash."""

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, print_json


@click.group(epilog="`aspen status` warns while it is paused.")
def pruning() -> None:
    """The deletion of old scheduled snapshots and of expired trash, which `aspen restore` pauses."""


@pruning.command(epilog=f'With --json: {{"resumed"}}, false if it was not paused.\n\n{EXIT_CODES_HELP}')
@json_option
@click.pass_obj
def resume(settings: GlobalOptions, as_json: bool) -> None:
    """Delete snapshots beyond the schedule's counts and expired trash, now and from now on."""
    with failures(), settings.client() as client:
        result = client.call("pruning.resume").result
    if as_json:
        print_json(result)
    else:
        click.echo("pruning is resumed" if result["resumed"] else "pruning was not paused")
