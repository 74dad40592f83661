"""Prints the remaining status fields and all metrics, one per line, for `aspen status --verbose`."""

from collections.abc import Mapping
from typing import Any, Final

import click

from aspenfs.console.output import format_size

# On the first screen already, or meant for programs.
_NOT_SHOWN: Final = ("health", "problems", "metrics", "losses", "figures", "members", "events", "upgrade",
                     "chunks", "warnings")  # fmt: skip
_NAMES: Final = {"state": "own state"}  # "ok" also while the cluster has no quorum


def print_details(told: Mapping[str, Any]) -> None:
    own = {_NAMES.get(name, name): value for name, value in told.items() if name not in _NOT_SHOWN}
    rows = own | told.get("figures", {})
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
