"""`aspen chunks`: where the bytes of files are kept, on the nodes' disks or in an object store."""

import sys
import time
from collections.abc import Mapping
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.cli.cluster.bucket_login import access
from aspenfs.client.connection import ControlClient
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_INTERRUPTED,
    EXIT_REFUSED,
    Failure,
    failures,
    format_size,
    local_time,
    print_json,
)
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.options.mount_options import given_options

_LOOK_S: Final = 0.25
_STALLED_S: Final = 120.0
_SLOW_STALLS: Final = 10  # timeout factor if no problem is reported: the link may just be slow
_GOES_ON: Final = "the move continues in the background; `aspen chunks status` shows its progress"
_JSON: Final = """\b
With --json: {"target", "upload", "chunks", "moved", "left", "cached_bytes", "cache_bytes", "keep_until_ns",
"stores": [{"url", "endpoint", "region", "is_target", "read_only", "objects", "bytes"}],
"problems": [{"cause", "advice"}]}. Of all "chunks", "moved" are at the target, and "left" are not and
are older than the move. When none is left for the target local, "incomplete": [{"name", "missing"}] lists
the hosts that still lack chunks; "missing" is null for a host that does not report it."""


@click.group(
    epilog="""\b
Endpoint, region and credentials are found as the AWS tools find them: AWS_ENDPOINT_URL, AWS_REGION,
AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE, ~/.aws, or the role of the machine."""
)
def chunks() -> None:
    """Keep the bytes of files in an object store, with the hosts' disks as caches."""


@chunks.command(
    epilog=f"\b\nExamples:\n  aspen chunks status\n\n{_JSON}\n\n{EXIT_CODES_HELP}\n"
    "The exit code is also 1 if the cluster has a problem."
)
@json_option
@click.pass_obj
def status(settings: GlobalOptions, as_json: bool) -> None:
    """Show where the chunks are, and how far a move is."""
    with failures(), settings.client() as client:
        report = _status(client)
    _show(report, as_json)
    if report["problems"]:
        sys.exit(EXIT_REFUSED)


@chunks.command(
    epilog=f"""\b
Examples:
  aspen chunks move s3://storage/demo      the prefix must be empty, or this cluster's
  aspen chunks move local                  every host needs space for everything

\b
The move continues after Ctrl-C and after restarts. The same command shows its progress again, and
another TARGET redirects it.

{_JSON}

{EXIT_CODES_HELP}"""
)
@click.argument("target")
@click.option("--no-wait", is_flag=True, help="Return as soon as the move has begun.")
@click.option(
    "--force", is_flag=True, help="Move to local storage even if the objects exceed a disk's free space."
)
@json_option
@click.pass_obj
def move(settings: GlobalOptions, target: str, no_wait: bool, force: bool, as_json: bool) -> None:
    """Move all chunks to TARGET, s3://BUCKET/PREFIX or local, while the cluster serves."""
    with failures(), settings.client() as client, ProgressReporter(quiet=as_json) as reporter:
        params = {"url": target, "force": force} if target == "local" else access(target)
        reporter.say(f"preparing the move to {target}")
        client.call("chunks.move", **params)
        try:
            report = _status(client) if no_wait else follow_move(client, target.rstrip("/"), reporter)
        except KeyboardInterrupt:
            click.echo(_GOES_ON, err=True)
            sys.exit(EXIT_INTERRUPTED)
    _show(report, as_json)


def follow_move(
    client: ControlClient, target: str, reporter: ProgressReporter, stalled_s: float = _STALLED_S
) -> dict[str, Any]:
    """Shows the progress of a move until all chunks older than it have moved. Returns the final status.

    Raises Failure if the move stalls or is redirected.
    """
    left = -1
    since = time.monotonic()
    while True:
        begun = time.monotonic()
        report = _status(client)
        if report["target"] != target:
            raise Failure(f"another command has redirected the move to {report['target']}")
        if not report["left"]:
            return report
        causes = "".join(f"; {problem['cause']}" for problem in report["problems"])
        if report["left"] != left:
            left = report["left"]
            since = time.monotonic()
        elif begun - since > stalled_s * (1 if causes else _SLOW_STALLS):
            raise Failure(f"no chunk has moved for {begun - since:.0f} s{causes}", advice=_GOES_ON)
        moved = report["moved"]
        total = report["chunks"]
        reporter.say(
            f"moved {100 * moved // total} %{causes}", moved, total, f"({moved:,} of {total:,} chunks)"
        )
        time.sleep(max(_LOOK_S, 4 * (time.monotonic() - begun)))  # each count reads the rows of all chunks


@chunks.command(
    "set",
    epilog=f"""\b
Examples:
  aspen chunks set upload=through      close(2) and fsync(2) wait for the object store
  aspen chunks set upload=behind       they wait for the disks of a quorum (the default)
  aspen chunks set cache_bytes=20G     for each host (the default: a quarter of its disk)

The mount options of the same names override these values on one host.

{EXIT_CODES_HELP}""",
)
@click.argument("values", metavar="NAME=VALUE...", nargs=-1, required=True)
@json_option
@click.pass_obj
def set_values(settings: GlobalOptions, values: tuple[str, ...], as_json: bool) -> None:
    """Change upload or cache_bytes for the whole cluster, at once."""
    try:
        changes = given_options(values)
    except errors.InvalidArgument as error:
        raise click.UsageError(str(error)) from None
    if not changes or changes.keys() - {"upload", "cache_bytes"}:
        raise click.UsageError("the setting must be upload or cache_bytes")
    with failures(), settings.client() as client:
        client.call("chunks.set", **changes)
        _show(_status(client), as_json)


