"""`aspen member`: lists, finds, promotes, demotes and removes the cluster's members."""

import os
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import click
from click.shell_completion import CompletionItem

from aspenfs.cli.cluster import stored_lines
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, EXIT_REFUSED, failures, flush, format_duration, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.errors import AspenError
from aspenfs.formats.display import member_for_display
lazy from aspenfs.client.connection import ControlClient
lazy from aspenfs.host.state_directory.paths import find_node

_HEAD = ("NAME", "ID", "ROLE", "STATE", "LAG", "TOPOLOGY", "ADDRESS", "RELEASE")


class MemberName(click.ParamType[str]):
    """A parameter that is a member's name or id. Completes names, or ids where a name is not unique."""

    name = "member"

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        try:
            path = find_node(os.environ, os.geteuid(), ctx.find_root().params.get("state_dir"))
            with ControlClient(str(path.control_socket), timeout_s=2) as client:
                rows = client.call("member.list").result["members"]
        except AspenError:
            return []  # no daemon: nothing to offer, and no place to say why
        names = [str(row["name"]) for row in rows]
        words = {row["name"] if names.count(row["name"]) == 1 else str(row["id"]): row for row in rows}
        return [
            CompletionItem(word, help=str(row["role"]))
            for word, row in words.items()
            if word.startswith(incomplete)
        ]


@click.group(
    epilog="""\b
Try:
  aspen member list
  aspen member remove db3        it is permanently lost, or no longer wanted
  aspen ticket create            to have another host join
  aspen member find 10.1.0.2     all hosts have new addresses
"""
)
def member() -> None:
    """Who belongs to the cluster. Each member has a full copy of the data.

    A write needs a quorum: more than half of the voters. Learners get all data but do not
    vote; every new node begins as one, and becomes a voter by itself when it has caught up.
    """


@member.command(
    "list",
    epilog=f"""\b
ROLE   leader, voter, learner; none: it is known, but takes no part yet
STATE  here: the node that answers; connected and unreachable as that node sees it; in trouble: its disk is
       full, or it has another problem that `aspen status` shows
LAG    how many entries of the log it is behind the leader
TOPOLOGY  the number of the node's start since which it has had this ADDRESS
RELEASE   the version of aspenfs that it runs; - while it is not connected

\b
With --json: [{{"name", "id", "role", "state", "lag", "addresses", "topology", "since", "cause", "release"}}].

{EXIT_CODES_HELP}""",
)
@click.option("--removed", is_flag=True, help="Include removed members.")
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, removed: bool, as_json: bool) -> None:
    """List the members."""
    with failures(), settings.client() as client:
        members = client.call("member.list", removed=removed).result["members"]
    rows = [member_for_display(row) for row in members]
    if as_json:
        print_json(rows)
    else:
        print_members(rows)
    flush()


def print_members(rows: Sequence[Mapping[str, Any]], *, indent: str = "") -> None:
    by_name = sorted(rows, key=lambda row: str(row["name"]))
    print_table(_HEAD, [_cells(row) for row in by_name], indent=indent)


def _cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    lag = "-" if row["lag"] is None else f"{row['lag']:,}"
    topology = str(row.get("topology") or "-")
    addresses = " ".join(row["addresses"]) or "-"
    release = row.get("release") or "-"
    return (
        str(row["name"]),
        str(row["id"]),
        str(row["role"]),
        state_of(row),
        lag,
        topology,
        addresses,
        release,
    )


def state_of(row: Mapping[str, Any]) -> str:
    if row["state"] in ("here", "connected") and row["cause"]:
        return f"{row['state']}, in trouble"
    if row["state"] != "unreachable" or not row["since"]:
        return str(row["state"])
    seconds = max(0, int(time.time() - datetime.fromisoformat(row["since"]).timestamp()))
    return f"unreachable for {format_duration(seconds)}"


