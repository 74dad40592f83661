"""`aspen kv retention`: shows how far the history of keys reaches, and sets how long it lasts."""

from collections.abc import Mapping
from typing import Any

import click

from aspenfs.console.amounts import Duration, exact_time
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import failures, local_time, print_json, utc
from aspenfs.limits import HISTORY_REVISIONS


@click.command(
    epilog="""\b
Examples:
  aspen kv retention        from which time an exact undo is possible
  aspen kv retention 2d     keep the history for two days
  aspen kv retention 0s     keep only the last 10,000 revisions
"""
)
@click.argument("time", type=Duration(needs_unit=True, unit_ms=1000), required=False)
@json_option
@click.pass_obj
def retention(settings: GlobalOptions, time: int | None, as_json: bool) -> None:
    """Show how far back the history of keys goes, or set how long it is kept.

    Only root can set TIME, and it applies to all members. The default is 7d, which is also the maximum. The
    oldest history is dropped sooner if it exceeds 256 MiB, or an eighth of a member's free space. The last
    10,000 revisions are kept at any age, up to 64 MiB.

    If you shorten TIME, older changes can no longer be undone exactly, for any key. The earlier values that
    `aspen kv history` lists are not affected.

    With --json: {"retention_s", "in_force", "exact_undo_since", "exact_undo_revision"}.
    """
    with failures(), settings.client() as client:
        answer = client.call("kv.retention").result
        if time is not None:
            former_s = answer["retention_s"]
            answer = client.call("kv.set_retention", retention_s=time).result
            if time < former_s:
                age = exact_time(time * 1000)
                remark = f"changes older than {age} can no longer be undone exactly, for any key"
                click.echo(f"note: {remark}, except in the last {HISTORY_REVISIONS:,} revisions", err=True)
    if as_json:
        print_json(_as_json(answer))
    else:
        click.echo(_retention_line(answer))
        click.echo(_reach_line(answer))


def _as_json(answer: Mapping[str, Any]) -> dict[str, Any]:
    since_s = answer["since_s"]
    return {
        "retention_s": answer["retention_s"],
        "in_force": answer["in_force"],
        "exact_undo_since": None if since_s is None else utc(since_s * 10**9),
        "exact_undo_revision": answer["revision"],
    }


def _retention_line(answer: Mapping[str, Any]) -> str:
    minimum = f"the last {HISTORY_REVISIONS:,} revisions"
    if not answer["retention_s"]:
        return f"the history keeps only {minimum}"
    duration = exact_time(answer["retention_s"] * 1000)
    return f"the history lasts {duration}, as far as it has room"


def _reach_line(answer: Mapping[str, Any]) -> str:
    since = local_time(answer["since_s"] * 10**9)
    return f"an exact undo is possible from {since} on, which is revision {answer['revision']}"
