"""`aspen status`: shows whether the node is healthy and, if not, what to do. It needs no running daemon.

`status_diagnosis.py` explains why no daemon responds, and `status_damage.py` scans a stopped node. The
daemon's response is described in `daemon/status/document.py`.
"""

import os
import shlex
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import click
from click.core import ParameterSource

from aspenfs import errors
from aspenfs.cli.cluster.member import print_members, state_of
from aspenfs.cli.status.status_wait import wait_until_ready
from aspenfs.console import portable
from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_REFUSED,
    EXIT_UNREACHABLE,
    NEEDS_MEMBER,
    Failure,
    failures,
    flush,
    format_duration,
    format_size,
    has_only_login,
    only_root_may_ask,
    print_json,
)
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.features.client_mounts.core.export import paths_text, users_text
from aspenfs.formats.display import loss_text
from aspenfs.host.installation import installation_guard, installed
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.limits import PEER_IDLE_MS
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem
from aspenfs.state_machine import levels
lazy from aspenfs.cli.status.status_damage import find_damage
lazy from aspenfs.cli.status.status_diagnosis import diagnose, is_locked
lazy from aspenfs.daemon.state_lock import is_serving
lazy from aspenfs.features.access.cli import requests, saved_logins
lazy from aspenfs.fuse import mounts

_TIMEOUT_S: Final = 10.0  # unless --timeout is given; short, because the daemon may be hanging
_MEMBERS_SHOWN: Final = 9  # on the first screen
_HISTORY_SHOWN_S: Final = 600  # a younger history of files is not on the first screen
_PATHS_SHOWN: Final = 3  # of each loss, on the first screen
_HEAD: Final = ("NAME", "ROLE", "STATE", "LAG", "RELEASE", "ADDRESS")
# On the first screen already, or meant for programs.
_NOT_SHOWN: Final = ("health", "problems", "metrics", "losses", "figures", "members", "events", "upgrade",
                     "chunks", "warnings", "client", "listeners", "conditions", "tasks", "notes")  # fmt: skip
_ASK_CLUSTER: Final = "`aspen status --login` asks the cluster of your `aspen login`"
_NAMES: Final = {"state": "own state"}  # "ok" also while the cluster has no quorum


