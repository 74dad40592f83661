"""The options and the output that `aspen kv rollback` and `aspen secrets rollback` share."""

import re
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

import click

from aspenfs.console.output import Failure, escape_bytes, flush, local_time, print_bytes, print_json, utc
from aspenfs.host.times import parse_time_ns
from aspenfs.text import json_bytes


def _time_ns(ctx: click.Context, param: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    now_ns, fraction = time.time_ns(), re.search(r"(?:(?<=:\d\d)|(?<=\d{9}))[.,](\d{1,9})", text, re.ASCII)
    end_ns = parse_time_ns((text.replace(fraction[0], "") if fraction else text).removeprefix("@"), now_ns)
    if end_ns is None or end_ns < 0:
        raise click.BadParameter(f"{text!r} is not a time like 14:30, '10 minutes ago' or 2030-01-31T12:00")
    if (start_ns := end_ns + 1 - 10**9) > now_ns:
        raise click.BadParameter(f"{local_time(end_ns, zone=True)} is in the future")
    return start_ns + int(fraction[1].ljust(9, "0")) if fraction else end_ns


to_option = click.option(
    "--to",
    "to_ns",
    metavar="TIME",
    callback=_time_ns,
    help="Go back to a time: 14:30, 10m, 'yesterday 9:00'.",
)
dry_run_option = click.option("--dry-run", "-n", is_flag=True, help="Show the effect, and change nothing.")


class RollbackReport:
    """Prints the outcomes of `stored/rollback.py`. `unit` is "revision" or "version"."""

    def __init__(self, unit: str, *, as_json: bool, is_dry_run: bool) -> None:
        self._unit, self._as_json, self._is_dry_run = unit, as_json, is_dry_run
        self._counts = Counter[str]()

    def add(self, outcome: Mapping[str, Any]) -> None:
        action, source, time_ns = outcome["action"], outcome["source"], outcome["source_ns"]
        self._counts[action] += 1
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
                }
            )
        else:
            verb = "would restore" if self._is_dry_run and action == "restored" else action
            line = f"{verb} {escape_bytes(outcome['name'])}"
            line += f" from {self._unit} {source}" if source else ""
            line += f" of {local_time(time_ns)}" if time_ns else ""
            line += f": {escape_bytes(outcome['note'].encode())}" if outcome["note"] else ""
            print_bytes([f"{line}\n".encode()])
        flush()

    def finish(self, advice: str) -> None:
        """Raises Failure unless all that was asked for is back."""
        counts = self._counts
        if missing := counts["not kept"] + counts["failed"]:
            raise Failure(f"{missing} of {counts.total()} cannot be rolled back", advice=advice)
        if not (counts["restored"] or counts["unchanged"]):
            raise Failure("there is nothing to roll back", advice=advice, name="NotFound")