@chunks.command(
    epilog=f"""\b
Examples:
  AWS_PROFILE=storage aspen chunks login
  aspen chunks login s3://storage/demo      if the cluster has several stores

They are tried first, and then saved in logins.json in the state directory.

{EXIT_CODES_HELP}"""
)
@click.argument("url", required=False)
@click.pass_obj
def login(settings: GlobalOptions, url: str | None) -> None:
    """Give this shell's AWS credentials to this host's node."""
    with failures(), settings.client() as client:
        click.echo(f"this host can use {client.call('chunks.login', **access(url)).result}")


@declare(Property.DESTRUCTIVE)
@chunks.command(epilog=f"\b\nExamples:\n  aspen chunks logout\n\n{EXIT_CODES_HELP}")
@click.pass_obj
def logout(settings: GlobalOptions) -> None:
    """Delete the saved credentials. The daemon's own environment applies again."""
    with failures(), settings.client() as client:
        client.call("chunks.logout")


@chunks.command(
    epilog=f"""\b
Examples:
  AWS_ENDPOINT_URL=https://s3.example.net aspen chunks relocate s3://storage/demo

Nothing is copied: URL must have all objects already.

{EXIT_CODES_HELP}"""
)
@click.argument("url")
@click.pass_obj
def relocate(settings: GlobalOptions, url: str) -> None:
    """Record a new address for the same objects."""
    with failures(), settings.client() as client:
        old = client.call("chunks.relocate", **access(url)).result
    click.echo(f"{old} has its new address")
    click.echo("  next: `aspen chunks login` on the other hosts, then `aspen check --cluster --quick`")


@declare(Property.DESTRUCTIVE)
@chunks.command(epilog=f"\b\nExamples:\n  aspen chunks release --yes\n\n{EXIT_CODES_HELP}")
@click.confirmation_option(prompt="Backups made with --keep-objects may become incomplete. Continue?")
@click.pass_obj
def release(settings: GlobalOptions) -> None:
    """Stop keeping objects for backups made with --keep-objects."""
    with failures(), settings.client() as client:
        client.call("chunks.set", keep_until_ns=0)


@declare(Property.DESTRUCTIVE)
@chunks.command(
    epilog=f"""\b
Examples:
  aspen chunks move --no-wait s3://other/demo && aspen chunks abandon s3://storage/demo

Nothing is deleted. If the store comes back, `aspen chunks relocate URL` uses it again.

{EXIT_CODES_HELP}"""
)
@click.argument("url")
@click.pass_obj
def abandon(settings: GlobalOptions, url: str) -> None:
    """Stop waiting for a former store that is lost."""
    with failures(), settings.client() as client:
        client.call("chunks.abandon", url=url)
    click.echo(f"{url} is abandoned\n  next: `aspen check --quick` names the files to restore or remove")


def _status(client: ControlClient) -> dict[str, Any]:
    """Returns the result of `chunks.status` with the problems of all members, since the leader does the
    moving.
    """
    return {**client.call("chunks.status").result, "problems": client.call("status").result["problems"]}


def _show(found: Mapping[str, Any], as_json: bool) -> None:
    if as_json:
        print_json(found)
        return
    is_local = found["target"] == "local"
    left = found["chunks"] - found["moved"]
    hosts = "all hosts" if found.get("incomplete") == [] else "a quorum of the hosts"
    where = f"on the disks of {hosts}" if is_local else f"in {found['target']}"
    click.echo(
        f"{found['moved']:,} of {found['chunks']:,} chunks are {where}" if left else f"all chunks are {where}"
    )
    for host in found.get("incomplete", ()):
        if host["missing"] is None:
            click.echo(
                f"  {host['name']} has not confirmed its copy; once connected, it fetches what it lacks"
            )
        else:
            click.echo(f"  {host['name']} has yet to fetch {host['missing']:,} chunks from the other hosts")
    for store in found["stores"]:
        at = store["endpoint"] or store["region"]
        click.echo(f"  {store['url']} at {at}: {store['objects']:,} objects, {format_size(store['bytes'])}")
        if store["read_only"] and store["is_target"]:
            click.echo("    belongs to another cluster and is only read: `aspen chunks move` copies it")
        elif not store["is_target"]:
            click.echo("    a former store: keep it as long as it is listed here")
    if not is_local:
        cache = f"{format_size(found['cached_bytes'])} of {format_size(found['cache_bytes'])}"
        click.echo(f"  this host: upload={found['upload']}, cache {cache}")
    if found["keep_until_ns"] > time.time_ns():
        click.echo(f"  objects are kept for backups until {local_time(found['keep_until_ns'])}")
    for problem in found["problems"]:
        click.echo(f"  ! {problem['cause']}\n    {problem['advice']}".rstrip())
