"""`aspen status --wait`: waits until the cluster is ready for the next change of a member.

The status alone cannot tell that. Its warning `chunks_behind` comes some seconds late. So each voter has
to confirm that it has all files.
"""

import time
from typing import Final

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure
from aspenfs.monitoring import conditions

_POLL_S: Final = 1.0
_PROGRESS_S: Final = 30.0  # between two lines that name the obstacle


def wait_until_ready(settings: GlobalOptions, wait_s: float) -> bool:
    """Waits until the cluster is healthy and each voter has all files. Returns False after `wait_s`.

    It checks at least once, and prints what it waits for to stderr.
    """
    end_s = time.monotonic() + wait_s
    next_line_s = 0.0
    while obstacle := _find_obstacle(settings):
        now_s = time.monotonic()
        if now_s >= end_s:
            click.echo(f"not ready, so do not change another member yet: {obstacle}", err=True)
            return False
        if now_s >= next_line_s:
            click.echo(f"waiting: {obstacle}", err=True)
            next_line_s = now_s + _PROGRESS_S
        time.sleep(_POLL_S)
    return True


def _find_obstacle(settings: GlobalOptions) -> str:
    """Returns why the cluster is not ready, or "". Raises Failure if the daemon cannot find that out."""
    try:
        with settings.client() as client:
            incomplete = client.call("member.check").result["incomplete"]
            status = client.call("status").result
    except (errors.Unreachable, errors.ClusterError) as error:  # it may be starting, or fetching a state
        return str(error)
    except errors.NotSupported as error:
        advice = "run it on a member"
        raise Failure("this daemon cannot check the voters for --wait", advice=advice) from error
    causes = [problem["cause"] for problem in [*status["problems"], *incomplete]]
    # The warning outlasts the copying by a moment, and the status that follows should not show it.
    behind = [row for row in status["conditions"] if row["name"] == conditions.CHUNKS_BEHIND.name]
    return "; ".join(causes or [f"{condition['member']}: {condition['cause']}" for condition in behind])
