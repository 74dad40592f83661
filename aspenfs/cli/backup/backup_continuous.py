"""`aspen backup continuous`: turns the cluster's backups into a bucket on and off, and shows their state.

The daemons do the work (`backup/continuous/`), so it goes on when this command ends.
"""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.backup.continuous.rows import EVERY_S_MAX
from aspenfs.cli.backup import backup, backup_recipients
from aspenfs.cli.cluster import bucket_login
from aspenfs.client.connection import ControlClient
from aspenfs.console.amounts import Duration, exact_time
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    Failure,
    failures,
    format_duration,
    format_size,
    print_json,
)
from aspenfs.console.progress import ProgressReporter

_POLL_S: Final = 0.25
_BEGIN_S: Final = 120  # enough for another member to take over
_LOCK_DAYS: Final = 45  # a part is used for 30 days, by points that are kept for 14 more
_EVERY: Final = Duration(needs_unit=True, allows_zero=False, unit_ms=1000, ms_max=EVERY_S_MAX * 1000)
_PERIOD: Final = Duration(needs_unit=True, allows_zero=False, unit_ms=1000)


@click.command(
    epilog=f"""\b
Examples:
  aspen backup continuous s3://backups/demo       turns them on, for the whole cluster
  aspen backup continuous --login                 on each other member
  aspen backup continuous --encrypt-to age1…      replaces the key
  aspen backup continuous                         shows their state

\b
With --json: null, or {{"url", "endpoint", "on", "paused", "every_s", "recipients", "member", "running",
"failure", "point", "lost_objects", "may_delete", "unable_members"}}. "member" takes the backups. "running"
is null or {{"stored_bytes", "chunks_done", "chunks_total"}}. "point" is null or the newest restore point:
{{"time", "revision", "stored_bytes", "lost_chunks"}}. "unable_members" has {{"name", "cause"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("url", metavar="[s3://BUCKET/PREFIX]", required=False)
@click.option("--every", "every_s", type=_EVERY, help="The interval between restore points. Default: 5m.")
@backup.recipient_option
@backup.recipient_files_option
@click.option("--login", is_flag=True, help="Save this shell's AWS credentials on this member.")
@click.option(
    "--run", is_flag=True, help="Look for lost objects, take a restore point, and expire old ones now."
)
@click.option("--no-wait", is_flag=True, help="Do not wait for the restore point.")
@click.option(
    "--forget-losses", is_flag=True, help="Clear the warning about objects that the bucket has lost."
)
@click.option("--off", is_flag=True, help="Stop taking and deleting restore points. The backups are kept.")
@click.option("--period", "period_s", type=_PERIOD, hidden=True)  # for tests; it shortens the history too
@json_option
@click.pass_obj
def continuous(
    settings: GlobalOptions,
    /,
    *,
    url: str | None,
    every_s: int | None,
    recipients: tuple[str, ...],
    recipient_files: tuple[str, ...],
    login: bool,
    run: bool,
    no_wait: bool,
    forget_losses: bool,
    off: bool,
    period_s: int | None,
    as_json: bool,
) -> None:
    """Back the cluster up into an S3 bucket every five minutes, at the cost of what has changed.

    Each run stores a restore point, which is a complete backup, encrypted for the cluster's key. The restore
    points of the last 14 days that have one are kept. One member takes them, and another takes over if that
    member fails.

    The store's address and credentials come from this shell's AWS settings, such as AWS_ENDPOINT_URL and
    AWS_ACCESS_KEY_ID. Credentials stay on each host, so run --login on the other members.
    """
    has_settings = url is not None or bool(every_s or recipients or recipient_files)
    action_count = sum((has_settings, login, run, forget_losses, off))
    if action_count > 1:
        raise click.UsageError(
            "--login, --run, --forget-losses and --off cannot be combined with other options"
        )
    if no_wait and not (has_settings or run):
        raise click.UsageError("--no-wait needs a setting or --run")
    _check_target(url, period_s)
    with failures():
        params = _start_params(url, period_s, recipients, recipient_files)
        with settings.client() as client:
            _require_member(client)
            request = 0  # the number of the run that this command has requested, if any
            if has_settings:
                request = _start(client, {**params, "every_s": every_s})
            elif run:
                request = client.call("backup.continuous.run").result["request"]
            elif login:
                client.call("backup.continuous.login", **bucket_login.access(None))
            elif forget_losses:
                client.call("backup.continuous.forget")
            elif off:
                client.call("backup.continuous.stop")
            has_waited = bool(request) and not no_wait
            if has_waited:
                _wait(client, request, quiet=as_json or not os.isatty(2))
            state = client.call("backup.continuous", members=True).result
            if has_waited and url is not None and not state["failure"]:
                _read_back(client)
    _show(state, as_json)
    if has_waited and state["failure"]:
        advice = "continuous backups stay on and are retried automatically; --off turns them off"
        raise Failure(f"the backup failed: {state['failure']}", advice=advice)


def _check_target(url: str | None, period_s: int | None) -> None:
    if period_s and url is None:
        raise click.UsageError("--period can only be used with a new s3://BUCKET/PREFIX")
    if url is not None and "://" not in url:
        advice = "name s3://BUCKET/PREFIX, or use `aspen backup schedule DIR` for nightly archives"
        raise Failure("continuous backups need an S3 bucket, not a directory", advice=advice)


def _start_params(
    url: str | None, period_s: int | None, recipients: Sequence[str], recipient_files: Sequence[str]
) -> dict[str, Any]:
    """Returns the bucket and the keys for `backup.continuous.start`, as far as they are given."""
    params: dict[str, Any] = {}
    if url is not None:
        params = {**bucket_login.access(url), "period_s": period_s}
    if keys := backup.read_recipients(recipients, recipient_files):
        params["recipients"] = ",".join(map(str, keys))
    return params


def _require_member(client: ControlClient) -> None:
    try:
        client.call("backup.continuous")
    except errors.NotSupported:
        raise Failure("the daemon on this host is a client", advice="run the command on a member") from None


def _start(client: ControlClient, params: Mapping[str, Any]) -> int:
    """Turns the backups on or changes them, and returns the number of the run that this has requested."""
    started = client.call("backup.continuous.start", **params).result
    if started["has_new_key"]:
        backup_recipients.announce(client, started["recipients"], uploads_all=started["is_same_target"])
    if left := started.get("left"):
        backup.warn(_leaving_warning(left, params["endpoint"]))
    if "lock" in started:
        for warning in _lock_warnings(started["lock"]):
            backup.warn(warning)
    return int(started["request"])


def _leaving_warning(left: Mapping[str, str], endpoint: str) -> str:
    shell = ""
    if left["endpoint"] != endpoint:
        shell = f" with the AWS settings for {left['endpoint'] or 'Amazon'}"
    return (
        f"backups no longer go to {left['url']}, which keeps its restore points but gets no new ones; to "
        f"return, run{shell}: aspen backup continuous {left['url']}"
    )


def _read_back(client: ControlClient) -> None:
    """Warns of each request of a restore that fails on the newest point."""
    with suppress(errors.NotFound):  # somebody has turned the backups off meanwhile
        for warning in client.call("backup.continuous.read_back").result:
            backup.warn(warning)


def _lock_warnings(lock: Mapping[str, Any]) -> Iterator[str]:
    if lock["unknown"]:
        yield "these credentials cannot tell whether the bucket has Object Lock; check that yourself"
    elif not lock["days"]:
        yield (
            "the bucket has no Object Lock, so anyone who steals a member's credentials can destroy the "
            f"backups; give it a default retention of {_LOCK_DAYS} days in compliance mode, unless it has a "
            "lock of the provider's own, which this command cannot see"
        )
    elif lock["days"] < _LOCK_DAYS:
        yield (
            f"the bucket's Object Lock retention is {lock['days']} days, but a restore point needs objects "
            f"that are up to {_LOCK_DAYS} days old; raise its default retention"
        )
    if lock.get("mode", "").upper() == "GOVERNANCE":
        yield (
            "the bucket's Object Lock is in governance mode, so credentials with s3:* or "
            "s3:BypassGovernanceRetention can still destroy the backups; change its default retention to "
            "compliance mode"
        )


def _wait(client: ControlClient, request: int, *, quiet: bool) -> None:
    """Waits until a run has answered the request, or the backups are turned off."""
    running_s = time.monotonic()
    with ProgressReporter(quiet=quiet) as reporter:
        while (state := client.call("backup.continuous").result)["on"] and state["request"] < request:
            if state["running"]:
                running_s = time.monotonic()
            elif time.monotonic() - running_s > _BEGIN_S:
                cause = (
                    f"no member has worked on the restore point for {_BEGIN_S} s; "
                    "the request is still pending"
                )
                raise Failure(cause, advice="`aspen status` and `aspen backup continuous` show why")
            progress = state["running"] or {"stored_bytes": 0, "chunks_done": 0, "chunks_total": 0}
            reporter.say(
                "taking a restore point (continues after Ctrl-C):",
                progress["chunks_done"],
                progress["chunks_total"] or None,
                f"{format_size(progress['stored_bytes'])} stored",
            )
            time.sleep(_POLL_S)


def _show(state: dict[str, Any] | None, as_json: bool) -> None:
    if as_json:
        print_json(state and {name: value for name, value in state.items() if name != "request"})
    elif state is None:
        click.echo(
            "continuous backups are off; turn them on with: aspen backup continuous s3://BUCKET/PREFIX"
        )
    elif state["paused"]:
        click.echo(
            f"continuous backups are {'paused' if state['on'] else 'off'}, after a restore or recovery"
        )
        click.echo(f"  {state['url']} has those of the former cluster, and is left alone")
        click.echo("  turn them on with: aspen backup continuous s3://BUCKET/NEW-PREFIX")
    elif not state["on"]:
        click.echo(f"continuous backups are off; {state['url']} keeps its points")
        _show_point(state["point"])
        click.echo(f"  turn them on again with: aspen backup continuous {state['url']}")
    else:
        _show_active(state)


def _show_active(state: Mapping[str, Any]) -> None:
    every = exact_time(state["every_s"] * 1000)
    writer = f"the member {state['member']}" if state["member"] else "no member"
    click.echo(f"{writer} writes a restore point to {state['url']} every {every}")
    _show_point(state["point"])
    if progress := state["running"]:
        chunks = f"{progress['chunks_done']:,} of {progress['chunks_total']:,} chunks"
        phase = chunks if progress["chunks_total"] else "the rows"
        click.echo(f"  running: {phase}, {format_size(progress['stored_bytes'])} stored")
    if state["failure"]:
        click.echo(f"  the last run has failed: {state['failure']}")
    if state["lost_objects"]:
        click.echo(
            f"  the bucket has lost objects ({state['lost_objects']}); aspen status has the next steps"
        )
    if not state["may_delete"]:
        click.echo("  the credentials may not delete, so a lifecycle rule of the bucket must expire old data")
    for member in state["unable_members"]:
        click.echo(f"  {member['name']} cannot take them: {member['cause']}")
    click.echo(
        f"  test your private key where you keep it: aspen backup --verify --identity KEY {state['url']}"
    )
    click.echo(f"the cluster's key for backups: {' '.join(state['recipients'])}")


def _show_point(point: Mapping[str, Any] | None) -> None:
    if point is None:
        click.echo("  there is no point yet")
        return
    age_s = max(0, int(time.time() - datetime.fromisoformat(point["time"]).timestamp()))
    stored = format_size(point["stored_bytes"])
    click.echo(f"  the newest: revision {point['revision']}, {format_duration(age_s)} ago, {stored} stored")
    if point["lost_chunks"]:
        count = point["lost_chunks"]
        click.echo(f"  it is incomplete: no member can read some chunks ({count}); see aspen status")
