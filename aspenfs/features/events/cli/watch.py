"""`aspen watch`: prints the events of all trees as they happen."""

import os
from typing import Final

import click

from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import (
    Failure,
    escape_text,
    failures,
    flush,
    print_bytes,
    print_json,
    to_json,
)
from aspenfs.console.properties import Property, declare
from aspenfs.console.watch_client import require_leader_option, watching_client
from aspenfs.errors import Compacted, Reason
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition, from_envelope, subject_of
lazy from aspenfs.features.access.cli import addressed
lazy from aspenfs.vfs.spellings import place_of

_AREAS: Final = ("kv/", "files/", "secrets/", "forge/", "cluster/", "leases/")
# Fields that a line leaves out, because the event's subject stands for them.
_IN_SUBJECT: Final = frozenset(("key", "key_encoding", "path", "path_encoding", "repository", "ref",
                                "ref_encoding", "number", "name", "mount", "accessor"))  # fmt: skip
_FIELD_SHOWN_MAX: Final = 200  # characters, on a line for people
_EXAMPLES: Final = """\b
Examples:
  aspen watch
  aspen watch files/reports/
  aspen watch forge/site/ --type forge.ref_update --count 1
  aspen watch kv/app/ --from-revision 1207 --json
  aspen watch kv/app/ --after 1207.2        continues on any host

\b
Lines:  ID TYPE SUBJECT FIELD=VALUE...      ID is REVISION.ORDINAL
"""


@declare(Property.FOR_USERS)
@click.command(epilog=_EXAMPLES)
@click.argument("prefix", default="")
@click.option(
    "--type",
    "types",
    metavar="PATTERN",
    multiple=True,
    help="Show only events whose type matches PATTERN, such as 'files.*'.",
)
@click.option(
    "--from-revision", metavar="REV", type=click.IntRange(0, 2**63 - 1), help="Start at revision REV."
)
@click.option("--after", metavar="ID", help="Start after the event with id ID.")
@click.option("--count", metavar="N", type=click.IntRange(min=1), help="Exit after N events.")
@require_leader_option
@click.option("--json", "as_json", is_flag=True, help="Print one CloudEvent per line.")
@click.pass_obj
def watch(
    settings: GlobalOptions,
    *,
    prefix: str,
    types: tuple[str, ...],
    from_revision: int | None,
    after: str | None,
    count: int | None,
    require_leader: bool,
    as_json: bool,
) -> None:
    """Print the events of all hosts whose subject begins with PREFIX, a path below the mount.

    Events come in order once they are committed. None is left out or repeated, even if the daemon restarts.
    They are recorded only while the cluster has a watcher or a hook, and for an hour after the last watcher.
    """
    prefix, start = _text(prefix), _start(from_revision, after)
    if not any(area.startswith(prefix) or prefix.startswith(area) for area in _AREAS):
        prefix = _below_mount(settings, prefix)

    printed = 0
    with failures(), watching_client(settings, require_leader) as client:
        try:
            for item_number, item in enumerate(client.events(prefix, list(map(_text, types)), start)):
                if not item_number and not as_json:
                    click.echo(f"aspen: watching from revision {item['position'][0]} on", err=True)
                for envelope in item["events"]:
                    _print(from_envelope(envelope), as_json)
                    printed += 1
                    if printed == count:
                        return
                flush()
        except Compacted as error:
            cause = "are no longer kept, or were never recorded"
            if error.reason == Reason.ERASED_VALUE:
                cause = "include a value that was erased"
            raise Failure(
                f"events before revision {error.oldest} {cause}",
                advice=f"read the current state, then watch with --from-revision {error.oldest}",
                name="Compacted",
            ) from None


def _text(argument: str) -> str:
    return subject_of(os.fsencode(argument))


def _start(from_revision: int | None, after: str | None) -> StreamPosition | None:
    if after is None:
        return None if from_revision is None else StreamPosition(from_revision)
    if from_revision is not None:
        raise click.UsageError("--after and --from-revision cannot be used together.")
    position = StreamPosition.after(after)
    if position is None:
        raise click.UsageError("--after must be the id of an event, such as 1207.0.")
    return position


def _print(event: StreamEvent, as_json: bool) -> None:
    if as_json:
        print_json(event.envelope())
        return
    fields = [f"{name}={to_json(value)}" for name, value in event.data.items() if name not in _IN_SUBJECT]
    words = [
        escape_text(event.subject),
        *(escape_text(field, limit=_FIELD_SHOWN_MAX) for field in fields),
    ]
    print_bytes([" ".join([event.id, event.type, *words]).encode(), b"\n"])


def _below_mount(settings: GlobalOptions, prefix: str) -> str:
    """Translates another spelling of a prefix. Raises UsageError if it is in no tree."""
    place = place_of(prefix, [addressed.node_mountpoint(settings)])
    if place is None or f"{place.tree}/" not in _AREAS:
        raise click.UsageError(
            f"PREFIX must be a path below the mount that begins with one of {', '.join(_AREAS)}. For keys, "
            "there is also `aspen kv watch PREFIX`."
        )
    return f"{place.tree}/{place.name}"
