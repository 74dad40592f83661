"""Formats the values that both the daemon and the `aspen` command display."""

from collections.abc import Mapping
from typing import Any

from aspenfs.formats.rfc3339 import format_time


def utc(time_ns: int) -> str:
    """Formats a time as RFC 3339 in UTC, with nanoseconds."""
    return format_time(time_ns, decimals=9)


def member_for_display(row: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a row of `member_rows` to its public JSON form."""
    since_ns = row["since_ns"]
    fields = {name: row[name] for name in ("name", "id", "role", "state", "lag")}
    since = utc(since_ns) if since_ns else None
    return {
        **fields,
        "addresses": list(row["addresses"]),
        "topology": row.get("topology"),
        "since": since,
        "cause": row["cause"],
        "release": row.get("release") or None,
    }


def loss_text(count: int | None) -> str:
    """Returns the opening words of a message about `count` lost changes; None means an unknown number."""
    return (
        "changes may have been lost in files/" if count is None else f"changes were lost in files/ ({count})"
    )