@member.command(
    epilog=f"""\b
Examples:
  aspen member find 10.1.0.2 10.1.0.3
  aspen member find db2.example.net:7421

\b
A host whose address changes finds the other members automatically. If all addresses change at the same time,
run this command on one host. The default port is 7420.
With --json: {{"found": names, "missing": names}}.

{EXIT_CODES_HELP}
The exit code is 1 if some members are still missing.
"""
)
@click.argument("addresses", metavar="HOST[:PORT]...", nargs=-1, required=True)
@json_option
@click.pass_obj
def find(settings: GlobalOptions, addresses: tuple[str, ...], as_json: bool) -> None:
    """Look for members that are unreachable at these addresses."""
    with failures(), settings.client() as client:
        done = client.call("member.find", addresses=list(addresses)).result
    if as_json:
        print_json(done)
    else:
        click.echo(f"found: {', '.join(done['found']) or 'nobody'}")
        if done["missing"]:
            click.echo(f"still missing: {', '.join(done['missing'])}")
    flush()
    if done["missing"]:
        sys.exit(EXIT_REFUSED)


_WHICH = click.argument("which", metavar="ID|NAME", type=MemberName())


@member.command(epilog=EXIT_CODES_HELP)
@_WHICH
@json_option
@click.pass_obj
def promote(settings: GlobalOptions, which: str, as_json: bool) -> None:
    """Promote a learner to a voter, once it has caught up."""
    _change(settings, "promote", which, as_json)


@declare(Property.DESTRUCTIVE)
@member.command(epilog=EXIT_CODES_HELP)
@_WHICH
@click.option("--force", is_flag=True, help="Demote the member even if the other voters are missing files.")
@json_option
@click.pass_obj
def demote(settings: GlobalOptions, which: str, force: bool, as_json: bool) -> None:
    """Make a member a permanent learner, which keeps a full copy but does not vote.

    It is refused while another voter is known to lack files. For an unreachable member that is a warning.
    """
    _change(settings, "demote", which, as_json, force)


@declare(Property.DESTRUCTIVE)
@member.command(
    epilog=f"""\b
Examples:
  aspen member remove db3
  aspen member remove 4611686018427387
  aspen member remove db3 --force        it is stolen

\b
Removing needs a quorum of both the current voters and the remaining ones. The files in the removed
node's state directory stay; to make that host a member again, empty it and join with a new ticket. The node
deletes its saved credentials for object stores as soon as it finds that it was removed.

{EXIT_CODES_HELP}"""
)
@_WHICH
@click.option(
    "--force",
    is_flag=True,
    help="Remove the member at once, even if the other voters are missing files. "
    "Data that only this member has is lost, including its unfinished writes.",
)
@json_option
@click.pass_obj
def remove(settings: GlobalOptions, which: str, force: bool, as_json: bool) -> None:
    """Remove a member permanently: every other node refuses it from now on.

    A voter is removed only when the other voters have all files. For an unreachable one that is a warning.
    """
    _change(settings, "remove", which, as_json, force)


def _change(settings: GlobalOptions, act: str, which: str, as_json: bool, force: bool = False) -> None:
    params: dict[str, Any] = {"force": True} if force else {}
    with failures(), settings.client() as client:
        # This member may be the one that is removed, so it is asked first.
        replacements = stored_lines.replacements(client) if act == "remove" else []
        done = client.call("member.change", act=act, member=which, **params).result
    print_change(done, "is removed" if act == "remove" else f"is a {done['role']} now", as_json)
    outdated = f"a line that is stored elsewhere, as in a CI system, may name only {done['name']}, and"
    stored_lines.print_note(outdated, replacements)


def print_change(done: Mapping[str, Any], what: str, as_json: bool) -> None:
    if as_json:
        print_json(done)
    else:
        click.echo(f"{done['name']} (node {done['node']}) {what}")
        for warning in done.get("warnings", ()):
            click.echo(f"warning: {warning}", err=True)
