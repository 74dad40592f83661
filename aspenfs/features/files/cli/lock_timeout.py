"""`aspen lock-timeout`: how long an absent host keeps its file locks."""

import click

from aspenfs.console.amounts import TIME, exact_time
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, print_json
from aspenfs.features.files.cli.client import request


@click.command("lock-timeout", epilog=f"\b\nExample:\n  aspen lock-timeout 90s\n\n{EXIT_CODES_HELP}")
@click.argument("time", type=TIME, required=False)
@json_option
@click.pass_obj
def lock_timeout(settings: GlobalOptions, time: int | None, as_json: bool) -> None:
    """Set or show how long an absent host keeps its flock(2) and fcntl(2) locks.

    TIME is from 15s, the default, to 10m, and holds for all members and clients. A longer one lets programs
    outlast a longer break of the network, and makes the others wait longer for a host that has died.

    With --json: {"timeout_ms"}.
    """
    result = request(settings, "locks.timeout", timeout_ms=time).result
    if as_json:
        print_json(result)
    else:
        click.echo(f"an absent host keeps its locks for {exact_time(result['timeout_ms'])}")
