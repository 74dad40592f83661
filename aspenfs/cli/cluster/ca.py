"""`aspen ca`: rotates the cluster's certificate authority."""

from typing import Any

import click

from aspenfs.cli.cluster import stored_lines
from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, local_time, print_json, utc

_PATIENCE_S = 86_400.0  # it waits for members that are down; Ctrl-C and calling it again do no harm


@click.group()
def ca() -> None:
    """The cluster's own certificate authority, by which its nodes know each other.

    The nodes' certificates are valid for a year, and are renewed automatically.
    """


@ca.command(
    epilog=f"""\b
Do so when a voter's disk may have been read by others, or its key is old. Run it on a voter. It may be
interrupted at any point and run again: it resumes where it stopped.
Earlier tickets become invalid. Mounts learn the new CA if they are connected, or connect within
--overlap. A client's line that is stored elsewhere, as in a CI system, must be replaced.
Do not use --overlap after a theft.

{EXIT_CODES_HELP}"""
)
@click.option(
    "--overlap",
    "overlap_s",
    type=Duration(allows_zero=False, unit_ms=1000),
    help="How long clients that trust only the old CA can still fetch the new one, such as 30d.",
)
@json_option
@click.pass_obj
def rotate(settings: GlobalOptions, overlap_s: int | None, as_json: bool) -> None:
    """Replace the CA's key and all certificates, without downtime.

    It waits until every member trusts the new CA and has a new certificate. A member that is down blocks it,
    so remove a lost one with `aspen member remove`.
    """
    with failures(), settings.client() as client:
        replacements = stored_lines.replacements(client)
        client.timeout_s = max(client.timeout_s, _PATIENCE_S)
        params: dict[str, Any] = {"overlap_s": overlap_s} if overlap_s else {}
        method = "ca.overlap" if overlap_s else "ca.rotate"
        result = client.follow(method, _ignore if as_json else click.echo, **params)
    if as_json:
        print_json({"expires": utc(result["expires_ns"])})
    else:
        click.echo(f"this node's certificate is good until {local_time(result['expires_ns'], zone=True)}")
    absent = "does not connect within the overlap" if overlap_s else "is not connected now"
    outdated = f"each line that is stored elsewhere, as in a CI system, and that of a mount which {absent},"
    stored_lines.print_note(outdated, replacements)


def _ignore(line: object) -> None:
    """Discards a progress line, because --json prints only the result."""
