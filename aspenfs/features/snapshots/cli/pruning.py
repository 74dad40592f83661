"""`aspen pruning`: pauses and resumes the deletion of old snapshots, expired trash and old versions."""

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, print_json


@click.group(epilog="`aspen status` warns while it is paused.")
def pruning() -> None:
    """The deletion of old scheduled snapshots, expired trash and old versions of files.

    `aspen restore` pauses it.
    """


@pruning.command(epilog=f'With --json: {{"paused"}}, false if it was paused already.\n\n{EXIT_CODES_HELP}')
@json_option
@click.pass_obj
def pause(settings: GlobalOptions, as_json: bool) -> None:
    """Keep all snapshots, trash and versions of files until `aspen pruning resume`, as after an attack.

    The history of files may then exceed its budget. It still loses versions when a disk is full.
    """
    with failures(), settings.client() as client:
        result = client.call("pruning.pause").result
    if as_json:
        print_json(result)
    elif result["paused"]:
        click.echo("pruning is paused until `aspen pruning resume`")
    else:
        click.echo("pruning was paused already")


@pruning.command(epilog=f'With --json: {{"resumed"}}, false if it was not paused.\n\n{EXIT_CODES_HELP}')
@json_option
@click.pass_obj
def resume(settings: GlobalOptions, as_json: bool) -> None:
    """Delete old scheduled snapshots, expired trash and old versions of files, now and from now on."""
    with failures(), settings.client() as client:
        result = client.call("pruning.resume").result
    if as_json:
        print_json(result)
    else:
        click.echo("pruning is resumed" if result["resumed"] else "pruning was not paused")
