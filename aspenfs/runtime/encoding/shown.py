"""Values as the daemon and the `aspen` command show them alike."""

import time
from collections.abc import Mapping
from typing import Any


def utc(time_ns: int) -> str:
    """RFC 3339 with all its digits, in UTC: for programs."""
    seconds, ns = divmod(time_ns, 1_000_000_000)
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{ns:09}Z"


def for_readers(row: Mapping[str, Any]) -> dict[str, Any]:
    """A row of `cluster_view.member_rows` as it is shown; it may be of a daemon of an older release."""
    since_ns = row["since_ns"]
    told = {name: row[name] for name in ("name", "id", "role", "state", "lag")}
    since = utc(since_ns) if since_ns else None
    return {**told, "addresses": list(row["addresses"]), "topology": row.get("topology"), "since": since,
            "cause": row["cause"], "release": row.get("release") or None}  # fmt: skip


def loss_text(count: int | None) -> str:
    """The first words about a loss of `count` changes; None: the number is not known."""
    return (
        "changes may have been lost in files/" if count is None else f"changes were lost in files/ ({count})"
    )
