"""`aspen kv watch`: prints changes of keys as they happen."""

from collections.abc import Sequence
from typing import Any

import click

from aspenfs.client.connection import KeyEvent
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, escape_bytes, failures, flush, print_bytes, print_json
from aspenfs.console.path_types import Use
from aspenfs.console.watch_client import require_leader_option, watching_client
from aspenfs.control.key_record import record_json
from aspenfs.errors import Compacted, Reason
from aspenfs.features.kv.cli.completion import KeyParam
from aspenfs.features.kv.cli.kv import NATURAL, base64_option, key_bytes
from aspenfs.formats.text import json_bytes
from aspenfs.state_machine.types import prefix_end

_VALUE_SHOWN_MAX = 200  # characters, on a line for people


@click.command(
    epilog="""\b
Examples:
  aspen kv watch app/
  aspen kv watch --exact app/db/host
  aspen kv watch --json app/ | jq -r 'select(.type == "put") | .key'
  aspen kv watch --from-revision 1207 app/       replays what came after, then continues

\b
Lines:  REVISION put KEY VALUE        (long or binary values are cut or escaped here; not with --json)
        REVISION delete KEY
With --json: {"type": "put", "revision", "key", "value", ...}, {"type": "delete", ...}, and once at the
start {"type": "watching", "after_revision"}: from there on nothing is missed.
"""
)
@click.argument("prefix", required=False, default="", type=KeyParam(Use.SEARCH))
@click.option("--exact", is_flag=True, help="Treat PREFIX as a single key.")
@click.option(
    "--from-revision",
    type=NATURAL,
    metavar="REV",
    default=0,
    help="Start at this revision, including its changes.",
)
@require_leader_option
@json_option
@base64_option
@click.pass_obj
def watch(
    settings: GlobalOptions,
    prefix: str,
    exact: bool,
    from_revision: int,
    require_leader: bool,
    as_json: bool,
    key_base64: bool,
) -> None:
    """Print each change of the keys that begin with PREFIX, until interrupted.

    Changes come in order, once they are committed, and none is left out: when the daemon restarts
    or the node is cut off from the quorum, the watch waits and resumes where it stopped.
    """
    start = key_bytes(prefix, key_base64)
    if exact and not start:
        raise click.UsageError("--exact needs a key.")
    end = start + b"\0" if exact else prefix_end(start)
    seen = from_revision - 1
    with failures(), watching_client(settings, require_leader) as client:
        try:
            for revision, events in client.watch(start, end, from_revision=from_revision):
                if as_json:
                    _print_json(revision, events)
                elif not events:
                    click.echo(f"aspen: watching from revision {revision + 1} on", err=True)
                else:
                    _print_lines(revision, events)
                seen = revision
                flush()
        except Compacted as error:
            cause = "is compacted, or was cut off by a restore"
            if error.reason == Reason.ERASED_VALUE:
                cause = "includes a value that was erased"
            raise Failure(
                f"the history after revision {max(seen, 0)} {cause}; a watch can begin at revision "
                f"{error.oldest}",
                advice="list the keys (`aspen kv ls`) and watch again: changes may have been missed",
                name="Compacted",
            ) from None


def _print_lines(revision: int, events: Sequence[KeyEvent]) -> None:
    for key, record in events:
        if record is None:
            line = f"{revision} delete {escape_bytes(key)}\n"
        else:
            value = escape_bytes(record.value or b"", limit=_VALUE_SHOWN_MAX)
            line = f"{revision} put {escape_bytes(key)} {value}\n"
        print_bytes([line.encode()])


def _print_json(revision: int, events: Sequence[KeyEvent]) -> None:
    if not events:
        print_json({"type": "watching", "after_revision": revision})
    for key, record in events:
        body: dict[str, Any] = {"type": "delete" if record is None else "put", "revision": revision}
        print_json(body | (json_bytes("key", key) if record is None else record_json(record)))
