"""`aspen check`: verifies a running or stopped node, or compares the states of all members."""

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.client.connection import TIMEOUT_SECONDS, ControlClient, ControlResponse
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, EXIT_REFUSED, Failure, failures, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.table import print_table
from aspenfs.daemon.state_lock import holder_pid
from aspenfs.formats.text import shell_word
lazy from aspenfs.daemon.check.node import CheckTotals, check_offline

# Without a terminal a shorter check prints no progress, so that cron has nothing more to mail.
_SILENT_S: Final = TIMEOUT_SECONDS


@click.command(
    epilog=f"""\b
Examples:
  aspen check                    the running daemon checks itself, while it serves
  aspen check --cluster          compare the states of all members at the same log entry
  aspen check --quick            do not download the objects of an object store
  aspen check --offline          after umount: the log too, and nothing can change meanwhile
  aspen check --offline --repair

\b
With --json: {{"clean", "findings": [{{"part", "where", "text", "mendable", "mended"}}], "totals"}}.
Repairing never deletes bytes of a named file: inodes without a name go to files/lost+found,
damaged blobs to blobs/quarantine. On a single node, damaged rows are deleted and listed:
keys are gone, lost bytes of a file stay EIO, a lost inode is root's, with mode 0600.

\b
With --cluster --json: {{"clean", "index", "digest", "members": [{{"name", "id", "digest", "differs",
"cause"}}]}}.
"digest" is what a majority of the voters has, or null if no majority agrees; "cause" is why a member
sent nothing. A member that differs from a majority serves nothing until it has fetched the state again.

\b
With an object store, both online checks download and verify every object, upload damaged chunks again if a
host has them, and name foreign objects. --cluster then also has "findings" and "totals".
The same holds where the secrets are unsealed: both open every sealed row with the stored keyring.
They also list deleted secrets that seem to be copies left by a save ("leftovers"), which are not errors.

{EXIT_CODES_HELP}
The exit code is 1 if damage remains.
"""
)
@click.option(
    "--offline", is_flag=True, help="Check the state directory directly. The daemon must be stopped."
)
@click.option("--cluster", is_flag=True, help="Have all members compare their states.")
@click.option(
    "--repair", is_flag=True, help="Repair the problems that have an unambiguous fix. Requires --offline."
)
@click.option("--quick", is_flag=True, help="Only check that objects exist and are not truncated.")
@json_option
@click.pass_obj
def check(
    settings: GlobalOptions, offline: bool, cluster: bool, repair: bool, quick: bool, as_json: bool
) -> None:
    """Verify the log, the state and the chunks, and that names, inodes and contents agree."""
    if cluster and (offline or repair):
        raise click.UsageError(
            "--cluster checks the running members, so it cannot be combined with --offline or --repair"
        )
    if cluster:
        _compare(settings, quick, as_json)
        return
    if repair and not offline:
        raise click.UsageError("--repair needs --offline: unmount first, then aspen check --offline --repair")
    findings, totals = _offline(settings, repair) if offline else _online(settings, quick)
    unmended = [finding for finding in findings if not finding["mended"]]
    leftovers = {} if offline else _leftovers(settings, as_json)
    if as_json:
        print_json({"clean": not unmended, "findings": findings, "totals": totals, **leftovers})
    else:
        _show(findings, totals, offline)
    if unmended:
        sys.exit(EXIT_REFUSED)


def _offline(settings: GlobalOptions, repair: bool) -> tuple[list[dict[str, object]], dict[str, int]]:
    directory = settings.directory
    if not directory.path.is_dir():
        raise Failure(
            f"no node found: {directory.path} does not exist",
            advice="name another directory with --state-dir",
        )
    totals: list[CheckTotals] = []
    with failures():
        try:
            findings = [
                finding._asdict() for finding in check_offline(directory, repair=repair, done=totals.append)
            ]
        except errors.Busy as error:
            raise Failure(
                f"{directory.path} is in use by the daemon with pid {holder_pid(directory)}",
                advice="omit --offline to have the daemon check itself, or unmount first",
            ) from error
    return findings, totals[0]._asdict() if totals else {}


def _call_with_progress(client: ControlClient, method: str, **params: bool) -> ControlResponse:
    """Calls a method, and shows its progress: a bar on a terminal, or else a line for each tenth."""
    began_s = time.monotonic()

    def show(phase: str, done: int, total: int | None) -> None:
        if reporter.bar is not None:
            reporter.say(phase, done, total)
        elif time.monotonic() - began_s >= _SILENT_S:
            reporter.say(f"{phase}: {min(10 * done // total, 10) * 10}%" if total else phase)

    with ProgressReporter(quiet=False) as reporter:
        client.on_progress = show
        return client.call(method, **params)


def _online(settings: GlobalOptions, quick: bool) -> tuple[list[dict[str, object]], dict[str, int]]:
    with failures(), settings.client() as client:
        answer = _call_with_progress(client, "check")
    findings, totals = _check_objects_and_secrets(settings, quick=quick)
    return _findings(answer.items) + findings, answer.result | totals


