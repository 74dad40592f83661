"""`aspen sync`: a substitute for syncfs(2), which the kernel does not pass on to a FUSE file system."""

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, print_json


@click.command(
    epilog=f"""\b
Example:
  cp -a photos /mnt/aspen/files/ && aspen sync

{EXIT_CODES_HELP}"""
)
@json_option
@click.pass_obj
def sync(settings: GlobalOptions, as_json: bool) -> None:
    """Wait until everything written so far survives a power loss.

    The kernel answers sync(1) and syncfs(2) on a FUSE mount without asking its daemon; this asks it.
    It fails once after changes were lost.
    """
    with failures(), settings.client() as client:
        revision = client.call("sync").result
    if as_json:
        print_json({"revision": revision})
