"""The options and the output that `aspen kv rollback` and `aspen secrets rollback` share."""

import re
import shlex
from collections import Counter
from collections.abc import Mapping
from typing import Any

import click
from click.core import ParameterSource

from aspenfs.console.moments import Edge, Moment
from aspenfs.console.output import (
    Failure,
    escape_bytes,
    escape_text,
    flush,
    local_time,
    print_bytes,
    print_json,
    utc,
)
from aspenfs.formats.text import json_bytes

_DRY_VERBS = {"restored": "would restore", "deleted": "would delete"}
PAST_TIME = Moment(Edge.THROUGH, allows_future=False)

to_option = click.option(
    "--to",
    "to_ns",
    metavar="TIME",
    type=PAST_TIME,
    help="Roll back to TIME, such as 14:30, 10m or 'yesterday 9:00'.",
)
dry_run_option = click.option(
    "--dry-run", "-n", is_flag=True, help="Show what would be rolled back, and change nothing."
)
deleted_option = click.option(
    "--deleted",
    is_flag=True,
    help="Restore everything that was deleted in a folder, and leave the rest unchanged.",
)


def parse_span(text: str, option: str) -> tuple[int, int]:
    """Returns both ends of FIRST or FIRST-LAST."""
    if match := re.fullmatch(r"(\d{1,19})(?:-(\d{1,19}))?", text, re.ASCII):
        first = int(match[1])
        last = int(match[2] or first)
        if 0 < first <= last < 2**63:
            return first, last
    raise click.BadParameter(
        f"{text!r} is neither a number like 12 nor a range like 12-15", param_hint=option
    )


def require_one_target(options: Mapping[str, object]) -> None:
    """Raises UsageError if several of these options, by name, have a value other than None."""
    given_names = [name for name, value in options.items() if value is not None]
    if len(given_names) > 1:
        raise click.UsageError(f"specify only one of {' and '.join(given_names)}")


def for_this_node(command: str) -> str:
    """Adds the user's --state-dir to an `aspen` command."""
    root = click.get_current_context().find_root()
    if root.get_parameter_source("state_dir") is not ParameterSource.COMMANDLINE:
        return command
    return command.replace("aspen ", f"aspen --state-dir {shlex.quote(root.params['state_dir'])} ", 1)


class RollbackReport:
    """Prints the outcomes of `stored/rollback.py`. `unit` is "revision" or "version"."""

    def __init__(self, unit: str, *, as_json: bool, is_dry_run: bool) -> None:
        self._unit = unit
        self._as_json = as_json
        self._is_dry_run = is_dry_run
        self._counts = Counter[str]()
        self._reopen: list[str] = []  # commands that let locked-out readers in again
        self._finish: list[str] = []  # commands that restore what this rollback leaves out
        self._remove = ""  # the command that also deletes newer keys
        self._discarded: dict[str, list[str]] = {}  # by writer, the commands; until they are printed

    @property
    def has_restored(self) -> bool:
        return self._counts["restored"] > 0 and not self._is_dry_run

    @property
    def has_written(self) -> bool:
        return self._counts["restored"] + self._counts["deleted"] > 0 and not self._is_dry_run

    @property
    def has_failed(self) -> bool:
        return self._counts["failed"] > 0

    def add(self, outcome: Mapping[str, Any]) -> None:
        """Prints and counts the outcome for one key or secret, and saves its follow-up commands."""
        action = outcome["action"]
        source = outcome["source"]
        time_ns = outcome["source_ns"]
        self._counts[action] += 1
        reopen = list(outcome.get("reopen", ()))
        finish = [for_this_node(outcome["finish"])] if outcome.get("finish") else []
        self._reopen += reopen
        self._finish += finish
        self._remove = outcome.get("remove") or self._remove
        discarded = [
            {"writer": change["writer"], "command": change["command"] and for_this_node(change["command"])}
            for change in outcome.get("discarded", ())
        ]
        if self._as_json:
            print_json(
                json_bytes("name", outcome["name"])
                | {
                    "action": action,
                    "note": outcome["note"],
                    f"from_{self._unit}": source or None,
                    "from_time": utc(time_ns) if time_ns else None,
                    self._unit: outcome["written"] or None,
                    "dry_run": self._is_dry_run,
                    "next_commands": finish + reopen,
                    "discarded": discarded,
                }
            )
        else:
            for change in discarded:
                commands = self._discarded.setdefault(change["writer"], [])
                if not self._is_dry_run:
                    commands.append(change["command"])
            verb = _DRY_VERBS.get(action, action) if self._is_dry_run else action
            line = f"{verb} {escape_bytes(outcome['name'])}"
            line += f" from {self._unit} {source}" if source else ""
            line += f" of {local_time(time_ns)}" if time_ns else ""
            line += f": {escape_text(outcome['note'])}" if outcome["note"] else ""
            print_bytes([f"{line}\n".encode()])
        flush()

    def name_discarded(self) -> None:
        """Names the other writers whose changes were replaced so far. It must follow a failure too."""
        for writer, commands in self._discarded.items():
            label = escape_text(writer)
            if self._is_dry_run:
                click.echo(f"aspen: this would discard changes by {label}", err=True)
                continue
            click.echo(f"aspen: this has discarded changes by {label}. To bring them back, run:", err=True)
            for command in commands:
                click.echo(f"  {command}", err=True)
        self._discarded.clear()

    def finish(self, advice: str) -> None:
        """Says what is left to do. Raises Failure unless all that was asked for is back."""
        counts = self._counts
        left = [] if self._as_json else self._left_to_do()
        advice = "\n".join([advice, *left])
        if missing := counts["not kept"] + counts["failed"]:
            raise Failure(f"{missing} of {counts.total()} entries cannot be rolled back", advice=advice)
        if not (counts["restored"] or counts["unchanged"] or counts["deleted"]):
            raise Failure("there is nothing to roll back", advice=advice, name="NotFound")
        for line in left:
            click.echo(line, err=True)

    def _left_to_do(self) -> list[str]:
        lines = []
        if self._finish:
            lines.append(f"aspen: this restores only a part. For the other {len(self._finish)}, run:")
            lines += [f"  {command}" for command in dict.fromkeys(self._finish)]
        if self._remove:
            lines.append("aspen: newer keys stay. To delete them, and to restore folders and modes too, run:")
            lines.append(f"  {for_this_node(self._remove)}")
        if self._reopen:
            lines.append("aspen: this may lock readers out. If they may read these values, run:")
            lines += [f"  {command}" for command in dict.fromkeys(self._reopen)]
        return lines