def _check_objects_and_secrets(
    settings: GlobalOptions, **params: bool
) -> tuple[list[dict[str, object]], dict[str, int]]:
    """Checks the object stores, with `params`, and the rows of the secrets. Returns findings and totals."""
    findings: list[dict[str, object]] = []
    totals: dict[str, int] = {}
    for method, arguments in (("chunks.check", params), ("secrets.check", {})):
        with failures(), settings.client() as client:
            try:
                answer = _call_with_progress(client, method, **arguments)
            except errors.Sealed:
                click.echo(
                    "aspen: the secrets are sealed on this host, so their rows were not checked", err=True
                )
                continue
        findings += _findings(answer.items)
        totals |= answer.result
    return findings, totals


def _leftovers(settings: GlobalOptions, as_json: bool) -> dict[str, list[str]]:
    """Prints the deleted secrets that seem to be copies, unless `as_json`. Returns them as a JSON field."""
    paths: list[str] = []
    reported = errors.Sealed, errors.Corrupt, errors.Diverged  # by the check of the secrets
    with failures(), settings.client() as client, suppress(*reported):
        paths = [path for page in client.call("secrets.leftovers").items for path in page]
    if paths and not as_json:
        click.echo("These deleted secrets seem to be copies left by a save. To remove one permanently, run:")
        for path in paths:
            click.echo(f"  aspen secrets rm --all {shell_word(path.encode())}")
    return {"leftovers": paths} if paths else {}


def _findings(items: Iterable[Any]) -> list[dict[str, object]]:
    names = ("part", "where", "text", "mendable", "mended")
    return [dict(zip(names, item, strict=True)) for item in items if item is not None]


def _compare(settings: GlobalOptions, quick: bool, as_json: bool) -> None:
    """Has the members compare digests of their states, checks objects and secrets, and prints both results.

    There is no common digest if no majority agrees, because the states differ or too few members have
    answered. It exits with 1 then, and also if a member differs or a finding is not mended.
    """
    with failures(), settings.client() as client:
        comparison = client.follow("state.compare", lambda _: None)
    members = comparison["members"]
    digest = comparison["digest"] or None
    is_same = digest is not None and not any(member["differs"] for member in members)
    findings, totals = _check_objects_and_secrets(settings, quick=quick, cluster=True)
    clean = is_same and all(finding["mended"] for finding in findings)
    leftovers = _leftovers(settings, as_json)
    if as_json:
        shown = [
            {name: member[name] for name in ("name", "id", "digest", "differs", "cause")}
            for member in members
        ]
        objects = {"findings": findings, "totals": totals, **leftovers} if totals or findings else {}
        print_json(
            {"clean": clean, "index": comparison["index"], "digest": digest, "members": shown, **objects}
        )
    else:
        _print_comparison(members, digest, comparison["index"])
        if totals or findings:
            _show(findings, totals, offline=False)
    if not clean:
        sys.exit(EXIT_REFUSED)


def _print_comparison(members: Sequence[Mapping[str, Any]], majority: str | None, index: int) -> None:
    """Prints a row for each member, and a summary. `majority` is the digest that a majority has, if any."""
    rows = [
        (member["name"], str(member["id"]), _digest(member["digest"]), _verdict(member, majority))
        for member in members
    ]
    print_table(("NAME", "ID", "DIGEST", "STATE"), rows)
    if any(member["differs"] for member in members):
        summary = "PROBLEM: the states differ"
    elif majority is None:
        summary = "too few members answered: aspen status shows which are missing"
    elif all(member["digest"] for member in members):
        summary = "all members have the same state"
    else:
        summary = "all that answered have the same state"
    click.echo(f"{summary}, at entry {index}")


def _digest(digest: str | None) -> str:
    return "-" if digest is None else digest[:16] or "unreadable"


def _verdict(member: Mapping[str, Any], majority: str | None) -> str:
    if member["digest"] is None:
        return str(member["cause"])
    if majority is None:
        return "no majority has the same"
    return "differs" if member["differs"] else "same"


def _show(findings: list[dict[str, object]], totals: dict[str, int], offline: bool) -> None:
    for finding in findings:
        if finding["mended"]:
            verdict = "repaired"
        elif finding["mendable"]:
            verdict = "can be repaired"
        else:
            verdict = "PROBLEM"
        line = f"{verdict}: {finding['part']}: {finding['where']}: {finding['text']}"
        click.echo(line.replace(": :", ":"))  # `where` may be empty
    if totals:
        counts = ", ".join(f"{count} {name}" for name, count in totals.items())
        click.echo(f"checked {counts.replace('_', ' ')}")
    if not findings:
        click.echo("clean")
    elif any(finding["mendable"] and not finding["mended"] for finding in findings):
        first = "" if offline else "unmount, then "
        click.echo(f"to repair what can be repaired: {first}aspen check --offline --repair")
