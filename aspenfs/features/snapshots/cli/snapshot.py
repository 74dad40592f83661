"""`aspen snapshot`: taking, listing, comparing, restoring and deleting snapshots, and their schedule."""

import os
import re
import sys
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import click
from click.shell_completion import CompletionItem

from aspenfs.console.mount_paths import path_in_cluster
from aspenfs.console.options import COMPLETIONS_MAX, GlobalOptions, completion_client, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_REFUSED,
    Failure,
    escape_bytes,
    failures,
    format_size,
    local_time,
    print_json,
)
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing
from aspenfs.console.table import print_table
from aspenfs.errors import AspenError, Reason
from aspenfs.formats.text import json_bytes
from aspenfs.formats.times import parse_time_ns
from aspenfs.stored.actions import ADDED, DIFFERS, LEASED, MODIFIED, REMOVED, RENAMED, SKIPPED

_PATHS_HELP: Final = "A path must be in this host's mount, or begin with files/, kv/ or forge/."
_NAMES_HELP: Final = (
    "In place of a name, @TIME is the latest snapshot at or before that time: @yesterday, @14:30."
)
_TREES: Final = re.compile("(files|kv|forge|secrets)(/|$)")
_PATH: Final = click.Path(readable=False)
_MARKS: Final = {ADDED: "+", REMOVED: "-", MODIFIED: "M", RENAMED: "R"}
_SCHEDULES: Final = ("hourly=24,daily=7", "hourly=24,daily=7,weekly=4,monthly=12", "daily=7", "off")


def _complete_name(ctx: click.Context, param: click.Parameter, typed: str) -> list[CompletionItem]:
    try:
        with completion_client(ctx) as client:
            snapshots = client.call("snapshot.list").result["snapshots"]
    except AspenError:
        return []  # no daemon: nothing to offer, and no place to say why
    matching = [snapshot for snapshot in snapshots if snapshot["name"].startswith(typed)][-COMPLETIONS_MAX:]
    return [CompletionItem(snapshot["name"], help=local_time(snapshot["time_ns"])) for snapshot in matching]


def _complete_schedule(ctx: click.Context, param: click.Parameter, typed: str) -> list[str]:
    return [example for example in _SCHEDULES if example.startswith(typed)]


def _request(
    settings: GlobalOptions, method: str, receive: Callable[[Any], object] = lambda _: None, /, **params: Any
) -> Any:
    """Sends a request once, and passes its items to `receive`."""
    for name, value in params.items():
        if isinstance(value, str):
            params[name] = _text(value)
        if name in ("name", "later") and method != "create":
            params[name] = _in_this_zone(params[name])
    with failures(), settings.client() as client:
        return client.follow(f"snapshot.{method}", receive, **params)


def _translate(settings: GlobalOptions, given: str, *times: str | None, destroys: bool = False) -> bytes:
    """Returns the path in the cluster that `given` means in the snapshots `times`. A time of None stands for
    the present.
    """
    with failures(), settings.client() as client:
        path = path_in_cluster(
            client, given, _TREES, times=list(map(_in_this_zone, times)), destroys=destroys
        )
    if not _TREES.match(path):
        advice = _PATHS_HELP
        if path.startswith(".snapshots/"):
            advice = "Specify the snapshot's name, and the path as it is outside of .snapshots."
        raise Failure(f"{given!r} is not in files/, kv/ or forge/", advice=advice, name="InvalidArgument")
    return os.fsencode(path)


def _in_this_zone(name: str | None) -> str | None:
    """Spells out the time of `@TIME`, since the daemon may have another time zone than its user."""
    if not name or not name.startswith("@"):
        return name
    time_ns = parse_time_ns(name[1:], time.time_ns())
    if time_ns is None:
        return name
    try:
        return f"@{datetime.fromtimestamp(time_ns // 10**9, UTC).astimezone().isoformat()}"
    except OverflowError, ValueError:
        return name


def _text(argument: str) -> str:
    """Replaces the bytes of a command-line argument that are not UTF-8, so that it can be sent as text."""
    return os.fsencode(argument).decode(errors="replace")


