"""`aspen backup points`: lists the points of continuous backups, from the bucket alone."""

import click
import trio

from aspenfs.backup.point_catalog import StoredPoint, VersionLister, list_points
from aspenfs.cli.backup.backup import stored_before_option, warn
from aspenfs.cli.cluster import bucket_login
from aspenfs.console.options import json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, local_time, print_json, utc
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table


@declare(Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen backup points s3://backups/demo | tail
  aspen backup points s3://backups/demo --stored-before yesterday

\b
TAKEN is by the member's clock, and is what `aspen restore --at` takes. STORED is by the store's clock.
An incomplete restore point lacks chunks that no member could read. A deleted or overwritten one can still be
restored, as long as the bucket keeps the former versions of its objects. If a prefix was emptied and used
again, each restore point shows its series, which is what `aspen restore --series` takes.
With --json, for each one: {{"name", "taken", "stored", "complete", "deleted", "overwritten", "series"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("url", metavar="s3://BUCKET/PREFIX")
@stored_before_option
@json_option
def points(url: str, stored_before_ns: int | None, as_json: bool) -> None:
    """List the restore points in a bucket, the oldest first.

    It needs the bucket's credentials, but no key.
    """
    with failures():
        with bucket_login.open_bucket(bucket_login.located(url)) as bucket:
            stored_points = trio.run(list_points, VersionLister(bucket, warn), stored_before_ns)
        if as_json:
            for point in stored_points:
                print_json(_fields(point))
        else:
            has_series = any(point.series > 1 for point in stored_points)
            rows = [_row(point, has_series=has_series) for point in stored_points]
            print_table(("TAKEN", "STORED", "STATE"), rows, empty=f"{url} has no points")


def _fields(point: StoredPoint) -> dict[str, object]:
    return {
        "name": point.version.name,
        "taken": utc(point.name.time_s * 10**9),
        "stored": utc(point.version.modified_ns),
        "complete": point.name.is_complete,
        "deleted": point.is_deleted,
        "overwritten": point.is_overwritten,
        "series": point.series,
    }


def _row(point: StoredPoint, *, has_series: bool) -> tuple[str, str, str]:
    states = ["complete" if point.name.is_complete else "incomplete"]
    if point.is_overwritten:
        states.append("overwritten")
    if point.is_deleted:
        states.append("deleted")
    if has_series:
        states.append(f"series {point.series}")
    return local_time(point.name.time_s * 10**9), local_time(point.version.modified_ns), ", ".join(states)
