"""`aspen forge policy|check|reflog`: commands for a repository's policy, check results and ref history."""

import os
from dataclasses import replace
from typing import IO, Any

import click

from aspenfs.console.output import local_time, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.features.forge.cli.client import TrackerClient, on_repository, read_text, safe
from aspenfs.features.forge.cli.login_names import warn_of_login_names
from aspenfs.features.forge.cli.removals import print_policy_removals, print_removed_rules
from aspenfs.features.forge.cli.role_remarks import print_role_remarks
from aspenfs.features.forge.cli.transport import request, uses_own_node


@click.command(
    epilog="""\b
Try:
  aspen forge policy team/app > policy.toml
  $EDITOR policy.toml
  aspen forge policy team/app policy.toml"""
)
@on_repository
@click.argument("file", type=click.File("rb"), required=False)
def policy(tracker: TrackerClient, file: IO[bytes] | None) -> None:
    """Print the policy of REPO as TOML, or replace it by FILE (- is stdin).

    A FILE that lacks readers, writers or admins changes only what it names, and keeps the present rules.
    A rule has refs (a pattern), and any of: who, fast_forward, approvals, reviewers, checks.
    """
    text = None if file is None else read_text(file)
    current = _ask_policy(tracker, None)
    if text is not None:
        before = current["policy"]
        current = _ask_policy(tracker, text)
        print_policy_removals(before, current["policy"])
        print_removed_rules(tracker.name, before, current["policy"])
        warn_of_login_names(current["policy"])
        print_role_remarks(current)
    if tracker.as_json:
        print_json(current["policy"])
    else:
        click.echo(current["text"], nl=False, color=True)


def _ask_policy(tracker: TrackerClient, text: str | None) -> Any:
    if tracker.user or uses_own_node(tracker.settings):
        return tracker.ask("policy", text=text).result
    return request(tracker.settings, "forge.policy", name=tracker.name, text=text)


@declare(Property.NEEDS_MEMBER)
@click.command(
    epilog="""\b
Try:
  aspen forge check team/app 4f2a91c tests success --url https://ci.example.org/7
  aspen forge check team/app refs/patches/2/head"""
)
@on_repository
@click.argument("commit")
@click.argument("check", required=False)
@click.argument("state", type=click.Choice(["pending", "success", "failure", "error"]), required=False)
@click.option("--url", metavar="URL", help="A link to the details.")
@click.option("--description", metavar="TEXT", help="A one-line summary of the result.")
def check(tracker: TrackerClient, /, commit: str, **report: Any) -> None:
    """List the results of checks for COMMIT, or report the result of CHECK.

    Report for the id that was tested: a ref may have moved since.
    """
    if report["state"] is None and any(report.values()):
        raise click.UsageError("a report needs CHECK and one of pending, success, failure, error")
    checks = tracker.ask("checks", commit=commit, **report).result
    if tracker.as_json:
        print_json(checks)
        return
    rows = [[safe(row[name]) for name in ("name", "state", "author", "url", "description")] for row in checks]
    print_table(["CHECK", "STATE", "BY", "URL", "DESCRIPTION"], rows, empty="no results")


@click.command(
    epilog="""\b
To get back what a forced push has removed:
  aspen forge reflog team/app main
  git --git-dir /mnt/aspen/forge/team/app.git branch rescued OLD"""
)
@on_repository
@click.argument("ref", default="")
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    metavar="N",
    default=50,
    show_default=True,
    help="The maximum number of entries to list.",
)
def reflog(tracker: TrackerClient, ref: str, limit: int) -> None:
    """List who changed the refs of REPO, or only REF; newest first.

    Readers see branches and tags. Root on a member sees all refs, and the accessors of tokens.
    """
    if tracker.settings.has_node or uses_own_node(tracker.settings):  # it comes before $ASPEN_ADDRESS
        changes = replace(tracker, is_local=True).ask("reflog", ref=os.fsencode(ref), limit=limit).items
    else:
        changes = tracker.ask("reflog", ref=ref, limit=limit).items
    if tracker.as_json:
        print_json(changes)
        return
    rows = [
        [
            local_time(change["time_ns"]),
            change["user"],
            change["host"] or "-",
            change["ref"],
            _value(change["old"]),
            _value(change["new"]),
            change["token"] or "-",
        ]
        for change in changes
    ]
    head = ["WHEN", "USER", "HOST", "REF", "OLD", "NEW", "ACCESSOR"]
    print_table(head, [list(map(safe, row)) for row in rows], empty="no changes")


def _value(value: str | None) -> str:
    """Returns a ref's value for the table: the target of a symbolic ref, a short id, or a dash for none."""
    return "-" if value is None else value[5:] if value.startswith("ref: ") else value[:12]