def _for_json(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Returns an entry whose paths, which are bytes, are in the form that JSON output has for bytes."""
    shown = dict(entry)
    for name in entry.keys() & {"path", "old_path", "to"}:
        shown.update(json_bytes(name, entry[name]))
    return shown


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


@declare(Property.RESTORES_FILES)
@click.group(epilog="Each snapshot is also a read-only directory: ls MOUNTPOINT/.snapshots/")
def snapshot() -> None:
    """Files, keys and repositories as they were at one moment, on all hosts. No snapshot has secrets."""


@snapshot.command(epilog=f"\b\nExample:\n  aspen snapshot create before-upgrade\n\n{EXIT_CODES_HELP}")
@click.argument("name", required=False)
@if_missing(Reason.SNAPSHOT_EXISTS)
@json_option
@click.pass_obj
def create(settings: GlobalOptions, name: str | None, as_json: bool) -> None:
    """Take a snapshot. Its name is the time in UTC unless you give one.

    It has everything that was closed or synced on any host before. It takes no space until something changes.
    """
    result = _request(settings, "create", name=name)
    if as_json:
        print_json(result)
    else:
        click.echo(f"took the snapshot {result['name']}; it is in .snapshots/{result['name']} of each mount")


@snapshot.command("list", epilog=EXIT_CODES_HELP)
@click.option(
    "--no-space", is_flag=True, help="Do not compute the space used, which is slow if much has changed."
)
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, no_space: bool, as_json: bool) -> None:
    """Show the snapshots, the oldest first, and the space that deleting each would free.

    Data that several snapshots share counts for none of them, but is part of the total.
    """
    result = _request(settings, "list", space=not no_space)
    if as_json:
        print_json(result)
        return
    columns = 3 if no_space else 4
    rows = [
        (
            entry["name"],
            local_time(entry["time_ns"]),
            entry["period"] or "-",
            format_size(entry.get("own_bytes", 0)),
        )
        for entry in result["snapshots"]
    ]
    empty = (
        "there are no snapshots: `aspen snapshot create` takes one, "
        "and `aspen snapshot schedule` takes them regularly"
    )
    print_table(
        ("NAME", "TAKEN", "SCHEDULE", "FREES")[:columns], [row[:columns] for row in rows], empty=empty
    )
    if rows and not no_space:
        click.echo(
            f"{_count(len(rows), 'snapshot')}; deleting all would free {format_size(result['total_bytes'])}"
        )


@declare(Property.DESTRUCTIVE)
@snapshot.command(epilog=f"\b\nExample:\n  aspen snapshot delete before-upgrade\n\n{EXIT_CODES_HELP}")
@click.argument("names", metavar="[NAME]...", nargs=-1, shell_complete=_complete_name)
@click.option(
    "--all", "everything", is_flag=True, help="Delete all snapshots. The schedule, if any, stays in effect."
)
@json_option
@click.pass_obj
def delete(settings: GlobalOptions, names: tuple[str, ...], everything: bool, as_json: bool) -> None:
    """Delete snapshots permanently. It works on a full disk, and continues if you interrupt it."""
    if everything == bool(names):
        raise click.UsageError("specify the names of snapshots, or --all")
    result = _request(settings, "delete", names=list(map(_text, names)), all=everything)
    if as_json:
        print_json(result)
    else:
        click.echo(f"deleted {_count(len(result['deleted']), 'snapshot')}")


@snapshot.command(
    epilog=f"""\b
Examples:
  aspen snapshot diff @yesterday                     what has changed since then
  aspen snapshot diff monday tuesday --path kv/app

{_NAMES_HELP} {_PATHS_HELP}

{EXIT_CODES_HELP}"""
)
@click.argument("name", shell_complete=_complete_name)
@click.argument("later", required=False, shell_complete=_complete_name)
@click.option("--path", type=_PATH, help="Only compare this path and everything below it.")
@json_option
@click.pass_obj
def diff(settings: GlobalOptions, name: str, later: str | None, path: str | None, as_json: bool) -> None:
    """Show what has changed between a snapshot and a LATER one, or the present.

    Each line has + for added, - for removed, M for modified or R for renamed, and a path.
    """
    if later is not None and "/" in later:
        raise click.UsageError(f"{later} is not a snapshot name: use --path for a path")
    changes: list[Any] = []

    def receive(item: Any) -> None:
        for entry in item["entries"]:
            if as_json:
                changes.append(_for_json(entry))
            else:
                paths = (escape_bytes(entry[field]) for field in ("old_path", "path") if field in entry)
                click.echo(f"{_MARKS[entry['action']]} {' -> '.join(paths)}")

    top = None if path is None else _translate(settings, path, name, later)
    result = _request(settings, "diff", receive, name=name, later=later, path=top)
    if as_json:
        print_json({**result, "changes": changes})


@declare(Property.DESTRUCTIVE)
@snapshot.command(
    epilog=f"""\b
Examples:
  aspen snapshot restore @yesterday kv/app                     what is missing
  aspen snapshot restore monday files/notes --to files/notes.old
  aspen snapshot restore monday files/notes --overwrite
  aspen snapshot restore monday forge/demo/branches/main --overwrite
  aspen snapshot restore monday files/site --overwrite --delete --dry-run

{_NAMES_HELP} {_PATHS_HELP}

{EXIT_CODES_HELP}"""
)
@click.argument("name", shell_complete=_complete_name)
@click.argument("path", type=_PATH)
@click.option("--to", type=_PATH, help="Restore to this path instead of the original one.")
@click.option("--overwrite", is_flag=True, help="Replace entries that differ from the snapshot.")
@click.option("--delete", "deletes", is_flag=True, help="Remove entries that are not in the snapshot.")
@click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")
@click.option("-v", "--verbose", is_flag=True, help="Print each path that is changed.")
@json_option
@click.pass_obj
def restore(settings: GlobalOptions, /, deletes: bool, as_json: bool, **params: Any) -> None:
    """Bring back PATH as the snapshot NAME has it, with owners, modes, times and attributes.

    It creates what is missing. Without --overwrite it skips what differs, and the exit code is then 1. It can
    be interrupted, and run again to finish. Databases and git directories return whole or not at all. Keys
    with a lease are left alone.
    """
    destroys = deletes or params["overwrite"]
    if params["to"] is None:
        paths = {"path": _translate(settings, params["path"], params["name"], None, destroys=destroys)}
    else:
        source = _translate(settings, params["path"], params["name"])
        paths = {"path": source, "to": _translate(settings, params["to"], None, destroys=destroys)}
    if not as_json:  # before the work, while Ctrl-C still helps
        verb = "would restore" if params["dry_run"] else "restoring"
        click.echo(f"{verb} {' to '.join(map(escape_bytes, paths.values()))}")
    entries: list[Any] = []
    reasons: set[str] = set()
    would_be = "would be " if params["dry_run"] else ""
    with ProgressReporter(quiet=as_json) as progress:

        def receive(item: Any) -> None:
            for entry in item["entries"]:
                if as_json:
                    entries.append(_for_json(entry))
                elif "reason" in entry:
                    reasons.add(entry["reason"])
                    click.echo(f"aspen: skipped {escape_bytes(entry['path'])}: {entry['reason']}", err=True)
                else:
                    click.echo(f"{would_be}{entry['action']} {escape_bytes(entry['path'])}")
            progress.count("restoring:", f"{_count(item['done'], 'path')}, {format_size(item['bytes'])}")

        result = _request(settings, "restore", receive, delete=deletes, **params | paths)
    counts = result["counts"]
    if as_json:
        print_json({**result, **_for_json(paths), "entries": entries, "dry_run": params["dry_run"]})
    else:
        dry_run_note = "a dry run " if params["dry_run"] else ""
        click.echo(f"{dry_run_note}from {result['snapshot']}: {_counts_in_words(counts)}")
        if DIFFERS in reasons:
            click.echo("aspen: --overwrite replaces what differs; --to restores it to another path", err=True)
            click.echo("aspen: --overwrite discards later edits: run `aspen snapshot create` first", err=True)
    for warning in result.get("warnings", ()):
        click.echo(f"aspen: {warning}", err=True)
    if counts[SKIPPED]:
        sys.exit(EXIT_REFUSED)


def _counts_in_words(counts: Mapping[str, int]) -> str:
    words = {LEASED: "left alone for their lease"}
    parts = [f"{count:,} {words.get(action, action)}" for action, count in counts.items() if count]
    return ", ".join(parts) or "nothing"


@snapshot.command(
    epilog=f"""\b
Examples:
  aspen snapshot schedule hourly=24,daily=7
  aspen snapshot schedule off

The periods are minutely, hourly, daily, weekly, monthly and yearly. They begin by UTC.

{EXIT_CODES_HELP}"""
)
@click.argument("periods", metavar="[PERIOD=COUNT,...|off]", nargs=-1, shell_complete=_complete_schedule)
@json_option
@click.pass_obj
def schedule(settings: GlobalOptions, periods: tuple[str, ...], as_json: bool) -> None:
    """Set or show the cluster's schedule: a snapshot in each PERIOD, of which the newest COUNT are kept.

    The first ones are taken at once. It never deletes a snapshot that you have taken.
    """
    result = _request(settings, "schedule", schedule=" ".join(periods) if periods else None)
    if as_json:
        print_json(result)
        return
    rows = [
        (entry["period"], str(entry["keep"]), str(entry["snapshots"]), local_time(entry["next_ns"]))
        for entry in result["periods"]
    ]
    empty = "there is no schedule: `aspen snapshot schedule hourly=24,daily=7` sets one"
    print_table(("PERIOD", "KEEPS", "HAS", "NEXT"), rows, empty=empty)
    if result.get("pruning_paused"):
        click.echo("pruning is paused, so none is deleted until you run `aspen pruning resume`")
    if unscheduled := len(result["no_longer_expiring"]):
        click.echo(
            f"no longer expiring: {_count(unscheduled, 'snapshot')} of periods that the schedule has lost"
        )