@declare(Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen status
  aspen status --verbose
  aspen status --json | jq .problems
  aspen status --login           from a laptop, after `aspen login`
  aspen status --wait 1h         before you stop or change the next member

\b
With --json: {{"running", "healthy", "conditions", "problems", "warnings", "state_directory", "daemon"}}.
Each condition is {{"name", "member", "severity", "since", "cause", "advice", "muted"}}.
Each problem and warning is {{"cause", "advice"}}; "daemon" is the daemon's own report,
null if none answers.
With --login: {{"healthy", "conditions", "members", "name", "leader", "term", "revision", "upgrade"}}.

A problem (!) makes the node not healthy. A warning (*), such as sealed secrets or dead letters,
changes neither the verdict nor the exit code. `aspen mute` accepts one, which is then marked with -.

{EXIT_CODES_HELP}
The exit code is 1 if the daemon runs but has a problem, or if --wait times out.
"""
)
@click.argument("mountpoint", required=False)
@click.option(
    "-v", "--verbose", is_flag=True, help="Show everything that the node reports, including all statistics."
)
@click.option(
    "--wait",
    "wait_ms",
    type=Duration(),
    help="First wait up to this long, such as 1h, until the cluster is healthy and each voter has all files. "
    "With 0, check only once.",
)
@click.option(
    "--login",
    "by_login",
    is_flag=True,
    help="Show the members and conditions of the cluster that you are logged in to.",
)
@json_option
@click.pass_context
def status(
    context: click.Context,
    mountpoint: str | None,
    verbose: bool,
    wait_ms: int | None,
    as_json: bool,
    by_login: bool = False,
) -> None:
    """Show whether the cluster is healthy, and how to fix each problem.

    MOUNTPOINT chooses a mount. Without it, a host that is no member shows all its clients.
    A host with neither a member nor a client needs --login, which the portable `aspen` implies.
    """
    names_node = context.find_root().get_parameter_source("state_dir") is ParameterSource.COMMANDLINE
    needs_daemon = mountpoint or verbose or wait_ms is not None or names_node
    if by_login or installed.is_portable():
        if needs_daemon and by_login:
            raise click.UsageError(
                "MOUNTPOINT, --verbose, --wait and --state-dir cannot be combined with --login"
            )
        if needs_daemon:
            raise portable.refusal()
        sys.exit(_report_by_login(context.obj, as_json))
    has_timeout = context.find_root().get_parameter_source("timeout_s") is not ParameterSource.DEFAULT
    codes = []
    for settings in context.obj.mounts(mountpoint):
        with failures():
            if wait_ms is not None and not wait_until_ready(settings, wait_ms / 1000):
                codes.append(EXIT_REFUSED)
        codes.append(_report(settings, has_timeout, verbose, as_json))
    if max(codes):
        sys.exit(max(codes))


def _report_by_login(settings: GlobalOptions, as_json: bool) -> int:
    """Prints what the page /cluster shows to every visitor, and returns the exit code."""
    with failures():
        if (login := saved_logins.load().at()) is None:
            advice = "run `aspen login ADDRESS`"
            raise Failure(
                "you are not logged in", advice=advice, exit_code=EXIT_UNREACHABLE, name="Unreachable"
            )
        overview = requests.post(settings, login, settings.timeout_s, "cluster.show", {})["result"]
    if as_json:
        print_json(overview)
    else:
        condition_rows = overview["conditions"]
        problems = _findings(
            condition for condition in condition_rows if condition["severity"] != conditions.WARNING
        )
        warnings = _findings(
            condition for condition in condition_rows if condition["severity"] == conditions.WARNING
        )
        _print_verdict(True, problems, warnings, condition_rows)
        click.echo(f"  {overview['name']}, by your login at {login.address}")
        _print_upgrades(overview, "")
        _print_members(overview["members"], "")
    flush()
    return 0 if overview["healthy"] else EXIT_REFUSED


def _findings(condition_rows: Iterable[Mapping[str, str]]) -> list[ClusterProblem]:
    """Returns each cause of these conditions once."""
    return list(
        {row["cause"]: ClusterProblem(row["cause"], row["advice"]) for row in condition_rows}.values()
    )


def _report(settings: GlobalOptions, has_timeout: bool, verbose: bool, as_json: bool) -> int:
    """Prints the status of one mount, and returns the exit code. `has_timeout` is for --timeout."""
    directory = settings.directory
    daemon: Mapping[str, Any] | None = None  # its answer
    outside: list[ClusterProblem]  # what this command finds by itself
    with failures():
        try:
            with settings.client(timeout_s=settings.timeout_s if has_timeout else _TIMEOUT_S) as client:
                daemon = client.call("status").result
                release = str(client.greeting.get("release", ""))
        except errors.Unreachable:
            if not as_json:
                _refuse_for_roots_daemon(settings)
            running, outside = _without_answer(directory, as_json)
        else:
            outside = _seen_from_outside(directory, daemon)
            if "client" in daemon:  # that look at the mount has waited for a member that has just gone silent
                with settings.client(timeout_s=_TIMEOUT_S) as client:
                    daemon = client.call("status").result
            running = True
    problems = _listed(daemon or {}, "problems") + outside
    condition_rows = [*(daemon or {}).get("conditions", ())]
    warnings = _listed(daemon or {}, "warnings")
    if as_json:
        print_json(
            {
                "running": running,
                "healthy": not problems,
                "conditions": _as_conditions(outside, daemon or {}) + condition_rows,
                "problems": [problem._asdict() for problem in problems],
                "warnings": [warning._asdict() for warning in warnings],
                "state_directory": str(directory.path),
                "daemon": daemon,
            }
        )
    else:
        _print_verdict(running, problems, warnings, condition_rows)
        if daemon is not None:
            _print_daemon(daemon, release, verbose)
    flush()
    could_log_in = not (running or has_only_login() or settings.means_node)
    if could_log_in and not as_json:
        click.echo(f"aspen: {_ASK_CLUSTER}", err=True)
    if not problems:
        return 0
    return EXIT_UNREACHABLE if daemon is None else EXIT_REFUSED


def _refuse_for_roots_daemon(settings: GlobalOptions) -> None:
    """Raises Failure if the only daemon here is root's, which this user may not ask.

    None of the three verdicts would be known to be true, so none is printed.
    """
    mountpoint = settings.closed_mountpoint
    if mountpoint is None or (state := mounts.probe(mountpoint)) is mounts.MountState.STALE:
        return
    advice = "run `sudo aspen status`"
    public_status = f"{mountpoint}/cluster/status"
    if has_only_login():
        advice += f"; {_ASK_CLUSTER}"
    elif state is mounts.MountState.SERVED and os.access(public_status, os.R_OK):
        advice += f", or read the public status: cat {shlex.quote(public_status)}"
    raise Failure(
        only_root_may_ask(mountpoint), advice=advice, exit_code=EXIT_UNREACHABLE, name="Unreachable"
    )


def _without_answer(directory: StateDirectory, as_json: bool) -> tuple[bool, list[ClusterProblem]]:
    """Returns whether a daemon runs although none answers, and the causes that can be found without it."""
    cause = diagnose(directory)
    if has_only_login():
        advice = f"{NEEDS_MEMBER}, or open its page /cluster" if as_json else _ASK_CLUSTER
        cause = cause._replace(advice=advice)
    if is_locked(directory):
        return True, [cause]
    return False, [cause, *find_damage(directory)]


def _print_daemon(daemon: Mapping[str, Any], release: str, verbose: bool) -> None:
    _print_mute_hint(daemon)
    _print_node(daemon, release)
    _print_losses(daemon.get("losses", ()), verbose)
    if verbose:
        _print_tasks(daemon.get("tasks", ()))
        print_details(daemon)
        if "client" not in daemon:
            print_members(daemon.get("members", ()), indent="  ")
    else:
        _print_members(daemon.get("members", ()), release)


def _listed(daemon: Mapping[str, Any], field: str) -> list[ClusterProblem]:
    return [
        ClusterProblem(str(row.get("cause")), str(row.get("advice", ""))) for row in daemon.get(field, [])
    ]


def _as_conditions(problems: Sequence[ClusterProblem], daemon: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns this command's own findings as conditions. Their start is not known."""
    own_name = next((row["name"] for row in daemon.get("members", ()) if row["state"] == "here"), "")
    return [
        conditions.Condition(finding.kind.name, own_name, finding.kind.severity, 0, *finding).fields()
        | {"since": None}
        for finding in map(conditions.DAEMON_UNREACHABLE.by_default, problems)
    ]


def _seen_from_outside(directory: StateDirectory, daemon: Mapping[str, Any]) -> list[ClusterProblem]:
    """Returns the problems that the daemon does not see: those of a dead mount."""
    problems: list[ClusterProblem] = []
    if mountpoint := daemon.get("mountpoint"):
        # A client's statfs(2) waits until its connection to a silent member ends.
        timeout_s = mounts.PROBE_S + (PEER_IDLE_MS / 1000 + 1 if "client" in daemon else 0)
        condition_names = {condition["name"] for condition in daemon.get("conditions", ())}
        match mounts.probe(mountpoint, timeout_s=timeout_s):
            case mounts.MountState.ABSENT if conditions.UPGRADE_UNFINISHED.name in condition_names:
                pass  # that condition explains the wait, and living members need no recovery
            case mounts.MountState.ABSENT if not is_serving(directory):
                # Killing a daemon that waits at a boot would fail the services that wait with it.
                problems.append(
                    conditions.MOUNT_FAILED(
                        f"nothing is mounted at {mountpoint}, since the daemon is starting or stopping",
                        "at a boot, it mounts by itself once the cluster has a quorum; "
                        f"to end that wait, as for a recovery: systemctl stop {shlex.quote(mountpoint)}",
                    )
                )
            case mounts.MountState.ABSENT:
                problems.append(
                    conditions.MOUNT_FAILED(
                        f"the daemon is running, but is no longer mounted at {mountpoint}",
                        f"stop it (kill {daemon.get('pid', 'its pid')}) and mount again",
                    )
                )
            case mounts.MountState.HUNG | mounts.MountState.STALE:
                problems.append(
                    conditions.MOUNT_FAILED(
                        f"the mount at {mountpoint} does not answer",
                        f"read {directory.log}; if this persists: "
                        f"umount -l {shlex.quote(mountpoint)}, and mount again",
                    )
                )
            case mounts.MountState.SERVED:
                pass
    return problems


def _print_verdict(
    running: bool,
    problems: Sequence[ClusterProblem],
    warnings: Sequence[ClusterProblem],
    condition_rows: Sequence[Mapping[str, Any]],
) -> None:
    """Prints the verdict, problems and warnings.

    Scripts parse the first line, and the lines that begin with "  ! ".
    """
    if not running:
        click.echo("not running")
    else:
        click.echo("healthy" if not problems else "not healthy")
    muted = [warning for warning in warnings if _is_muted(_conditions_of(warning, condition_rows))]
    active = [warning for warning in warnings if warning not in muted]
    if warnings:
        counts = {"problem": len(problems), "warning": len(active), "muted warning": len(muted)}
        words = [f"{count} {word}{'s' if count > 1 else ''}" for word, count in counts.items() if count]
        click.echo(f"  {', '.join(words)}")
    for mark, findings in ("!", problems), ("*", active), ("-", muted):
        for finding in findings:
            _print_finding(mark, finding, _conditions_of(finding, condition_rows))


def _conditions_of(
    finding: ClusterProblem, condition_rows: Sequence[Mapping[str, Any]]
) -> list[Mapping[str, Any]]:
    """Returns the conditions behind a problem or warning. One cause may stand for several members."""
    return [
        row for row in condition_rows if finding.cause in (row["cause"], f"{row['member']}: {row['cause']}")
    ]


def _is_muted(matching: Sequence[Mapping[str, Any]]) -> bool:
    return bool(matching) and all(condition.get("muted") for condition in matching)


def _print_finding(mark: str, finding: ClusterProblem, matching: Sequence[Mapping[str, Any]]) -> None:
    click.echo(f"  {mark} {finding.cause}")
    if finding.advice and not _is_muted(matching):
        click.echo(f"    {finding.advice}")
    if matching:
        places = {
            (row["member"] or "the cluster") + (" [muted]" if row.get("muted") else "") for row in matching
        }
        since = min(condition["since"] for condition in matching)
        click.echo(f"    ({matching[0]['name']} on {', '.join(sorted(places))}, since {since})")


def _print_mute_hint(daemon: Mapping[str, Any]) -> None:
    # Daemons that cannot mute send no field `muted`.
    is_mutable = any(
        condition["severity"] == conditions.WARNING and condition.get("muted") is False
        for condition in daemon.get("conditions", ())
    )
    if is_mutable and "client" not in daemon:
        click.echo("  to accept a warning: aspen mute NAME [--member MEMBER] [--for TIME]")


def _print_node(daemon: Mapping[str, Any], release: str) -> None:
    """Prints the node's identity, its chunk storage and any pending upgrade. `release` is the daemon's.

    Each line after the first appears only if the answer has its field, since members, clients and earlier
    releases report different ones.
    """
    own_row = next((row for row in daemon.get("members", ()) if row["state"] == "here"), None)
    mountpoint = daemon.get("mountpoint", "-")
    place = f"at {mountpoint}" if mountpoint else "without a mount"
    words = [f"{daemon.get('name', 'a node')} {place}"]
    if own_row is not None:
        words.append(f"this node is {own_row['name']}")
    if client := daemon.get("client"):
        words.append(f"this host is the client {client['name']}")
    if release:
        words.append(f"release {release}")
    click.echo(f"  {', '.join(words)}")
    if client:
        _print_client(client)
    if listeners := [f"{row['address']} ({row['service']})" for row in daemon.get("listeners", ())]:
        click.echo(f"  listens on {', '.join(listeners)}")
    figures = daemon.get("figures", {})
    if count := figures.get("clients_connected"):
        click.echo(f"  clients: {count} connected to this node; aspen client list shows all")
    if chunks := daemon.get("chunks"):
        is_borrowed = any(store["is_target"] and store["read_only"] for store in chunks["stores"])
        mode = "only read: see aspen chunks status" if is_borrowed else f"upload={chunks['upload']}"
        click.echo(f"  chunks: {chunks['target']}, {mode}")
    if missing := figures.get("blobs_missing"):
        here = format_size(figures.get("blob_live_bytes", 0))
        click.echo(f"  copying files from other members: {here} here, and about {missing:,} chunks queued")
    if backup_s := figures.get("backup_last_timestamp_seconds"):
        click.echo(f"  last backup: {format_duration(max(0, int(time.time() - backup_s)))} ago")
    _print_file_history(figures)
    if figures.get("secrets_resealing"):
        click.echo("  secrets: a pass re-encrypts the rows after a rotation; it needs one unsealed host")
    for note in daemon.get("notes", ()):
        click.echo(f"  {note}")
    _print_upgrades(daemon, release)


def _print_file_history(figures: Mapping[str, float]) -> None:
    """Prints the size and the reach of the history of files, unless it has only just begun."""
    now_s = time.time()
    reach_s = int(now_s - figures.get("files_history_oldest_timestamp_seconds", now_s))
    if reach_s < _HISTORY_SHOWN_S:
        return
    words = [f"reaches back {format_duration(reach_s)}"]
    complete_s = max(0, int(now_s - figures["files_history_complete_timestamp_seconds"]))
    if complete_s < reach_s:
        words.append(f"is complete for {format_duration(complete_s)}")
    if "files_history_bytes" in figures:
        words.append(f"takes {format_size(int(figures['files_history_bytes']))}")
    click.echo(f"  history of files: {', '.join(words)}")


def _print_upgrades(daemon: Mapping[str, Any], release: str) -> None:
    """Prints whether this host has other code installed than it runs, and which members need an upgrade."""
    newest = installed.release()
    running = daemon.get("installation")  # the releases without `aspen restart` do not report it
    if release and newest and release != newest:
        step = "unmount and mount again to run it" if running is None else "aspen restart runs it"
        if daemon.get("feature_level", 0) > levels.KNOWN:
            step = "it is too old for this node's state"
        click.echo(f"  release {newest} is installed: {step}")
    # The code can change while the release's number stays, as in a checkout.
    elif running and running != installation_guard.Installation().digest:
        click.echo("  another build is installed than the daemon runs: aspen restart runs it")
    if upgrade := daemon.get("upgrade"):
        click.echo(
            f"  to upgrade: {', '.join(upgrade['members'])}; until then {'; '.join(upgrade['until_then'])}"
        )


def _print_client(client: Mapping[str, Any]) -> None:
    export = client["export"]
    duration = format_duration(client["seconds"])
    users = users_text(export, f"{export['uid']}:{export['gid']}")
    click.echo(f"  export {export['name']}: {paths_text(export)}; it acts as {users}")
    if client["connected"]:
        click.echo(f"  connected to {client['member']} at {client['address']} for {duration}")
    else:
        click.echo(f"  not connected for {duration}")


def _print_losses(losses: Sequence[Mapping[str, Any]], verbose: bool) -> None:
    for loss in losses:
        click.echo(f"  {loss['time'][:19]}Z {loss_text(loss['count'])}: {loss['cause']}")
        shown = loss["paths"] if verbose else loss["paths"][:_PATHS_SHOWN]
        for path in shown:
            click.echo(f"    {path}")
        if len(shown) < len(loss["paths"]):
            click.echo("    and more: aspen status --verbose")


def _print_tasks(tasks: Sequence[Mapping[str, Any]]) -> None:
    if tasks:
        click.echo()
        rows = [
            (
                task["name"],
                f"{task['last_success'][:19]}Z" if task["last_success"] else "-",
                task["failure"] or "-",
            )
            for task in tasks
        ]
        print_table(("TASK", "LAST SUCCESS", "FAILURE"), rows, indent="  ")


def _print_members(rows: Sequence[Mapping[str, Any]], release: str) -> None:
    """Prints the table of members. If they do not all fit, those with problems come first.

    `release` is the daemon's own, for a row of this node that names none.
    """
    if not rows:
        return
    shown = sorted(rows, key=lambda row: str(row["name"]))
    if len(rows) > _MEMBERS_SHOWN:
        shown = sorted(shown, key=lambda row: (not row["cause"], row["role"] != "leader"))[:_MEMBERS_SHOWN]
    click.echo()
    print_table(_HEAD, [_member_cells(row, release) for row in shown], indent="  ")
    if len(shown) < len(rows):
        click.echo(f"  and {len(rows) - len(shown)} more: aspen member list")


def _member_cells(row: Mapping[str, Any], own_release: str) -> tuple[str, ...]:
    lag = "-" if row["lag"] is None else f"{row['lag']:,}"
    release = row.get("release")
    if not release and row["state"] == "here":
        release = own_release
    address = next(iter(row["addresses"]), "-")
    return str(row["name"]), str(row["role"]), state_of(row), lag, release or "-", address


def print_details(told: Mapping[str, Any]) -> None:
    """Prints the remaining status fields and all metrics, one per line, for `--verbose`."""
    fields = {_NAMES.get(name, name): value for name, value in told.items() if name not in _NOT_SHOWN}
    rows = fields | told.get("figures", {})
    width = max(map(len, rows), default=0)
    click.echo()
    for name, value in rows.items():
        click.echo(f"  {name.replace('_', ' '):{width}}  {_text(name, value)}")
    click.echo()


def _text(name: str, value: Any) -> str:
    if name.endswith("bytes") and type(value) is int:
        return format_size(value)
    if isinstance(value, float):
        return f"{value:.3g}"
    if isinstance(value, Mapping):
        return " ".join(str(item) for item in value.values())
    if isinstance(value, list):
        return ", ".join(_text(name, item) for item in value) or "-"
    return "-" if value is None else str(value)
